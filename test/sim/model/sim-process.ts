import { routedDatastore } from "../../../agent/core/datastore/datastore.ts";
import { createServices, type DataServices } from "../../../agent/core/datastore/services/services.ts";
import { ClusterPlanner } from "../../../agent/core/membership/controller/cluster-planner.ts";
import { MembershipCheck } from "../../../agent/core/membership/controller/join.ts";
import { openOrRepairStorage, type Storage } from "../../../agent/core/membership/data/open-storage.ts";
import { Member } from "../../../agent/core/membership/lifecycle/member.ts";
import { chooseServers, OtherNodes } from "../../../agent/core/membership/lifecycle/other-nodes.ts";
import { findIncarnations } from "../../../agent/core/membership/member-sets.ts";
import {
  alignLog,
  beginLog,
  foundCluster,
  isBlank,
} from "../../../agent/core/replica/consensus/log-startup.ts";
import { decodeMessage } from "../../../agent/core/replica/consensus/message-codec.ts";
import { DiskWatch } from "../../../agent/core/replica/disk-state.ts";
import type { Replica } from "../../../agent/core/replica/member/replica.ts";
import { Scope } from "../../../agent/platform/async/scope.ts";
import type { Clock } from "../../../agent/platform/clock.ts";
import type { Logger } from "../../../agent/platform/logger.ts";
import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import { IdlePlanner } from "../../harness/idle-planner.ts";
import { PROVISIONAL_KEYS } from "../../harness/provisional-keys.ts";
import { BusRefusals } from "../faults/bus-refusals.ts";
import type { Machine } from "./machine.ts";
import { WATERMARK_BYTES } from "./sim-disk-space.ts";
import type { Message as BusMessage } from "./sim-network.ts";
import { SimStorage } from "./sim-storage.ts";
import { SimTransport } from "./sim-transport.ts";

const CLUSTER_ID = "simulated-cluster";
const TIMING = { heartbeatMs: 150, electionMs: 900, electionMaxMs: 10_000 };
const HAND_OVER_MS = 2_000;
/** The maximum delay of a deferred callback. */
const DEFER_MS_MAX = 0.2;
/** The scrub intervals during and after the fault phase. */
const SCRUB_MS_MIN = 1_000;
const SCRUB_MS_MAX = 30_000;
const SCRUB_MS_GOOD = 5_000;
/** How often a rejoining node checks whether it has replaced its former member. */
const POLL_MS = 500;
/** How often a node receives the presence of the others. */
const PRESENCE_MS = 400;

/** Votes and responses are small, so larger messages need not be decoded. */
const WATCHED_BYTES_MAX = 128;

/** Rejects the requests that were waiting on a process when it died. */
export class ProcessDied extends Error {
  override readonly name = "ProcessDied";
}

/** One process of a node: a real cluster member, on the node's disk and the shared network. */
export class SimProcess {
  readonly #machine: Machine;
  readonly id: string;
  readonly #start: number;
  readonly #deaths = new Set<() => void>();
  readonly #logger: Logger = { log: (_level, message, fields) => this.#note(message, fields) };
  readonly #clock: Clock;
  readonly #startedMs: number;
  readonly #transport: SimTransport;
  readonly #storage: SimStorage;
  readonly #stopping = new AbortController();
  readonly #scope: Scope;
  #isAlive = true;
  #stopped: Promise<void> | null = null;
  #member: Member | null = null;
  #others: OtherNodes | null = null;

