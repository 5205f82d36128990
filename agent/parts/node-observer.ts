import { readdir, readFile, stat } from "node:fs/promises";
import { join } from "node:path";
import { Observer, type ObserverSources } from "../api/observer.ts";
import type { Bus } from "../bus/bus.ts";
import type { Membership } from "../membership/lifecycle/membership.ts";
import type { Journal } from "../membership/view/journal.ts";
import { answerLags, findLags, nodesInSight } from "../membership/view/nodes-in-sight.ts";
import type { ScoreCard } from "../placement/score-note.ts";
import type { Clock } from "../platform/clock.ts";
import type { DiskWatch } from "../replica/snapshot/disk-watch.ts";

/** In the data directory: what grows. */
const FILES = ["app.db", "app.db-wal", "state.db", "state.db-wal", "raft"] as const;

interface NodeObserverOptions {
  readonly membership: Pick<Membership, "status" | "score">;
  readonly scoreCard: Pick<ScoreCard, "note">;
  readonly journal: Journal;
  readonly dataPath: string;
  readonly bus: Bus;
  readonly diskWatch: DiskWatch;
  /** See `nodesInSight`. */
  readonly recorded: () => ReadonlySet<string> | null;
  readonly backups: NonNullable<ObserverSources["backups"]>;
  readonly fleet: NonNullable<ObserverSources["fleet"]>;
  readonly kubernetes: NonNullable<ObserverSources["kubernetes"]>;
  readonly failover: NonNullable<ObserverSources["failover"]>;
  readonly clock: Clock;
}

/** Brings together what there is to be seen of a node. */
export function observeNode(options: NodeObserverOptions): Observer {
  const { membership, scoreCard, journal, dataPath, bus, diskWatch, recorded, clock } = options;
  const { backups, fleet, kubernetes, failover } = options;
  answerLags(bus, () => membership.status());
  return new Observer({
    status: () => membership.status(),
    score: () => membership.score(),
    nodes: async () => {
      const lags = await findLags(bus, membership.status());
      return nodesInSight(membership.status(), bus.peers(), scoreCard.note, lags, recorded());
    },
    journal,
    bus: () => ({ ...bus.counters() }),
    disk: async () => {
      const freeBytes = await diskWatch.look();
      // A disk that hangs answers this in time, and nothing else.
      return { freeBytes, files: freeBytes === null ? {} : await sizesIn(dataPath) };
    },
    ...{ backups, fleet, kubernetes, failover },
    // Each time: most agents are never looked at.
    page: () => readFile(new URL("./dashboard.html.gz", import.meta.url)),
    clock,
  });
}

async function sizesIn(dataPath: string): Promise<Readonly<Record<string, number>>> {
  const sizes = await Promise.all(FILES.map((file) => sizeOf(join(dataPath, file))));
  return Object.fromEntries(FILES.map((file, nth) => [file, sizes[nth] ?? 0]));
}

/** What a file, or all files in a directory, have; bytes, 0 where there is none. Directories in it do not count. */
async function sizeOf(path: string): Promise<number> {
  const names = await readdir(path).catch(() => null);
  if (names === null) return fileSize(path);
  const sizes = await Promise.all(names.map((name) => fileSize(join(path, name))));
  return sizes.reduce((sum, size) => sum + size, 0);
}

/** A file may go while it is looked for. */
async function fileSize(path: string): Promise<number> {
  const found = await stat(path).catch(() => null);
  return found?.isFile() ? found.size : 0;
}
