import { join } from "node:path";
import type { Bus } from "../bus/bus.ts";
import { RemoteError } from "../bus/requests/request-client.ts";
import type { Settings } from "../config/settings.ts";
import type { SyncTimes } from "../placement/measure/measure-syncs.ts";
import type { Neighbours } from "../placement/measure/measures.ts";
import { Meter } from "../placement/measure/meter.ts";
import { ScoreCard } from "../placement/score-note.ts";
import type { Clock } from "../platform/clock.ts";
import { NodeDirectory } from "../platform/files/node-directory.ts";
import { systemFilesAt } from "../platform/files/system-files.ts";
import type { Logger } from "../platform/logger.ts";
import type { Random } from "../platform/random.ts";
import { isTrivetError } from "../platform/trivet-error.ts";
import type { DiskWatch } from "../replica/snapshot/disk-watch.ts";

/** In the data directory. */
const DIRECTORY = "measure";

/** Begins to measure this box. */
export function startMeter(options: {
  readonly settings: Settings;
  /** Absolute. */
  readonly dataPath: string;
  readonly syncTimes: SyncTimes;
  readonly bus: Bus;
  readonly diskWatch: DiskWatch;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
  readonly onFailed: (error: unknown) => void;
}): { readonly meter: Meter; readonly scoreCard: ScoreCard } {
  const { settings, dataPath, bus, diskWatch, clock } = options;
  const meter = new Meter({
    ...options,
    files: systemFilesAt(""),
    directory: () => NodeDirectory.open(join(dataPath, DIRECTORY)),
    freeBytes: () => diskWatch.freeBytes,
    neighbours: neighboursOn(bus),
  });
  meter.start();
  const scoreCard = new ScoreCard({ measures: () => meter.measures, policy: settings, clock });
  return { meter, scoreCard };
}

const METHOD = "echo";
/** Slower is as bad as a round trip can be. */
const TIMEOUT_MS = 2_000;
const NOTHING = new Uint8Array();

/** The other nodes that the bus reaches; and this one answers them. */
function neighboursOn(bus: Pick<Bus, "peers" | "onPeer" | "request" | "handle">): Neighbours {
  bus.handle(METHOD, () => NOTHING);
  return {
    reachable: () => [...bus.peers().values()].filter(({ up }) => up),
    onChange: (listener) => bus.onPeer(listener),
    async echo(nodeId, signal) {
      try {
        await bus.request(nodeId, METHOD, NOTHING, { timeoutMs: TIMEOUT_MS, signal });
        return true;
      } catch (error) {
        // A node that is starting has no handler yet. Its error has made the round trip, too.
        if (error instanceof RemoteError) return true;
        if (!isTrivetError(error)) throw error;
        return false;
      }
    },
  };
}