  /** `start` is the number of this process on its node. */
  constructor(machine: Machine, start: number) {
    const { env, number } = machine;
    const processId = `${number}.${start}`;
    this.#machine = machine;
    this.#start = start;
    this.id = processId;
    const deferMs = () => env.random.float() * DEFER_MS_MAX;
    this.#clock = machine.clock.forProcess(number, this.#alive, deferMs);
    this.#scope = new Scope(this.#clock, (error) => machine.processFailed(processId, error));
    this.#startedMs = this.#clock.nowMs();
    this.#transport = this.#openTransport(start);
    this.#storage = new SimStorage({
      machine,
      logger: this.#logger,
      isAlive: this.#alive,
      clusterId: CLUSTER_ID,
      onStoreFailed: (error) => machine.processFailed(processId, error),
    });
  }

  get clusterId(): string | null {
    return this.#storage.clusterId;
  }

  /** Null until the process has started its replica. */
  get replica(): Replica | null {
    return this.#member?.replica ?? null;
  }

  get #services(): DataServices | null {
    return this.#member && createServices(this.#member.datastore, this.#clock);
  }

  get objects(): DataServices["objects"] | null {
    return this.#services?.objects ?? null;
  }

  /** See `Member.openCluster`. A cluster whose members an `Operator` chooses is not open. */
  get openCluster(): Member["openCluster"] {
    return this.#machine.env.mix.placement.policy && (this.#member?.openCluster ?? null);
  }

  get sql(): DataServices["sql"] | null {
    return this.#services?.sql ?? null;
  }

  /** Served locally or by other nodes, as the agent chooses. With `asSpare`, always by other nodes. */
  services({ asSpare }: { readonly asSpare: boolean }): DataServices | null {
    const member = this.#member;
    if (member === null || this.#stopped !== null) return null;
    this.#others ??= this.#openOthers();
    const others = this.#others;
    const datastore = asSpare ? others.datastore : routedDatastore(async () => chooseServers(member, others));
    return createServices(datastore, this.#clock);
  }

  /** Opens the storage and starts the member, as `Membership` does. */
  async run(): Promise<void> {
    try {
      await this.#run();
    } catch (error) {
      // A stop aborts the requests that the start has sent.
      const { aborted, reason } = this.#stopping.signal;
      throw aborted && isTrivetError(error, "request-aborted") ? reason : error;
    }
  }

  async #run(): Promise<void> {
    const { env, data, number } = this.#machine;
    env.network.attach(number, (from, packet) => {
      this.#machine.clock.after(0, number, this.#alive, () => this.#transport.receive(from, packet));
    });
    const storage = await openOrRepairStorage({
      open: () => this.#storage.open(),
      data: this.#storage,
      bus: this.#transport,
      clock: this.#clock,
      random: env.random,
      logger: this.#logger,
      signal: this.#stopping.signal,
      onDamage: (damage) => this.#note("waits", damage?.waitsFor),
    });
    const { memberId } = data;
    const isFounder = memberId === env.founders[0] && !data.hasJoined;
    const recovered = await this.#begin(storage, isFounder);
    data.hasJoined = true;
    if (data.rejoin === "empty") data.rejoin = "begun";
    env.replicas.started(memberId, data.files.app.state.taint);
    env.watch.started(memberId, Math.max(recovered.hardState.commit, storage.store.newest.index));
    await this.#takePart({ ...storage, recovered }, isFounder);
    this.#keepMembershipCheck(memberId);
  }

  /** Hands leadership over and then closes everything, as the agent does. Idempotent. */
  stop(): Promise<void> {
    this.#stopped ??= this.#stop();
    return this.#stopped;
  }

  async #stop(): Promise<void> {
    try {
      this.#stopping.abort(new ProcessDied(`process ${this.id} stops`));
      await this.replica?.leadership.handOver(HAND_OVER_MS);
      void this.#scope.close();
      await this.#storage.close();
    } catch (error) {
      this.#machine.processFailed(this.id, error);
    }
  }

  /** Settles like `promise`, but rejects with `ProcessDied` if the process dies first or is already dead. */
  whileAlive<T>(promise: Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      const died = () => reject(new ProcessDied(`process ${this.id} died`));
      if (!this.#isAlive) died();
      this.#deaths.add(died);
      promise.then(resolve, reject).finally(() => this.#deaths.delete(died));
    });
  }

  died(): void {
    this.#isAlive = false;
    for (const notify of this.#deaths) notify();
    this.#deaths.clear();
  }

  peerDown(node: number): void {
    this.#transport.peerDown(node);
  }

  hasReasonToFail(error: unknown): boolean {
    return this.#storage.hasReasonToFail(error);
  }

  readonly #alive = (): boolean => this.#isAlive;

  /** Returns the log content that the replica starts from. */
  #begin({ log, store, recovered }: Storage, isFounder: boolean): Promise<Storage["recovered"]> {
    if (!isBlank(recovered)) return alignLog({ log, store, recovered });
    return isFounder ? foundCluster(log, this.#machine.env.founders) : beginLog(log);
  }

  async #takePart(storage: Storage, isFounder: boolean): Promise<void> {
    const { env, data, space } = this.#machine;
    const onFailed = (error: unknown) => this.#machine.processFailed(this.id, error);
    const { policy } = env.mix.placement;
    const parts = { scope: this.#scope, clock: this.#clock, logger: this.#logger, onFailed };
    const diskWatch = new DiskWatch({ ...parts, space, watermarkBytes: WATERMARK_BYTES });
    await diskWatch.start();
    // A stop has closed everything by now. `Membership` makes the same check.
    if (this.#stopping.signal.aborted) return;
    this.#member = new Member({
      ...parts,
      ...storage,
      clusterId: CLUSTER_ID,
      memberId: data.memberId,
      epoch: this.#start,
      timing: {
        ...TIMING,
        firstElectionMs: TIMING.heartbeatMs,
        idleHeartbeatMs: Math.round(env.streamOf("rest").magnitude(300, 3_000)),
      },
      raftLimits: env.mix.raftLimits,
      isFounder,
      logRetainBytes: env.mix.logRetainBytes,
      upgradeDelayMs: () => 5_000,
      feedLimits: env.mix.objects.limits,
      diskWatch,
      isClockSynchronized: async () => false,
      createPlanner: (parts) =>
        policy === null
          ? new IdlePlanner(parts)
          : new ClusterPlanner({ ...parts, self: () => this.#self(), policy }),
      keys: PROVISIONAL_KEYS,
      onEnded: () => undefined,
      bus: this.#transport,
      random: env.random,
    });
    if (policy !== null) this.#watchPlanner(this.#member.replica);
    this.#watchReads(this.#member.replica);
    this.#checkpointAgain();
    this.#scrubAgain();
  }

  #self() {
    const { env, number, score } = this.#machine;
    const upMs = this.#clock.nowMs() - this.#startedMs;
    return { name: env.nodeIds[number] ?? "", note: score.note, upMs };
  }

  /** A requested configuration may come into force at any time, so the faults must leave a majority of it, too. */
  #watchPlanner({ members }: Replica): void {
    const change = members.change.bind(members);
    members.change = async (target, timeoutMs) => {
      const isOver = this.#machine.env.watch.wanted(target.voters);
      try {
        await change(target, timeoutMs);
      } finally {
        isOver();
      }
    };
  }

  #watchReads({ reads, raft }: Replica): void {
    const { watch, world } = this.#machine.env;
    const readIndex = reads.readIndex.bind(reads);
    reads.readIndex = () => {
      const confirmed = watch.readAsked(raft);
      const position = readIndex();
      // The caller handles a rejection.
      position.then(confirmed, () => undefined).catch((error) => world.end({ kind: "violation", error }));
      return position;
    };
  }

  /** A member that replaces its node's former member announces that until the replacement is complete. */
  #keepMembershipCheck(memberId: string): void {
    const { replica } = this;
    if (replica === null) return;
    const { env, data, number } = this.#machine;
    const nodeId = this.#storage.identity.nodeId;
    new MembershipCheck({
      scope: this.#scope,
      bus: this.#transport,
      nodeId,
      clusterId: CLUSTER_ID,
      memberId,
      clock: this.#clock,
      logger: this.#logger,
      isRejoining: () => data.rejoin !== null,
      isLeaving: () => false,
      hasLeader: () => replica.status().leader !== null,
      onJoined: async () => {
        data.rejoin = null;
      },
      onRetired: () => this.#machine.memberRetired(this.id),
    });
    const poll = () => {
      const ours = findIncarnations(replica.status(), env.nodeIds[number] ?? "");
      if (ours.length === 1 && ours[0] === memberId) data.rejoin = null;
      if (data.rejoin !== null) this.#clock.setTimer(POLL_MS, poll);
    };
    poll();
  }

  #openTransport(start: number): SimTransport {
    const { env, number } = this.#machine;
    const { mix, streamOf, isFaultPhase } = env;
    return new SimTransport({
      epoch: start,
      nodeIds: env.nodeIds,
      send: (to, packet) => {
        this.#watchSent(to, packet.message);
        env.network.send(number, to, packet);
      },
      epochOf: env.epochOf,
      peers: () => env.peersOf(number),
      clock: this.#clock,
      refusals: new BusRefusals(streamOf(`bus ${number}`), mix.bus, isFaultPhase),
      onProgramError: (error) => env.world.end({ kind: "violation", error }),
      isAlive: this.#alive,
    });
  }

  /** The simulated bus sends no presence, so a timer stands in for its arrival. */
  #openOthers(): OtherNodes {
    const transport = this.#transport;
    const onPeer: SimTransport["onPeer"] = (listener) => {
      const hear = (): void => {
        const [peer] = transport.peers().values();
        if (peer !== undefined) listener({ kind: "up", nodeId: peer.nodeId, peer });
        timer = this.#clock.setTimer(PRESENCE_MS, hear);
      };
      let timer = this.#clock.setTimer(PRESENCE_MS, hear);
      return () => timer.cancel();
    };
    const bus = { onPeer, peers: () => transport.peers(), request: transport.request.bind(transport) };
    return new OtherNodes({
      scope: this.#scope,
      bus,
      clusterId: CLUSTER_ID,
      nodeId: this.#storage.identity.nodeId,
      clock: this.#clock,
    });
  }

  #watchSent(to: number, sent: BusMessage): void {
    if (sent.kind !== "datagram" || sent.body.length > WATCHED_BYTES_MAX) return;
    const { nodeIds, watch } = this.#machine.env;
    const message = decodeMessage(sent.body, nodeIds[this.#machine.number] ?? "", nodeIds[to] ?? "");
    const { kind, from, term } = message;
    if (kind === "vote-response" && message.granted) watch.voted(from, term, message.to);
    // A candidate has voted for itself, and that vote must be as durable as any other.
    if (kind === "vote-request") watch.voted(from, term, from);
    if (kind === "heartbeat-response" || kind === "append-response") watch.answered(message.to);
  }

  #checkpointAgain(): void {
    const { env, clock, number } = this.#machine;
    const ms = env.mix.store.checkpointEveryMs * env.random.between(0.5, 1.5);
    clock.after(ms, number, this.#alive, () => {
      void this.#storage.store?.checkpoint().then(
        () => this.#checkpointAgain(),
        () => undefined,
      );
    });
  }

  #scrubAgain(): void {
    const { env, clock, number } = this.#machine;
    const ms = env.streamOf(`scrub ${number}`).magnitude(SCRUB_MS_MIN, SCRUB_MS_MAX);
    clock.after(env.isFaultPhase() ? ms : SCRUB_MS_GOOD, number, this.#alive, () => {
      this.#storage.store?.scrub();
      this.#scrubAgain();
    });
  }

  #note(message: string, fields: unknown): void {
    if (this.#isAlive)
      this.#machine.env.log(this.#machine.number, `${message} ${JSON.stringify(fields ?? {})}`);
  }
}
