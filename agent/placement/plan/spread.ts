import type { Candidate } from "./roster.ts";

/** The number of candidates in each failure domain. */
export type DomainCounts = ReadonlyMap<string, number>;

export function countDomains(candidates: readonly Candidate[]): DomainCounts {
  const counts = new Map<string, number>();
  for (const { domain } of candidates) counts.set(domain, (counts.get(domain) ?? 0) + 1);
  return counts;
}

/**
 * Picks `count` candidates from `from` to add to `beside`, spread as evenly as possible over failure domains. Each pick comes
 * from the domain with the fewest members so far, and `compare` breaks ties.
 */
export function pickSpread(
  from: readonly Candidate[],
  count: number,
  beside: readonly Candidate[],
  compare: (one: Candidate, other: Candidate) => number,
): readonly Candidate[] {
  const counts = new Map(countDomains(beside));
  const left = new Set(from);
  const picked: Candidate[] = [];
  while (picked.length < count && left.size > 0) {
    let best: Candidate | null = null;
    for (const each of left) {
      const crowding = best === null ? -1 : (counts.get(each.domain) ?? 0) - (counts.get(best.domain) ?? 0);
      if (best === null || crowding < 0 || (crowding === 0 && compare(each, best) < 0)) best = each;
    }
    if (best === null) break;
    left.delete(best);
    picked.push(best);
    counts.set(best.domain, (counts.get(best.domain) ?? 0) + 1);
  }
  return picked;
}

/** Whether replacing `present` with `next` leaves the domains at least as balanced as before. */
export function keepsSpread(counts: DomainCounts, present: Candidate, next: Candidate): boolean {
  return (
    present.domain === next.domain || (counts.get(next.domain) ?? 0) + 1 <= (counts.get(present.domain) ?? 0)
  );
}

/**
 * Measures how much replacing `present` with `next` relieves a domain that holds a majority of the voters. Returns that domain's
 * lead over the domain of `next`, minus one. Returns 0 if it holds no majority, or if the swap would only move the majority.
 */
export function reliefOf(counts: DomainCounts, voters: number, present: Candidate, next: Candidate): number {
  const held = counts.get(present.domain) ?? 0;
  const isCrowded = held > 1 && held > voters / 2;
  return isCrowded ? Math.max(0, held - (counts.get(next.domain) ?? 0) - 1) : 0;
}

/** Sorts by descending score, with unknown scores last. Node ids break ties, so that the order is deterministic. */
export function compareScores(one: Candidate, other: Candidate): number {
  const difference = (other.score ?? -1) - (one.score ?? -1);
  return difference !== 0 ? difference : one.nodeId < other.nodeId ? -1 : 1;
}
