import { SimNetwork } from "./sim-network.ts";
import type { SimRandom } from "./sim-random.ts";
import { type Site, SiteBox } from "./site-box.ts";
import { World } from "./world.ts";

interface CalmSiteOptions extends Pick<Site, "openingMs" | "onDiscard"> {
  readonly random: SimRandom;
  readonly counts: readonly number[];
  readonly syncMsMax: number;
  readonly log: ((line: string) => void) | null;
}

/** Returns a site whose network and disks have no faults of their own. Its size is one of `counts`. Its boxes are not started yet. */
export function createCalmSite({ random, counts, syncMsMax, log, ...hooks }: CalmSiteOptions): Site {
  const world = new World();
  const network = new SimNetwork(
    world,
    { random: random.fork(), copyRandom: random.fork() },
    {
      lossRate: 0,
      duplicateRate: 0,
      lateRate: 0,
      slowCopyRate: 0,
      delayMs: random.magnitude(0.2, 20),
      tailRate: 0,
      tailMs: 0,
      partitionEveryMs: 0,
      flapEveryMs: 0,
      falseHintEveryMs: 0,
      hintRate: 0,
    },
  );
  const count = random.pick(counts);
  const boxes: SiteBox[] = [];
  const site: Site = {
    world,
    network,
    boxes,
    random: random.fork(),
    disk: {
      syncMs: random.magnitude(0.5, syncMsMax),
      slowRate: 0,
      slowMs: 0,
      failedSyncRate: 0,
      failedWriteRate: 0,
      diesInCallRate: 0,
    },
    nodeIds: Array.from({ length: count }, () => Buffer.from(random.bytes(16)).toString("hex")),
    isFaultPhase: () => false,
    log: (box, text) => log?.(`${world.nowMs.toFixed(0).padStart(8)} box ${box} ${text}`),
    ...hooks,
  };
  for (const number of site.nodeIds.keys()) boxes.push(new SiteBox(number, 1, site));
  return site;
}

/** True if every box is a reachable member, and the site has as many voters as it should. */
export function isWhole({ boxes }: Site): boolean {
  return boxes.every(({ process }) => {
    const members = process?.status.members ?? [];
    const voters = members.filter(({ role }) => role === "voter").length;
    const isComplete = members.length === boxes.length && members.every(({ reachable }) => reachable);
    return isComplete && voters === (boxes.length === 2 ? 1 : 3);
  });
}
