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
  /** Returns the healthy members of the cluster. */
  readonly members: () => readonly SimNode[];
  readonly leader: () => SimNode | undefined;
  /** Resolves with true if the node answered. The result is not checked. */
  readonly ask: (node: SimNode, operation: KvOperation) => Promise<boolean>;
  readonly until: (what: string, isMet: () => boolean | Promise<boolean>) => Promise<void>;
  readonly wait: (ms: number) => Promise<void>;
  readonly hasConverged: () => boolean;
  readonly log: (text: string) => void;
}

/**
 * After a power cut, one disk has silently lost acknowledged writes. Together with a lagging node it forms a majority that lacks them,
 * which cannot be repaired. When the node that still has them returns, there are two histories. Every write that is acknowledged from then
 * on must be on a majority of the disks, and must survive.
 */
export async function drillLostWrites(options: LostWritesDrillOptions): Promise<void> {
  const { random, network, members, leader, ask, until, wait, hasConverged, log } = options;
  await until("all members have converged before a disk loses writes", hasConverged);
  const replica = leader()?.process?.replica;
  const nodes = members().slice(0, 3);
  if (replica == null || nodes.length < 3) return;
  const voters = nodes.map(({ memberId }) => memberId);
  // A planner may have chosen other voters than these three.
  await replica.members.change({ voters, learners: [] }, CHANGE_MS).catch(() => undefined);
  await until("all members have converged before a disk loses writes", hasConverged);
  /** The checks below need these three to be the voters. A member that is silent for long may be removed meanwhile. */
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
  const { watch } = loser.env;
  let writes = 0;
  /** These writes may take effect at any time, even after later ones that were acknowledged. */
  const unanswered = new Set<string | null>();
  const put = async (node: SimNode, value: string): Promise<boolean> => {
    const isAnswered = await ask(node, { kind: "put", key: "drilled", value });
    if (!isAnswered) unanswered.add(value);
    return isAnswered;
  };
  /** Requests to these nodes would only time out. */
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

  log(`node ${loser.number} will lose the next writes, and node ${behind.number} will not receive them`);
  const remembered = loser.data.remember();
  isolate(behind, true);
  // Lose more entries than will be written in their place.
  for (let count = 10 + random.below(5); count > 0; count -= 1) await write();
  if (!areVoters()) {
    isolate(behind, false);
    return;
  }
  // From here on there are two histories.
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
  await until("one history prevails", () => {
    if (!areVoters()) return true;
    const led = leader();
    return led !== undefined && !isForked(led) && (counted().length === 2 || hasConverged());
  });
  // If the commit index never reached a disk, no node can know that the entries were committed.
  if (counted().length === 3 || !areVoters()) return;
  const kept = await write();
  const missing = random.pick(counted());
  log(`node ${missing.number} is cut off from the other node of its history`);
  isolate(missing, true);
  const [left] = counted().filter((node) => node !== missing);
  if (left === undefined) return;
  const isAnswered = await Promise.race([put(left, "on one disk"), wait(TRIAL_MS).then(() => false)]);
  check(
    !isAnswered || !areVoters(),
    () => `a write was acknowledged that only the disk of node ${left.number} holds`,
  );
  isolate(missing, false);
  await until("the majority makes progress", async () =>
    ask(left, { kind: "put", key: "last drilled", value: "x" }),
  );
  // A follower applies the write only once it learns of the commit.
  const hasKept = ({ data }: SimNode): boolean => {
    const found = data.files.app.read("drilled");
    return found === kept || found === "on one disk" || unanswered.has(found);
  };
  await until(`the majority has ${kept}`, () => !areVoters() || counted().every(hasKept));
}
