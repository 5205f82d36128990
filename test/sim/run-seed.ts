import { memberIdOf } from "../../agent/core/replica/member-id.ts";
import { runAvailability } from "./availability-run.ts";
import { ClusterWatch, isMajorityLeft } from "./checks/cluster-watch.ts";
import { historyFault } from "./checks/history-fault.ts";
import { KvWatch } from "./checks/kv-watch.ts";
import { LeaseWatch } from "./checks/lease-watch.ts";
import { ObjectWatch } from "./checks/object-watch.ts";
import { Recovery } from "./checks/recovery.ts";
import { ReplicaWatch } from "./checks/replica-watch.ts";
import { StreamWatch } from "./checks/stream-watch.ts";
import { type Counts, Tally } from "./checks/tally.ts";
import { ValueWatch } from "./checks/value-watch.ts";
import { type FailureKind, failureKindOf, Violation } from "./checks/violation.ts";
import { runDamage } from "./damage-run.ts";
import { Chaos, HINT_MS_MAX, HINT_MS_MIN } from "./faults/chaos.ts";
import { DamageChaos } from "./faults/damage-chaos.ts";
import { drawFaultMix } from "./faults/fault-mix.ts";
import { HangChaos } from "./faults/hang-chaos.ts";
import { LeadershipSwing } from "./faults/leadership-swing.ts";
import { SpaceChaos } from "./faults/space-chaos.ts";
import { runFence } from "./fence-run.ts";
import { runFounding } from "./founding-run.ts";
import { runIllness } from "./illness-run.ts";
import { Client, type KvHistory } from "./model/client.ts";
import { KvClients } from "./model/kv-clients.ts";
import type { SimEnvironment } from "./model/machine.ts";
import { ObjectClient } from "./model/object-client.ts";
import { ObjectWatcher } from "./model/object-watcher.ts";
import { Operator } from "./model/operator.ts";
import { SimNetwork } from "./model/sim-network.ts";
import { SimNode } from "./model/sim-node.ts";
import { peersSeenFrom } from "./model/sim-presence.ts";
import { SimRandom } from "./model/sim-random.ts";
import { StreamClients } from "./model/stream-clients.ts";
import { NOBODY, World } from "./model/world.ts";
import { runTransactions } from "./transaction-run.ts";
import { runUpdateLock } from "./update-lock-run.ts";

export interface SeedResult {
  readonly seed: number;
  /** Describes the failure. Null if there was none. */
  readonly violation: string | null;
  readonly failure: FailureKind | null;
  readonly requests: Counts;
  readonly steps: number;
  readonly virtualMs: number;
  readonly traceHash: number;
  readonly operations: number;
  readonly commits: number;
  readonly elections: number;
}

/** Called with each line of a run's log. */
export type RunLog = (line: string) => void;

const FAULT_PHASE_MS_MIN = 8_000;
const FAULT_PHASE_MS_MAX = 60_000;

/**
 * Runs one seed: the scenarios of founding, availability, illness, damage, transactions, the fence and updates, and then a cluster with a fault phase and a
 * recovery phase. The result depends only on the seed and on the code under test.
 */
