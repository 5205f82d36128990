import type { FeedLimits } from "../../../agent/core/datastore/client/change-feed.ts";
import type { HistoryLimits } from "../model/model-objects.ts";
import type { SimRandom } from "../model/sim-random.ts";

/** The clients of objects in one run. */
export interface ObjectMix {
  readonly clients: number;
  readonly watchers: number;
  readonly thinkMs: number;
  readonly timeoutMs: number;
  readonly names: number;
  /** The longest that a watcher stays with one node. */
  readonly stayMs: number;
  /** The longest that a watcher takes to process a page. */
  readonly pageDelayMs: number;
  /** The longest that a watcher is disconnected between two nodes. */
  readonly awayMs: number;
  /** The probability that a client uses a session, and retries its writes until they are answered. */
  readonly sessionRate: number;
  /** How many changes a member retains. */
  readonly history: HistoryLimits;
  /** The limits of the change feed, scaled down likewise, so that watchers fall behind the feed and need many pages. */
  readonly limits: FeedLimits;
}

export function drawObjectMix(random: SimRandom, absences: SimRandom): ObjectMix {
  const isUsed = random.isTrue(0.4);
  return {
    clients: isUsed ? 1 + random.below(3) : 0,
    watchers: isUsed ? 2 + random.below(3) : 0,
    thinkMs: random.magnitude(5, 500),
    timeoutMs: random.magnitude(200, 8_000),
    names: 1 + random.below(3),
    stayMs: random.magnitude(200, 30_000),
    sessionRate: random.pick([0, 0.5, 1]),
    pageDelayMs: random.isTrue(0.6) ? random.magnitude(1, 1_000) : 0,
    awayMs: absences.isTrue(0.7) ? absences.magnitude(100, 10_000) : 0,
    history: drawHistory(random),
    limits: {
      keptBytes: random.magnitude(2, 100) * random.magnitude(50, 500),
      page: { limit: Math.round(random.magnitude(4, 100)), bytesMax: random.magnitude(1_000, 50_000) },
    },
  };
}

/** Sometimes the history holds only a few changes. A crash may then leave a file that has dropped changes that it must deliver again. */
function drawHistory(random: SimRandom): HistoryLimits {
  const events = random.isTrue(0.4) ? 1 + random.below(3) : Math.round(random.magnitude(4, 2_000));
  return { events, bytes: random.magnitude(100, 50_000) };
}
