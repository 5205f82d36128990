import { readFile } from "node:fs/promises";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import { UsageError } from "../../cli/command.ts";
import { isLoopbackHost, listenAddress } from "../../core/config/setting-kind.ts";
import { isSameSecret, parseAuthorization } from "../../core/security/access-tokens.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { errorTraits } from "../../platform/errors.ts";
import { formatUrl, listenOn } from "../../platform/listen.ts";
import { MetricsText } from "../../platform/text/metrics-text.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { AppDocument } from "../../protocol/apps/app-document.ts";
import { storable } from "../database/database.ts";
import type { OfficeStore } from "../database/office-store.ts";
import { readFleetView, readSiteView } from "../database/reports/read-views.ts";
import { readRosterAt } from "../database/reports/roster.ts";
import type { FleetView } from "../database/reports/views.ts";
import { ANSWERS } from "../database/rows/doubles.ts";
import { knownFleet } from "../fleet/fleet-file.ts";
import { readPublished } from "../fleet/published.ts";
import { readPassword } from "../fleet/secret-files.ts";
import type { Collector } from "./collector.ts";

export const DEFAULT_ADDRESS = "127.0.0.1:4100";
/** `trivet fleet verify` sends this header. A browser cannot send it from another site's page. */
export const COMMAND_HEADER = "trivet-command";

const TOKEN_LENGTH_MIN = 16;
const CONNECTIONS_MAX = 200;
const REQUEST_TIMEOUT_MS = 10_000;
const NO_BROKER = "The collector has no connection to the broker, so the sites' reports may be out of date.";
const HEADERS = {
  "cache-control": "no-store",
  "x-content-type-options": "nosniff",
  "x-frame-options": "DENY",
};

interface Served {
  /** Null if the collector writes lines. It then serves only metrics. */
  readonly store: OfficeStore | null;
  /** Returns null while there is no connection to the broker. */
  readonly collector: () => Collector | null;
  /** Returns the apps' documents, by name. */
  readonly apps: () => ReadonlyMap<string, AppDocument>;
}

/** Serves head office's page, its JSON and the metrics at `address`. Resolves with the URL. Rejects with a `UsageError` or a `ListenError`. */
export async function serveWeb(
  address: string,
  tokenFile: string | undefined,
  served: Served,
): Promise<string> {
  const listen = listenAddress.parse(address);
  if (listen === undefined) throw new UsageError(`--http: ${listenAddress.allowed}`);
  const token = readToken(tokenFile);
  if (token === null && !isLoopbackHost(listen.host))
    throw new UsageError(
      `--http ${address} is not on loopback, so it needs --token-file FILE. To make a token, run: trivet key create > secrets/page.token`,
    );
  // One request at a time uses the database, so that no number of readers can hold up the sites' batches.
  const turns = new Semaphore(1);
  const server = createServer({ requestTimeout: REQUEST_TIMEOUT_MS }, (request, response) => {
    response.setHeaders(new Headers(HEADERS));
    if (isAllowed(request, token))
      route(request, response, served, turns).catch((error: unknown) => fail(response, error));
    else
      response
        .writeHead(401, token === null ? {} : { "www-authenticate": 'Basic realm="Head office"' })
        .end(
          token === null
            ? "Use a loopback address, or start the collector with --token-file.\n"
            : "Give the token as the password.\n",
        );
  });
  server.maxConnections = CONNECTIONS_MAX;
  return formatUrl("http", listen.host, await listenOn(server.unref(), listen, "--http"));
}

/** Returns null without a file. Throws a `UsageError` if the token is too short. */
export function readToken(path: string | undefined): string | null {
  const token = path === undefined ? null : readPassword(path);
  if (token === null || token.length >= TOKEN_LENGTH_MIN) return token;
  throw new UsageError(`The token in ${path} must have at least ${TOKEN_LENGTH_MIN} characters`);
}

function isAllowed({ headers }: IncomingMessage, token: string | null): boolean {
  if (token !== null) return isSameSecret(parseAuthorization(headers.authorization) ?? "", token);
  // Any web page can point a name of its own at 127.0.0.1 (DNS rebinding).
  return isLoopbackHost((headers.host ?? "").replace(/:\d+$/, "").replace(/^\[(.*)\]$/, "$1"));
}

async function route(
  { method, url = "/", headers }: IncomingMessage,
  response: ServerResponse,
  { store, collector, apps }: Served,
  turns: Semaphore,
): Promise<void> {
  const { pathname, searchParams } = new URL(url, "http://localhost");
  const name = `${method} ${pathname}`;
  const site = searchParams.get("site") ?? "";
  const sendJson = async (read: () => Promise<unknown>): Promise<void> => {
    const body = await turns.run(async () => (response.destroyed ? {} : read()));
    response.setHeader("content-type", "application/json").end(JSON.stringify(body));
  };
  if (name === "GET /metrics") {
    const text = new MetricsText();
    collector()?.metrics(text);
    response
      .writeHead(`${text}` === "" ? 503 : 200, { "content-type": "text/plain; version=0.0.4" })
      .end(`${text}`);
  } else if (store === null)
    throw new TrivetError("not-found", "This collector has no database. It serves only /metrics.");
  else if (name === "GET /") {
    const page = await readFile(new URL("./office.html.gz", import.meta.url));
    response
      .writeHead(200, { "content-type": "text/html; charset=utf-8", "content-encoding": "gzip" })
      .end(page);
  } else if (name === "GET /api/fleet")
    await sendJson(() => viewFleet(store, collector(), apps(), searchParams.get("search") ?? ""));
  else if (name === "GET /api/site")
    await sendJson(async () => {
      const view = await store.read((transaction, now) => readSiteView(transaction, site, now));
      if (view === null) throw new TrivetError("not-found", `Head office knows no site ${site}.`);
      return view;
    });
  else if (name === "GET /api/roster")
    await sendJson(() => {
      const time = new Date(Number(searchParams.get("ms"))).toJSON();
      if (time === null)
        throw new TrivetError("bad-parameter", "ms must be a time in milliseconds since 1970.");
      return store.read((transaction) => readRosterAt(transaction, storable(site), time));
    });
  else if (name === "POST /api/verify" && COMMAND_HEADER in headers)
    await sendJson(async () => {
      if (!Object.hasOwn(knownFleet().sites, site))
        throw new TrivetError("not-found", `The fleet has no site ${site}.`);
      const answer = ANSWERS.find((each) => each === searchParams.get("doubles"));
      await store.requestCheck(site, searchParams.get("table") ?? "", answer);
      collector()?.call(site);
      return {};
    });
  else throw new TrivetError("not-found", "There is no such page.");
}

async function viewFleet(
  store: OfficeStore,
  collector: Collector | null,
  apps: ReadonlyMap<string, AppDocument>,
  search: string,
): Promise<FleetView> {
  const fleet = knownFleet();
  const document = readPublished(fleet, "")?.content ?? null;
  const view = await store.read((transaction, now) =>
    readFleetView(transaction, { now, search, document, apps }),
  );
  return { fleet: fleet.fleet, fault: collector === null ? NO_BROKER : collector.fault, ...view };
}

function fail(response: ServerResponse, error: unknown): void {
  const status = isTrivetError(error) ? errorTraits(error.code).http : 500;
  response.writeHead(status, { "content-type": "text/plain; charset=utf-8" }).end(`${messageOf(error)}\n`);
}
