import type { Configuration, MemberId } from "./types.ts";

/** Quorum calculations. A joint configuration needs a majority in both of its voter sets (Raft 6). */

/** Returns the union of both voter sets. */
export function votersOf(configuration: Configuration): ReadonlySet<MemberId> {
  return new Set([...configuration.voters, ...configuration.outgoing]);
}

/** Returns all voters and learners. */
export function membersOf(configuration: Configuration): ReadonlySet<MemberId> {
  return new Set([...configuration.voters, ...configuration.outgoing, ...configuration.learners]);
}

/** Whether the members for which `agrees` is true form a quorum. False for a configuration without voters. */
export function hasQuorum(configuration: Configuration, agrees: (member: MemberId) => boolean): boolean {
  return decidingSets(configuration).every((voters) => count(voters, agrees) >= majority(voters));
}

/** Whether so many members refuse that the rest cannot form a quorum. */
export function blocksQuorum(configuration: Configuration, refuses: (member: MemberId) => boolean): boolean {
  return decidingSets(configuration).some(
    (voters) => voters.length - count(voters, refuses) < majority(voters),
  );
}

/**
 * Returns the highest value that a quorum has reached, where `watermark` gives each voter's value. The leader uses this, for example, to
 * find the commit index and the latest confirmed read round. Returns 0 for a configuration without voters.
 */
export function quorumWatermark(
  configuration: Configuration,
  watermark: (member: MemberId) => number,
): number {
  return Math.min(
    ...decidingSets(configuration).map((voters) => {
      const descending = voters.map(watermark).sort((a, b) => b - a);
      return descending[majority(voters) - 1] ?? 0;
    }),
  );
}

/** Returns the time within which a quorum responds, where `latencyMs` gives each voter's time. Slower voters do not delay a quorum. */
export function quorumLatency(configuration: Configuration, latencyMs: (member: MemberId) => number): number {
  return -quorumWatermark(configuration, (voter) => -latencyMs(voter));
}

/** Returns the voter sets that each need a majority. `voters` is returned even if empty, so that having no voters means no quorum. */
function decidingSets(configuration: Configuration): readonly (readonly MemberId[])[] {
  return configuration.outgoing.length > 0
    ? [configuration.voters, configuration.outgoing]
    : [configuration.voters];
}

function majority(voters: readonly MemberId[]): number {
  return Math.floor(voters.length / 2) + 1;
}

function count(voters: readonly MemberId[], holds: (member: MemberId) => boolean): number {
  return voters.filter(holds).length;
}
