import { check } from "../checks/violation.ts";
import type { KvOperation } from "../model/kv-sql.ts";
import type { SimNetwork } from "../model/sim-network.ts";
import type { SimNode } from "../model/sim-node.ts";
import type { SimRandom } from "../model/sim-random.ts";

/** Longer than any election. */
const TRIAL_MS = 4_000;
const CHANGE_MS = 5_000;

export interface LostWritesDrillOptions {
  readonly random: SimRandom;
  readonly network: SimNetwork;
  /** Of the nodes that are well and belong to the cluster. */
  readonly members: () => readonly SimNode[];
  readonly leader: () => SimNode | undefined;
  /** True if this node has answered. Nobody judges what came to pass. */
  readonly ask: (node: SimNode, operation: KvOperation) => Promise<boolean>;
  readonly until: (what: string, isMet: () => boolean | Promise<boolean>) => Promise<void>;
  readonly wait: (ms: number) => Promise<void>;
  readonly hasConverged: () => boolean;
  readonly log: (text: string) => void;
}

/**
 * The power goes, and one disk has lost what it had confirmed, without a trace. With a node that was behind it makes a majority, which has
 * less than was acknowledged. That cannot be mended. But once the node is back that still has it, there are two histories, and what is
 * acknowledged from then on must be in most of the disks, and stay.
 */
export async function drillLostWrites(options: LostWritesDrillOptions): Promise<void> {
  const { random, network, members, leader, ask, until, wait, hasConverged, log } = options;
  await until("all have applied the same before a disk forgets", hasConverged);
  const replica = leader()?.process?.replica;
  const nodes = members().slice(0, 3);
  if (replica == null || nodes.length < 3) return;
  const voters = nodes.map(({ memberId }) => memberId);
  // Where something else chooses the members, it need not have chosen three.
  await replica.members.change({ voters, learners: [] }, CHANGE_MS).catch(() => undefined);
  await until("all have applied the same before a disk forgets", hasConverged);
  /** What is said below holds where these three vote. Who is silent for long may be given up meanwhile. */
  const areVoters = (): boolean => {
    const status = leader()?.process?.replica?.status();
    if (status === undefined) return true;
    const { outgoing, learners, voters: present } = status;
    return (
      outgoing.length + learners.length === 0 &&
      present.every((voter) => voters.includes(voter)) &&
      present.length === 3
    );
  };
  if (leader() === undefined || !areVoters()) return;
  const loser = random.pick(nodes);
  const behind = random.pick(nodes.filter((node) => node !== loser));
  const holder = nodes.find((node) => node !== loser && node !== behind);
  if (holder === undefined) return;
  const { watch } = loser.around;
  let writes = 0;
  /** They may be done at any time, also after those that were answered. */
  const unanswered = new Set<string | null>();
  const put = async (node: SimNode, value: string): Promise<boolean> => {
    const isAnswered = await ask(node, { kind: "put", key: "drilled", value });
    if (!isAnswered) unanswered.add(value);
    return isAnswered;
  };
  /** They would answer nothing, and take their time for it. */
  const isolated = new Set<SimNode>();
  const reachable = (): readonly SimNode[] => members().filter((node) => !isolated.has(node));
  const write = async (): Promise<string> => {
    await until("a write of the drill is answered", async () =>
      put(random.pick(reachable()), `drilled.${++writes}`),
    );
    return `drilled.${writes}`;
  };
  const isolate = (node: SimNode, isCut: boolean): void => {
    if (isCut) isolated.add(node);
    else isolated.delete(node);
    for (const { number } of nodes) {
      if (number === node.number) continue;
      for (const [from, to] of [
        [number, node.number],
        [node.number, number],
      ] as const)
        if (isCut) network.cut(from, to);
        else network.heal(from, to);
    }
  };

  log(`node ${loser.number} is to forget what it confirms, node ${behind.number} does not hear of it`);
  const remembered = loser.data.remember();
  isolate(behind, true);
  // More than what comes in their place.
  for (let count = 10 + random.below(5); count > 0; count -= 1) await write();
  if (!areVoters()) {
    isolate(behind, false);
    return;
  }
  // From here on there are two truths.
  watch.hasForked = true;
  for (const node of nodes) node.crash({ isPowerCut: true });
  remembered();
  watch.logOf(loser.memberId).forget();
  isolate(behind, false);
  isolate(holder, true);
  for (let count = random.below(4); count > 0; count -= 1) await write();
  isolate(holder, false);

  const isForked = ({ process }: SimNode) => process?.replica?.status().replicaFault === "forked";
  const counted = () => nodes.filter((node) => !isForked(node));
  await until("one history goes on", () => {
    if (!areVoters()) return true;
    const led = leader();
    return led !== undefined && !isForked(led) && (counted().length === 2 || hasConverged());
  });
  // That an entry is committed may not have reached any disk: then nobody can tell that it was.
  if (counted().length === 3 || !areVoters()) return;
  const kept = await write();
  const missing = random.pick(counted());
  log(`node ${missing.number} is cut off from who goes on with it`);
  isolate(missing, true);
  const [left] = counted().filter((node) => node !== missing);
  if (left === undefined) return;
  const isAnswered = await Promise.race([put(left, "on one disk"), wait(TRIAL_MS).then(() => false)]);
  check(
    !isAnswered || !areVoters(),
    () => `a write was acknowledged that only the disk of node ${left.number} holds`,
  );
  isolate(missing, false);
  await until("the majority goes on", async () =>
    ask(left, { kind: "put", key: "last drilled", value: "x" }),
  );
  // A follower applies it when it hears that it is committed.
  const hasKept = ({ data }: SimNode): boolean => {
    const found = data.files.app.read("drilled");
    return found === kept || found === "on one disk" || unanswered.has(found);
  };
  await until(`the majority has ${kept}`, () => !areVoters() || counted().every(hasKept));
}
