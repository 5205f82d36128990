import { createServer } from "node:http";
import { isDeepStrictEqual } from "node:util";
import { resolveApis } from "../../cli/api-flags.ts";
import { type ParsedArguments, UsageError } from "../../cli/command.ts";
import { listenAddress } from "../../core/config/setting-kind.ts";
import { AGAIN, retry } from "../../platform/async/retry.ts";
import { Scope } from "../../platform/async/scope.ts";
import { systemClock as clock } from "../../platform/clock.ts";
import { listenOn } from "../../platform/listen.ts";
import { createLineLogger } from "../../platform/logger.ts";
import { MetricsText } from "../../platform/metrics-text.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { sitePercentile } from "../../services/fleet/document/desired-state.ts";
import { formatKeyLine } from "../../services/fleet/signature.ts";
import { type Fleet, readFleet } from "../fleet/fleet-file.ts";
import { COLLECTOR_KEY } from "../fleet/secrets.ts";
import { withBrokerAs } from "../fleet/with-broker.ts";
import { Collector } from "./collector.ts";
import { linesSink, SqlSink } from "./sink.ts";

const RECONNECT_MS = 2_000;
/** How often to check whether sites have been enrolled or rekeyed. */
const RELOAD_MS = 5_000;

/** Runs `trivet fleet collect` until it is killed. It reconnects if the broker fails, or if `fleet.json` changes. */
export async function collect(args: ParsedArguments): Promise<void> {
  const [key, isOwn] = [COLLECTOR_KEY.read(args), parsePart(args.text("part") ?? "1/1")];
  const sink = args.text("into") === "-" ? linesSink() : new SqlSink(resolveApis(args, "into"));
  const write = (line: string): void => void process.stderr.write(`${line}\n`);
  const logger = createLineLogger({ level: () => "info", journal: false, wallMs: clock.wallMs, write });
  let collector: Collector | null = null;
  await serveMetrics(args.text("metrics"), (text) => collector?.metrics(text));

  const session = (): Promise<void> =>
    withBrokerAs("collector", args, async (broker, { fleet }) => {
      const sites = broker.sites.filter((site) => isOwn(sitePercentile(fleet, site)));
      const scope = new Scope(clock, (reason) =>
        logger.log("error", "The collector has failed.", { reason }),
      );
      try {
        collector = new Collector({ broker, sites, key, sink, scope, clock, logger });
        const changed = whenChanged(scope, broker.fleet);
        await collector.start();
        logger.log("info", "Collecting.", { sites: sites.length, to: formatKeyLine(key) });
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

async function serveMetrics(address: string | undefined, fill: (text: MetricsText) => void): Promise<void> {
  if (address === undefined) return;
  const listen = listenAddress.parse(address);
  if (listen === undefined) throw new UsageError(`--metrics: ${listenAddress.allowed}`);
  const server = createServer((_, response) => {
    const text = new MetricsText();
    fill(text);
    response.statusCode = `${text}` === "" ? 503 : 200;
    response.setHeader("content-type", "text/plain; version=0.0.4").end(`${text}`);
  });
  await listenOn(server.unref(), listen, "--metrics");
}
