import { LEVEL_NAMES } from "../model/sim-disk-space.ts";
import type { SimNetwork } from "../model/sim-network.ts";
import type { SimNode } from "../model/sim-node.ts";
import type { SimRandom } from "../model/sim-random.ts";

/** The probability that one node, which the quorum does not need, stays short of disk space until the others are serving. */
const TIGHT_RATE = 0.3;
/** The probability that this node is the leader, if the quorum does not need the leader. */
const TIGHT_LEADER_RATE = 0.7;
const TIGHT_LEVELS = LEVEL_NAMES.filter((level) => level !== "ample");
/** Otherwise, the probability that a database hangs until the others are serving. The next constant picks the leader's. */
const HANG_RATE = 0.2;
const HANG_LEADER_RATE = 0.7;
/** Otherwise, the probability that the leader receives nothing until the others are serving without it. */
const DEAF_RATE = 0.6;

/** A fault that persists on one healed node that the quorum does not need. The others must make progress meanwhile. */
export interface LingeringFault {
  readonly node: SimNode;
  /** True if the node still receives and answers requests. */
  readonly answers: boolean;
  /** Describes what must hold before the fault ends, besides the others serving. */
  readonly wanted: string;
  isMet(leader: SimNode | undefined): boolean;
  cure(): void;
}

export interface LingeringFaultOptions {
  readonly random: SimRandom;
  /** Decides on faults of the leader. */
  readonly leaderRandom: SimRandom;
  readonly hangRandom: SimRandom;
  readonly network: SimNetwork;
  readonly nodes: readonly SimNode[];
  readonly healed: readonly SimNode[];
  readonly leader: SimNode | undefined;
  readonly log: (text: string) => void;
}

/** Returns null if all nodes are healthy. */
export function drawLingeringFault(options: LingeringFaultOptions): LingeringFault | null {
  const { random, leaderRandom, hangRandom, healed, leader } = options;
  const spare = (): readonly SimNode[] => healed.filter((node) => node.isSpare);
  if (random.isTrue(TIGHT_RATE)) return tighten(spare(), options);
  if (hangRandom.isTrue(HANG_RATE)) return hang(spare(), options);
  if (leader === undefined || !leaderRandom.isTrue(DEAF_RATE) || !leader.isSpare) return null;
  return deafen(leader, options);
}

/** Leaves a node short of disk space. It may follow, but must not lead if another node can. */
function tighten(spare: readonly SimNode[], options: LingeringFaultOptions): LingeringFault | null {
  const { random, leaderRandom, leader, log } = options;
  if (spare.length === 0) return null;
  const drawn = random.pick(spare);
  const node = leader?.isSpare && leaderRandom.isTrue(TIGHT_LEADER_RATE) ? leader : drawn;
  const level = random.pick(TIGHT_LEVELS);
  log(`the disk of node ${node.number}: ${level}`);
  node.space.become(level);
  return {
    node,
    answers: true,
    wanted: "the node that is short of disk space is not the leader",
    isMet: (leader) => leader !== undefined && leader !== node,
    cure: () => node.space.become("ample"),
  };
}

/** Hangs a node's database. The node still answers heartbeats and may follow, but must not lead if another node can. */
function hang(spare: readonly SimNode[], options: LingeringFaultOptions): LingeringFault | null {
  const { hangRandom, leader, healed, log } = options;
  // Another node must be able to lead, because a hung database cannot serve snapshots either.
  const able = spare.filter((node) => healed.some((other) => other !== node && other.couldLead));
  if (able.length === 0) return null;
  const drawn = hangRandom.pick(able);
  const node = leader && able.includes(leader) && hangRandom.isTrue(HANG_LEADER_RATE) ? leader : drawn;
  log(`the database of node ${node.number} hangs`);
  node.hang.begin();
  return {
    node,
    answers: true,
    wanted: "the node with the hung database is not the leader",
    isMet: (leader) => leader !== undefined && leader !== node,
    cure: () => node.hang.end(),
  };
}

/** Drops everything sent to the leader. Its own messages still arrive and look healthy, so it must step down by itself. */
function deafen(node: SimNode, { network, nodes, log }: LingeringFaultOptions): LingeringFault {
  log(`node ${node.number} hears nobody`);
  for (const { number } of nodes) if (number !== node.number) network.cut(number, node.number);
  return {
    node,
    answers: false,
    wanted: "the node that receives nothing is not the leader",
    isMet: (leader) => leader !== undefined && leader !== node,
    cure: () => network.healAll(),
  };
}
