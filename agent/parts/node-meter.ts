import { realpath } from "node:fs/promises";
import { join } from "node:path";
import type { Bus } from "../bus/bus.ts";
import { RemoteError } from "../bus/requests/request-client.ts";
import type { Neighbours } from "../placement/measure/measures.ts";
import { Meter } from "../placement/measure/meter.ts";
import { ScoreCard } from "../placement/score-note.ts";
import { diskSpaceAt } from "../platform/files/disk-space.ts";
import { NodeDirectory } from "../platform/files/node-directory.ts";
import { systemFilesAt } from "../platform/files/system-files.ts";
import { isTrivetError } from "../platform/trivet-error.ts";
import { DiskWatch } from "../replica/disk-state.ts";
import type { AgentContext } from "./agent-context.ts";
import type { OwnData } from "./node-data.ts";
import type { Network } from "./node-network.ts";

/** The meter's folder in the data directory. */
const DIRECTORY = "measure";

export interface MeasuredBox {
  readonly diskWatch: DiskWatch;
  readonly scoreCard: ScoreCard;
}

/** Starts to watch the free space, and to measure this box for its score. */
export async function measureBox(
  agent: AgentContext,
  { data, syncTimes }: OwnData,
  { bus }: Network,
): Promise<MeasuredBox> {
  const { settings, scope, clock } = agent;
  const watermarkBytes = settings.diskWatermarkBytes;
  const diskWatch = new DiskWatch({
    ...agent,
    scope: scope.child(),
    space: diskSpaceAt(data.path),
    watermarkBytes,
  });
  await diskWatch.start();
  // A service's directory may be a link, but the kernel lists mounts by their real paths.
  const dataPath = await realpath(data.path);
  const meter = new Meter({
    ...agent,
    scope: scope.child(),
    dataPath,
    syncTimes,
    files: systemFilesAt(""),
    directory: () => NodeDirectory.open(join(dataPath, DIRECTORY)),
    freeBytes: () => diskWatch.freeBytes,
    neighbours: neighboursOn(bus),
  });
  meter.start();
  return { diskWatch, scoreCard: new ScoreCard({ measures: () => meter.measures, policy: settings, clock }) };
}

const METHOD = "echo";
/** A slower round trip gets the worst score anyway. */
const TIMEOUT_MS = 2_000;
const NOTHING = new Uint8Array();

/** Lets the meter time round trips to the other nodes, and answers their echo requests. */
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
