import { nodeIdOf } from "../replica/member-id.ts";

/** A target configuration. */
export interface Members {
  readonly voters: readonly string[];
  readonly learners: readonly string[];
}

/** The current configuration. */
export interface PresentMembers extends Members {
  /** The voters of the old configuration while a change is in progress. */
  readonly outgoing: readonly string[];
}

/** Returns the member IDs of a node. There are two while the node's new member is replacing its old one. */
export function findIncarnations(members: PresentMembers, nodeId: string): readonly string[] {
  return allMembers(members).filter((member) => nodeIdOf(member) === nodeId);
}

/** Returns all member IDs without duplicates. */
export function allMembers({ voters, outgoing, learners }: PresentMembers): readonly string[] {
  return [...new Set([...voters, ...outgoing, ...learners])];
}

/** Adds a learner. A node may have only one, so this drops any earlier learner of the same node, since that learner never caught up. */
export function withLearner({ voters, learners }: Members, memberId: string): Members {
  const nodeId = nodeIdOf(memberId);
  return { voters, learners: [...learners.filter((other) => nodeIdOf(other) !== nodeId), memberId] };
}

export function isAmong(memberId: string, { voters, outgoing, learners }: PresentMembers): boolean {
  return voters.includes(memberId) || outgoing.includes(memberId) || learners.includes(memberId);
}
