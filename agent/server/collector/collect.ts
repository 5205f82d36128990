import { isDeepStrictEqual } from "node:util";
import { UsageError } from "../../cli/command.ts";
import { AGAIN, retry } from "../../platform/async/retry.ts";
import { Scope } from "../../platform/async/scope.ts";
import { systemClock as clock } from "../../platform/clock.ts";
import { createLineLogger } from "../../platform/logger.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { sitePercentile } from "../../protocol/documents/desired-state.ts";
import { formatKeyLine } from "../../protocol/keys/signature.ts";
import type { Database } from "../database/database.ts";
import { OfficeStore } from "../database/office-store.ts";
import { openSqliteFile } from "../database/sqlite-file.ts";
import { type Fleet, knownFleet, readFleet } from "../fleet/fleet-file.ts";
import { COLLECTOR_KEY } from "../fleet/secret-files.ts";
import { type Connection, withBrokerAs } from "../fleet/with-broker.ts";
import { AppDocuments } from "./app-documents.ts";
import { Collector } from "./collector.ts";
import { databaseSink, linesSink } from "./sink.ts";
import { SiteShare } from "./site-share.ts";
import { DEFAULT_ADDRESS, serveWeb } from "./web-server.ts";

const RECONNECT_MS = 2_000;
/** How often to check whether sites have been enrolled or rekeyed. */
const RELOAD_MS = 5_000;
const MIB = 1024 * 1024;

export interface CollectRequest {
  readonly connection: Connection;
  /** The collector's key, unless that is the one in `secrets/`. */
  readonly keyFile: string | undefined;
  /** The sites are split into `count` parts, and this collector serves the `nth`, counted from 1. */
  readonly part: { readonly nth: number; readonly count: number };
  /** How much one site may add to the database in a day. */
  readonly quotaMib: number;
  readonly messageDays: number;
  /** A PostgreSQL URL, an SQLite file, or `-` for JSON lines. */
  readonly into: string;
  /** Where to serve the page, or `off`. */
  readonly address: string | undefined;
  readonly tokenFile: string | undefined;
}

/** Runs `trivet fleet collect` until it is killed. It reconnects if the broker fails, or if `fleet.json` changes. */
export async function collect(request: CollectRequest): Promise<void> {
  const { connection, part, messageDays, into } = request;
  const key = COLLECTOR_KEY.read(request.keyFile);
  const isOwn = (percentile: number): boolean => Math.floor((percentile * part.count) / 100) === part.nth - 1;
  const { fleet: name } = knownFleet();
  const bytesPerDay = MIB * request.quotaMib;
  const database = into === "-" ? null : await openDatabase(into);
  const store = database && new OfficeStore(database, name, clock, messageDays);
  const sink = store === null ? linesSink() : databaseSink(store);
  const write = (line: string): void => void process.stderr.write(`${line}\n`);
  const logger = createLineLogger({ level: () => "info", journal: false, wallMs: clock.wallMs, write });
  let collector: Collector | null = null;
  let apps: AppDocuments | null = null;
  const shares = new Map<string, SiteShare>();
  if (store !== null && into.includes("://")) {
    const { maybeMoveFile } = await import("./move-file.ts");
    // The service has its file in the first of the directories that systemd names.
    await maybeMoveFile(store, name, process.env["STATE_DIRECTORY"]?.split(":")[0] ?? ".", logger);
  }
  // Stop at once if this is the wrong database. One that is only down is waited for.
  await sink.writeBatches([]).catch((error: unknown) => {
    if (!isTrivetError(error, "database-unavailable")) throw error;
  });
  const address = request.address ?? (store === null ? "off" : DEFAULT_ADDRESS);
  const page =
    address === "off"
      ? null
      : await serveWeb(address, request.tokenFile, {
          store,
          collector: () => collector,
          apps: () => apps?.all ?? new Map(),
        });

  const session = (): Promise<void> =>
    withBrokerAs("collector", connection, async (broker, { fleet }) => {
      const sites = broker.sites.filter((site) => isOwn(sitePercentile(fleet, site)));
      const scope = new Scope(clock, (reason) =>
        logger.log("error", "The collector has failed.", { reason }),
      );
      const shareOf = (site: string, siteKey: string): SiteShare => {
        const share =
          shares.get(site + siteKey) ?? new SiteShare(clock, { sites: sites.length, bytesPerDay });
        shares.set(site + siteKey, share);
        return share;
      };
      try {
        collector = new Collector({ broker, sites, key, sink, shareOf, scope, clock, logger });
        const changed = whenChanged(scope, broker.fleet);
        await collector.start();
        apps = page !== null && store !== null ? new AppDocuments(broker) : null;
        apps?.follow((reason) => logger.log("warn", "The page cannot show the apps' rollouts.", { reason }));
        logger.log("info", "Collecting.", {
          sites: sites.length,
          to: formatKeyLine(key),
          ...(database && { into: database.name }),
          ...(page && { page }),
        });
        await Promise.race([broker.closed, changed]);
      } finally {
        // Serve no metrics while disconnected, since they would be stale.
        collector = null;
        await scope.close();
      }
    });
  await retry({ clock }, RECONNECT_MS, async () => {
    await session().catch((reason: unknown) => {
      if (!isTrivetError(reason, "broker-unreachable")) throw reason;
      logger.log("warn", "No connection to the broker. Retrying.", { reason });
    });
    return AGAIN;
  });
}

/** Resolves when `fleet.json` differs from `known`. */
function whenChanged(scope: Scope, known: Fleet): Promise<void> {
  return new Promise((resolve) =>
    scope.every(RELOAD_MS, () => (isDeepStrictEqual(readFleet(), known) ? undefined : resolve())),
  );
}

async function openDatabase(into: string): Promise<Database> {
  if (!into.includes("://")) return openSqliteFile(into);
  if (!/^postgres(?:ql)?:/.test(into) || !URL.canParse(into))
    throw new UsageError(
      "--into must be postgres://USER@HOST/DATABASE, the path of an SQLite file, or -. In a password, write %23 for # and %2F for /",
    );
  const { openPostgres } = await import("../database/postgres.ts");
  return openPostgres(new URL(into));
}