export async function runSeed(seed: number, log: RunLog | null): Promise<SeedResult> {
  const earlyError =
    (await runFounding(seed, log)) ??
    (await runAvailability(seed, log)) ??
    // This scenario takes as long as the rest of a seed together.
    (seed % 3 === 0 ? await runIllness(seed, log) : null) ??
    (seed % 3 === 1 ? await runDamage(seed, log) : null) ??
    (seed % 3 === 2 ? await runTransactions(seed, log) : null) ??
    (await runFence(seed, log)) ??
    (await runUpdateLock(seed, log));
  const random = new SimRandom(seed);
  const streams = new Map<string, SimRandom>();
  const streamOf = (purpose: string): SimRandom => {
    const stream = streams.get(purpose) ?? SimRandom.forPurpose(seed, purpose);
    streams.set(purpose, stream);
    return stream;
  };
  const mix = drawFaultMix(random, streamOf);
  const world = new World();
  const watch = new ClusterWatch();
  const replicas = new ReplicaWatch(() => world.nowMs);
  const objects = new ObjectWatch();
  const values = new ValueWatch();
  const network = new SimNetwork(
    world,
    { random: random.fork(), copyRandom: streamOf("slow copies on their way") },
    mix.network,
  );
  const nodeCount = random.pick([1, 2, 3, 3, 3, 3, 4, 5, 5]);
  const spareCount = random.pick([0, 0, 1, 2]);
  const nodeIds = Array.from(
    { length: nodeCount + spareCount },
    (_, nth) => "abcdef0"[nth]?.repeat(32) ?? "",
  );
  // With a planner, the other nodes join by themselves.
  const isAlone = mix.placement.policy !== null && streamOf("founders").isTrue(0.5);
  const founderCount = isAlone ? 1 : nodeCount;
  const faultPhaseMs = random.magnitude(FAULT_PHASE_MS_MIN, FAULT_PHASE_MS_MAX);
  const isFaultPhase = () => world.nowMs < faultPhaseMs;
  const nodes: SimNode[] = [];
  const write = (who: string, text: string) => log?.(`${world.nowMs.toFixed(3).padStart(11)} ${who} ${text}`);
  log?.(
    `seed ${seed}: ${founderCount} of ${nodeIds.length} are founders, faults for ${Math.round(faultPhaseMs)} ms, ${JSON.stringify(mix)}`,
  );

  const env: SimEnvironment = {
    world,
    random: random.fork(),
    streamOf,
    mix,
    network,
    watch,
    replicas,
    objects,
    kv: new KvWatch(new LeaseWatch(() => world.nowMs, mix.clock)),
    stream: new StreamWatch(),
    values,
    nodeIds,
    lost: new Set(),
    founders: nodeIds.slice(0, founderCount).map((nodeId) => memberIdOf(nodeId, "00000001")),
    peersOf: (node) => peersSeenFrom(node, nodes, network),
    isFaultPhase,
    log: (node, text) => {
      if (log !== null) write(`node ${node}`, text);
    },
    epochOf: (node) => nodes[node]?.starts ?? 0,
    onDown: (down) => {
      for (const other of nodes) {
        if (!random.isTrue(mix.network.hintRate)) continue;
        const ms = random.magnitude(HINT_MS_MIN, HINT_MS_MAX);
        world.at(ms, other.number, () => other.process?.peerDown(down));
      }
    },
  };
  for (const number of nodeIds.keys()) nodes.push(new SimNode(number, env));
  world.onStep = (actor) => {
    const node = actor === NOBODY ? undefined : nodes[actor];
    const replica = node?.process?.replica;
    if (replica == null) return;
    watch.observe(replica.raft, replica.state.fault);
    if (replica.raft.role === "leader") env.kv.leases.leads(replica.raft.term);
    if (!watch.hasForked) replicas.observe(replica.raft.id, replica.state.fault);
  };

  const tally = new Tally();
  const history: KvHistory = [];
  const clientOptions = {
    world,
    random: random.fork(),
    mix: mix.clients,
    nodes,
    watch,
    replicas,
    values,
    history,
    tally,
  };
  const clients = Array.from(
    { length: mix.clients.count },
    (_, nth) => new Client({ ...clientOptions, name: `c${nth}` }),
  );
  const objectHistory: KvHistory = [];
  const objectOptions = { world, random: streamOf("objects"), mix: mix.objects, nodes, tally };
  const objectClients = Array.from(
    { length: mix.objects.clients },
    (_, nth) =>
      new ObjectClient({
        ...objectOptions,
        sessionRandom: streamOf("object sessions"),
        name: `b${nth}`,
        history: objectHistory,
      }),
  );
  const watchers = Array.from(
    { length: mix.objects.watchers },
    (_, nth) =>
      new ObjectWatcher({
        ...objectOptions,
        roamRandom: streamOf("ways of watchers"),
        name: `w${nth}`,
        watch: objects,
      }),
  );
  const kvClients = new KvClients(env, nodes, tally);
  // The other runs keep their quiet periods, in which the cluster rests.
  const streamClients = seed % 3 === 0 ? [new StreamClients(env, nodes, tally)] : [];
  const chaos = new Chaos({
    world,
    random: random.fork(),
    mix,
    network,
    hintRandom: streamOf("hints of cuts"),
    damage: new DamageChaos(streamOf("damage"), streamOf("silent damage"), mix),
    nodes,
    isFaultPhase,
    log: (text) => write("world ", text),
  });
  const recovery = new Recovery({
    world,
    mix,
    random: random.fork(),
    network,
    nodes,
    clients: [...clients, ...objectClients],
    watchers,
    followers: [kvClients, ...streamClients],
    clientOptions,
    objects,
    replicas,
    drillRandom: mix.results.hasDrill ? streamOf("divergence drill") : null,
    damageRandom: mix.damage.hasDrill ? streamOf("damage drill") : null,
    leaderRandom: streamOf("ailing leader"),
    closingRandom: streamOf("closing requests"),
    hangRandom: streamOf("a hang in the end"),
    lostWritesRandom: mix.damage.hasLostWrites ? streamOf("lost writes") : null,
    log: (text) => write("world ", text),
  });
  for (const node of nodes) node.start();
  for (const client of [...clients, ...objectClients, ...watchers, kvClients, ...streamClients])
    client.start();
  chaos.start();
  new SpaceChaos({
    world,
    random: streamOf("space"),
    mix: mix.space,
    nodes,
    isFaultPhase,
    log: (text) => write("world ", text),
  }).start();
  new HangChaos({
    world,
    random: streamOf("hangs"),
    everyMs: mix.storeFaults.hangEveryMs,
    nodes,
    isFaultPhase,
    log: (text) => write("world ", text),
  }).start();
  new LeadershipSwing({
    world,
    mix,
    network,
    nodes,
    isFaultPhase,
    random: streamOf("leadership swing"),
    clientOptions,
    log: (text) => write("world ", text),
  }).start();
  new Operator({
    world,
    random: random.fork(),
    mix: mix.operator,
    nodes,
    canRely: (voters) => isMajorityLeft(voters, env.lost),
    wants: (voters) => watch.wanted(voters),
    isFaultPhase,
    partRandom: streamOf("parts of a change"),
    cutOff: (part) => chaos.cutOff(part),
    tally,
    log: (text) => write("world ", text),
  }).start();
  world.at(faultPhaseMs, NOBODY, () => recovery.begin());

  const end = await world.run();
  for (const client of [...clients, ...objectClients]) client.finish();
  const error =
    end.kind === "violation"
      ? end.error
      : (earlyError ?? historyFault([history, objectHistory]) ?? kvClients.historyFault());
  return {
    seed,
    violation: error === null ? null : describe(error),
    failure: error === null ? null : failureKindOf(error),
    requests: tally.counts,
    steps: world.steps,
    virtualMs: world.nowMs,
    traceHash: world.traceHash,
    operations: history.length + objectHistory.length + kvClients.operations,
    commits: watch.commitIndex,
    elections: watch.elections,
  };
}

function describe(error: unknown): string {
  if (error instanceof Violation) {
    return error.cause instanceof Error ? `${error.message}\n${error.cause.stack}` : error.message;
  }
  return error instanceof Error ? (error.stack ?? error.message) : String(error);
}
