import { isDeepStrictEqual } from "node:util";
import { type FlagSpec, type ParsedArguments, UsageError } from "../../cli/command.ts";
import { AGAIN, retry } from "../../platform/async/retry.ts";
import { Scope } from "../../platform/async/scope.ts";
import { systemClock as clock } from "../../platform/clock.ts";
import { createLineLogger } from "../../platform/logger.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { sitePercentile } from "../../protocol/documents/desired-state.ts";
import { formatKeyLine } from "../../protocol/keys/signature.ts";
import type { Database } from "../database/database.ts";
import { MESSAGE_DAYS, OfficeStore } from "../database/office-store.ts";
import { DEFAULT_FILE, openSqliteFile } from "../database/sqlite-file.ts";
import { parseConnection } from "../fleet/connection-flags.ts";
import { type Fleet, knownFleet, readFleet } from "../fleet/fleet-file.ts";
import { COLLECTOR_KEY } from "../fleet/secret-files.ts";
import { withBrokerAs } from "../fleet/with-broker.ts";
import { AppDocuments } from "./app-documents.ts";
import { Collector } from "./collector.ts";
import { databaseSink, linesSink } from "./sink.ts";
import { SiteShare } from "./site-share.ts";
import { DEFAULT_ADDRESS, serveWeb } from "./web-server.ts";

const RECONNECT_MS = 2_000;
/** How often to check whether sites have been enrolled or rekeyed. */
const RELOAD_MS = 5_000;
const MIB = 1024 * 1024;
const QUOTA_MIB = 500;

export const QUOTA_FLAG: FlagSpec = {
  name: "site-quota",
  placeholder: "MIB",
  doc: `how many MiB one site may add to the database in a day (default ${QUOTA_MIB})`,
};

export const MESSAGE_DAYS_FLAG: FlagSpec = {
  name: "message-days",
  placeholder: "DAYS",
  doc: `how many days to keep the sites' messages, at least ${MESSAGE_DAYS.min}; the tables' rows stay (default ${MESSAGE_DAYS.usual})`,
};

/** Returns the database that `--into` or the environment names, if any. */
export function readInto(args: ParsedArguments): string | undefined {
  return args.text("into") ?? (process.env["TRIVET_FLEET_INTO"] || undefined);
}

/** Runs `trivet fleet collect` until it is killed. It reconnects if the broker fails, or if `fleet.json` changes. */
export async function collect(args: ParsedArguments): Promise<void> {
  const key = COLLECTOR_KEY.read(args.text(COLLECTOR_KEY.name));
  const isOwn = parsePart(args.text("part") ?? "1/1");
  const { fleet: name } = knownFleet();
  const bytesPerDay = MIB * readAmount(args, QUOTA_FLAG, { usual: QUOTA_MIB, min: 1 });
  const messageDays = readAmount(args, MESSAGE_DAYS_FLAG, MESSAGE_DAYS);
  const into = readInto(args) ?? DEFAULT_FILE;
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
  const address = args.text("http") ?? (store === null ? "off" : DEFAULT_ADDRESS);
  const page =
    address === "off"
      ? null
      : await serveWeb(address, args, {
          store,
          collector: () => collector,
          apps: () => apps?.all ?? new Map(),
        });

  const session = (): Promise<void> =>
    withBrokerAs("collector", parseConnection(args), async (broker, { fleet }) => {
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

/** Parses `--part N/COUNT`. Returns a predicate that takes a site's `sitePercentile` and is true if the site belongs to part N. */
function parsePart(text: string): (percentile: number) => boolean {
  const [nth = 0, count = 0] = /^\d+\/\d+$/.test(text) ? text.split("/").map(Number) : [];
  if (nth < 1 || nth > count)
    throw new UsageError(`--part: found ${JSON.stringify(text)}, but it must be like 2/4`);
  return (percentile) => Math.floor((percentile * count) / 100) === nth - 1;
}

function readAmount(args: ParsedArguments, { name }: FlagSpec, { usual, min }: typeof MESSAGE_DAYS): number {
  const text = args.text(name) ?? `${usual}`;
  if (/^[1-9]\d{0,8}$/.test(text) && Number(text) >= min) return Number(text);
  throw new UsageError(
    `--${name}: found ${JSON.stringify(text)}, but it must be a whole number of at least ${min}`,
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
