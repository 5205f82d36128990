import { createHash, randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdtemp, readFile, statfs } from "node:fs/promises";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { type Test, t } from "tap";
import type { RequestHandler } from "../../../agent/core/bus/requests/request-server.ts";
import { nextTurn, systemClock } from "../../../agent/platform/clock.ts";
import { ArtifactCache } from "../../../agent/services/update/artifact-cache.ts";
import { createDownloadLimits } from "../../../agent/services/update/download-limits.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { scopeFor, testContext } from "../../harness/test-scope.ts";

const MIB = 1024 * 1024;
const ALONE = { isAlone: true };

/** A web server, and boxes whose caches can reach it and each other. */
async function openSite(t: Test) {
  const clock = new ManualClock();
  const scope = scopeFor(t, clock);
  const directory = t.testdir();
  const served = new Map<string, Buffer>();
  const requests: string[] = [];
  const server = createServer(({ url = "" }, response) => {
    requests.push(url);
    response.end(served.get(url));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.teardown(() => server.close().closeAllConnections());
  const handlers = new Map<string, RequestHandler>();
  const caches = new Map<string, ArtifactCache>();
  return {
    clock,
    directory,
    requests,
    web: { access: null, signal: scope.signal },

    publish(bytes: number) {
      const body = randomBytes(bytes);
      const sha256 = createHash("sha256").update(body).digest("hex");
      served.set(`/${sha256}`, body);
      const from = `http://127.0.0.1:${(server.address() as AddressInfo).port}/${sha256}`;
      return { from, sha256, bytes, body };
    },

    /** Caches with the same `downloadLimits` are on the same box. */
    async openCache(nodeId: string, downloadLimits = createDownloadLimits(clock)) {
      const cache = new ArtifactCache({
        ...testContext(scope),
        method: "blob",
        nodeId,
        directory: await mkdtemp(join(directory, "cache-")),
        settings: { updateBytesPerS: MIB },
        downloadLimits,
        bus: {
          handle(_, handler) {
            handlers.set(nodeId, handler);
            return () => undefined;
          },
          request: async (to, _, body) =>
            (handlers.get(to) as RequestHandler)(nodeId, body, {
              signal: scope.signal,
              deadlineMs: Infinity,
            }),
        },
        peers: () => new Map([...caches].filter(([id]) => id !== nodeId)),
      });
      caches.set(nodeId, cache);
      return cache;
    },

    /** Skips every pause until `work` has ended. Only pauses move the clock. */
    async finish<T>(work: Promise<T>): Promise<T> {
      const ended = Promise.allSettled([work]);
      while (!(await Promise.race([ended, nextTurn(systemClock)]))) clock.advance(clock.nextTimerMs ?? 0);
      return work;
    },
  };
}

t.test("all downloads of a box share its update-rate", async (t) => {
  const { clock, web, publish, openCache, finish } = await openSite(t);
  const limits = createDownloadLimits(clock);
  const caches = [await openCache("a", limits), await openCache("a", limits)];
  const fetches = caches.flatMap((cache) => [1, 2, 3, 4].map(() => cache.fetch(publish(MIB), web, ALONE)));
  const all = Promise.all(fetches);
  // Each download must have begun, or the clock would pass for one after the other.
  while (clock.timers < fetches.length) await nextTurn(systemClock);
  await finish(all);
  t.equal(Math.round(clock.nowMs()), 8_000);
});

t.test("the downloads of a box reserve its disk together", async (t) => {
  const { clock, directory, requests, web, publish, openCache } = await openSite(t);
  const limits = createDownloadLimits(clock);
  const apps = await openCache("a", limits);
  const updates = await openCache("a", limits);
  const { bavail, bsize } = await statfs(directory);
  const mostOfTheDisk = () => ({ ...publish(32), bytes: Math.round(0.6 * bavail * bsize) });
  const layer = mostOfTheDisk();

  await t.rejects(apps.reserve([layer, mostOfTheDisk()]), { code: "no-space" }, "all layers count");
  {
    using _first = await apps.reserve([layer]);
    using _again = await apps.reserve([layer]);
    await t.rejects(updates.fetch(mostOfTheDisk(), web, ALONE), { code: "no-space" }, "so do other caches");
  }
  using _later = await updates.reserve([mostOfTheDisk()]);
  t.strictSame(requests, []);
});

t.test("a box copies several layers from another box at once", async (t) => {
  const { requests, web, publish, openCache, finish } = await openSite(t);
  const layers = [3 * MIB, 2 * MIB, 100].map(publish);
  const first = await openCache("a");
  await finish(Promise.all(layers.map((layer) => first.fetch(layer, web, ALONE))));
  const second = await openCache("b");
  const paths = await Promise.all(layers.map((layer) => second.fetch(layer, web)));
  for (const [nth, { body }] of layers.entries()) t.ok(body.equals(await readFile(paths[nth] ?? "")));
  t.equal(requests.length, layers.length, "the site has downloaded each layer once");
});
