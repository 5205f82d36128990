import { readFile, writeFile } from "node:fs/promises";
import { setTimeout as delay } from "node:timers/promises";
import { systemClock as clock } from "../../agent/platform/clock.ts";
import { systemRandom as random } from "../../agent/platform/random.ts";
import { parseAppDocument, targetOf } from "../../agent/protocol/apps/app-document.ts";
import { signAppReport } from "../../agent/protocol/apps/app-report.ts";
import { parseCatalog } from "../../agent/protocol/apps/catalog.ts";
import { parseEnrolment } from "../../agent/protocol/documents/enrolment.ts";
import { inParts } from "../../agent/protocol/link/broker-stream.ts";
import { Uplink } from "../../agent/services/fleet/link/uplink.ts";
import { Office } from "../harness/fleet/desk.ts";
import { testScope } from "../harness/test-scope.ts";
import { until } from "../harness/until.ts";

const APPS = ["a", "b", "c", "d", "e"];
const OTHER_FILES = 200;
const WAIT_MS = 1_800_000;

/** Runs five `trivet app deploy` at once against the fleet's own server. Each site has a real uplink, and reports every release as ready. */
export async function rollOutApps(
  sites: readonly string[],
  say: (what: string, figure: string) => void,
): Promise<void> {
  // The proxy has two sockets for each site.
  const [, filesMax] = /^Max open files +\S+ +(\d+)/m.exec(await readFile("/proc/self/limits", "utf8")) ?? [];
  if (2 * sites.length + OTHER_FILES > Number(filesMax))
    throw new Error(
      `A process may open only ${filesMax} files. Raise that limit, or lower TRIVET_FLEET_SITES.`,
    );
  const cleanups: (() => unknown)[] = [];
  try {
    const t = { teardown: (each: () => unknown) => void cleanups.unshift(each) };
    const office = await Office.openAt(t, { address: "127.199.0.1", timeoutMs: WAIT_MS }, ...sites);
    await office.server.startRegistry();
    const uplinks: Uplink[] = [];
    t.teardown(() => Promise.all(uplinks.map((uplink) => uplink.close(false))));
    for (const some of inParts(sites, 100)) {
      for (const site of some) uplinks.push(simulateSite(await office.read(`secrets/${site}.site`)));
      while (uplinks.filter(({ isConnected, fault }) => !isConnected && fault === null).length > 100)
        await delay(100);
    }
    await until(
      "all are connected",
      WAIT_MS,
      async () => uplinks.every(({ isConnected }) => isConnected) || null,
    );
    for (const edition of ["first", "second"]) {
      const startMs = performance.now();
      await Promise.all(
        APPS.map(async (app) => {
          const map = { apiVersion: "v1", kind: "ConfigMap", metadata: { name: app }, data: { edition } };
          await writeFile(office.path(`${app}.json`), JSON.stringify(map));
          const { sites: found } = JSON.parse(
            await office.run(`app deploy ${app}.json --arch arm64 --soak 0s --json`),
          );
          const good = found.filter(({ stage }: { stage: string }) => stage === "good").length;
          if (good < sites.length) throw new Error(`only ${good} sites have ${app}`);
        }),
      );
      say(
        `five apps get their ${edition} release at once`,
        `${((performance.now() - startMs) / 1_000).toFixed(1)} s`,
      );
    }
    say(
      "the most memory of the proxy and of Mosquitto",
      `${(await office.server.peakMib()).join(" and ")} MiB`,
    );
  } finally {
    for (const cleanup of cleanups) await cleanup();
  }
}

function simulateSite(siteFile: string): Uplink {
  const enrolment = parseEnrolment(siteFile);
  const { fleet, site, identity, sealingKeys = [] } = enrolment;
  const reports = new Map<string, Buffer>();
  const report = (app: string, seen: number | null, release: number | null): void => {
    const state = release === null ? "absent" : "ready";
    const plain = {
      site,
      app,
      seen,
      architectures: ["arm64"],
      wanted: release,
      running: release,
      state,
    } as const;
    reports.set(app, signAppReport(plain, fleet, [identity, ...sealingKeys], []));
  };
  const ignore = (): void => undefined;
  const uplink: Uplink = new Uplink({
    enrolment,
    scope: testScope(clock),
    clock,
    random,
    logger: { log: ignore },
    onDocuments: ignore,
    onTooLarge: ignore,
    onReportRequested: ignore,
    onAppMessage: ({ kind, app, bytes }) => {
      if (kind === "document") {
        const document = parseAppDocument(bytes);
        report(app, document.version, targetOf(document, site).release?.number ?? null);
      } else
        for (const name of Object.keys(parseCatalog(bytes).apps))
          if (!reports.has(name)) report(name, null, null);
      uplink.followApps(reports);
    },
  });
  return uplink;
}
