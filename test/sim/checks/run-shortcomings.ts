import type { Counts, RequestKind } from "./tally.ts";

/** A run with at least this many seeds must reach every mark. */
export const SEEDS_OF_ALL_MARKS = 10_000;
/** A run with at least this many seeds must serve every kind of request. A shorter one may happen to send none of a kind. */
export const SEEDS_OF_ALL_REQUESTS = 200;

/** The minimum of successful requests of one kind: as a share of those sent, and as a mean per seed. */
interface Minimum {
  readonly share: number;
  readonly perSeed: number;
}

/**
 * About half of what 200 seeds achieved, so that a broken kind of request fails the run. A few seeds send most of the requests, so a range
 * that begins with `--first` may fall short without any bug. In that case, compare the same seeds on an earlier commit.
 */
const MINIMA: Readonly<Record<RequestKind, Minimum>> = {
  write: { share: 0.4, perSeed: 40 },
  "compare-and-set": { share: 0.4, perSeed: 16 },
  "write of a session": { share: 0.4, perSeed: 50 },
  session: { share: 0.3, perSeed: 0.9 },
  "none read": { share: 0.5, perSeed: 3 },
  "weak read": { share: 0.4, perSeed: 3 },
  "linearizable read": { share: 0.4, perSeed: 60 },
  "strong read": { share: 0.4, perSeed: 13 },
  "object read": { share: 0.4, perSeed: 12 },
  "object write": { share: 0.25, perSeed: 12 },
  "page of object changes": { share: 0.5, perSeed: 30 },
  "kv range": { share: 0.3, perSeed: 2 },
  "kv write": { share: 0.25, perSeed: 5 },
  "page of kv changes": { share: 0.5, perSeed: 12 },
  publish: { share: 0.3, perSeed: 3 },
  "page of the stream": { share: 0.5, perSeed: 8 },
  "change of members": { share: 0.2, perSeed: 1.5 },
};

export interface WholeRun {
  readonly seeds: number;
  readonly requests: Counts;
  readonly missedMarks: readonly string[];
}

/** Lists what a run without violations has failed to cover, although it was long enough. */
export function shortcomingsOf({ seeds, requests, missedMarks }: WholeRun): string[] {
  const marks = seeds < SEEDS_OF_ALL_MARKS ? [] : missedMarks.map((mark) => `never reached: ${mark}`);
  return [...marks, ...(seeds < SEEDS_OF_ALL_REQUESTS ? [] : unanswered(seeds, requests))];
}

function unanswered(seeds: number, requests: Counts): string[] {
  return Object.entries(MINIMA).flatMap(([kind, { share, perSeed }]) => {
    const { asked, answered } = requests[kind as RequestKind];
    const wanted = Math.ceil(Math.max(share * asked, perSeed * seeds));
    return answered >= wanted
      ? []
      : [`${kind}: ${answered} of ${asked} answered, at least ${wanted} must be`];
  });
}
