import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { Observer } from "../../core/api/observer.ts";
import { Journal } from "../../core/status/journal.ts";
import { findLags, handleLagRequests, nodeSummaries } from "../../core/status/node-summaries.ts";
import type { Context } from "../../platform/async/context.ts";
import { sizeOnDisk } from "../../platform/files/directory.ts";
import type { Node } from "./node.ts";

/** The entries of the data directory that grow. */
const FILES = ["app.db", "app.db-wal", "state.db", "state.db-wal", "raft"] as const;

/** Collects the data for `/metrics` and the dashboard. */
export function observeNode({ scope, clock }: Context, node: Node): Observer {
  const { status } = node;
  const { services } = node.agent;
  const { bus } = node.network;
  const { scoreCard, diskWatch } = node.box;
  const { membership, memberNames } = node.cluster;
  const journal = new Journal(clock);
  services.add("journal", journal);
  handleLagRequests(bus, status);
  return new Observer({
    status,
    fullStatus: () => membership.fullStatus(),
    score: () => membership.score(),
    nodes: async () => {
      const lags = await findLags(bus, status());
      const recorded = memberNames().size > 0 ? new Set(memberNames().keys()) : null;
      return nodeSummaries(status(), bus.peers(), scoreCard.note, lags, recorded);
    },
    journal,
    bus: () => ({ ...bus.counters() }),
    disk: async () => {
      const freeBytes = await diskWatch.poll();
      // `poll` times out with null if the disk hangs. `sizesIn` has no timeout, so skip it in that case.
      return { freeBytes, files: freeBytes === null ? {} : await sizesIn(node.own.data.path) };
    },
    services,
    // Read the page for each request instead of keeping it in memory, since most agents never serve it.
    page: () => readFile(new URL("./dashboard.html.gz", import.meta.url)),
    scope,
    clock,
  });
}

async function sizesIn(dataPath: string): Promise<Readonly<Record<string, number>>> {
  const sizes = FILES.map(async (file) => [file, await sizeOnDisk(join(dataPath, file)).catch(() => 0)]);
  return Object.fromEntries(await Promise.all(sizes));
}
