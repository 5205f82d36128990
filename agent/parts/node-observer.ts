import { readdir, readFile, stat } from "node:fs/promises";
import { join } from "node:path";
import { Observer } from "../api/observer.ts";
import type { Bus } from "../bus/bus.ts";
import type { Membership } from "../membership/lifecycle/membership.ts";
import { Journal } from "../membership/view/journal.ts";
import { answerLags, findLags, nodeSummaries } from "../membership/view/node-summaries.ts";
import type { Services } from "../membership/view/service.ts";
import type { ScoreCard } from "../placement/score-note.ts";
import type { Scope } from "../platform/async/scope.ts";
import type { Clock } from "../platform/clock.ts";
import type { DiskWatch } from "../replica/disk-state.ts";

/** The entries of the data directory that grow. */
const FILES = ["app.db", "app.db-wal", "state.db", "state.db-wal", "raft"] as const;

interface NodeObserverOptions {
  readonly membership: Pick<Membership, "status" | "score" | "names">;
  readonly scoreCard: Pick<ScoreCard, "note">;
  readonly data: { readonly path: string };
  readonly bus: Bus;
  readonly diskWatch: DiskWatch;
  readonly services: Services;
  readonly scope: Scope;
  readonly clock: Clock;
}

/** Collects the data for `/metrics` and the dashboard. */
export function observeNode(options: NodeObserverOptions): Observer {
  const { membership, scoreCard, data, bus, diskWatch, services, scope, clock } = options;
  const journal = new Journal(clock);
  services.add("journal", { onStatus: (status) => journal.look(status) });
  answerLags(bus, () => membership.status());
  return new Observer({
    status: () => membership.status(),
    score: () => membership.score(),
    nodes: async () => {
      const lags = await findLags(bus, membership.status());
      const recorded = membership.names.size > 0 ? new Set(membership.names.keys()) : null;
      return nodeSummaries(membership.status(), bus.peers(), scoreCard.note, lags, recorded);
    },
    journal,
    bus: () => ({ ...bus.counters() }),
    disk: async () => {
      const freeBytes = await diskWatch.poll();
      // If the disk hangs, only `diskWatch` returns in time.
      return { freeBytes, files: freeBytes === null ? {} : await sizesIn(data.path) };
    },
    services,
    // The page is read for each request, since most agents never get one.
    page: () => readFile(new URL("./dashboard.html.gz", import.meta.url)),
    scope,
    clock,
  });
}

async function sizesIn(dataPath: string): Promise<Readonly<Record<string, number>>> {
  const sizes = await Promise.all(FILES.map((file) => sizeOf(join(dataPath, file))));
  return Object.fromEntries(FILES.map((file, nth) => [file, sizes[nth] ?? 0]));
}

/** The bytes in a file, or in the files directly inside a directory; 0 if the path does not exist. */
async function sizeOf(path: string): Promise<number> {
  const names = await readdir(path).catch(() => null);
  if (names === null) return fileSize(path);
  const sizes = await Promise.all(names.map((name) => fileSize(join(path, name))));
  return sizes.reduce((sum, size) => sum + size, 0);
}

/** A file may be deleted after its directory was read. */
async function fileSize(path: string): Promise<number> {
  const found = await stat(path).catch(() => null);
  return found?.isFile() ? found.size : 0;
}
