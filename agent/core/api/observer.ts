import type { IncomingMessage, ServerResponse } from "node:http";
import { gunzipSync } from "node:zlib";
import type { Context } from "../../platform/async/context.ts";
import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { readProcessUsage } from "../../platform/files/system-files.ts";
import { DurationHistogram, type Sample } from "../../platform/text/metrics-text.ts";
import type { SqlService } from "../datastore/sql-service.ts";
import { type AgentScore, type AgentStatus, localApiUrls } from "../status/agent-status.ts";
import type { Journal, JournalEvent } from "../status/journal.ts";
import type { NodeSummary } from "../status/node-summaries.ts";
import type { Services } from "../status/service.ts";
import type { ApiRequest } from "./http/api-request.ts";
import { type ApiResponse, JSON_HEADERS, jsonText } from "./http/api-response.ts";
import type { Router } from "./http/router.ts";
import type { AgentFigures, SqlTimes } from "./routes/agent-metrics.ts";
import type { RouteContext } from "./routes/route-context.ts";

/** The observer's data sources, which it reads on each request. */
interface ObserverSources extends Pick<Context, "scope" | "clock"> {
  readonly status: () => AgentStatus;
  /** See `Membership.fullStatus`. */
  readonly fullStatus: () => AgentStatus;
  readonly score: () => AgentScore;
  /** All nodes of the cluster. */
  readonly nodes: () => Promise<readonly NodeSummary[]>;
  readonly journal: Pick<Journal, "events" | "leaderChanges">;
  readonly bus: () => AgentFigures["bus"];
  readonly disk: () => Promise<AgentFigures["disk"]>;
  readonly services: Pick<Services, "status" | "metrics">;
  /** Returns the gzipped dashboard page. */
  readonly page: () => Promise<Uint8Array>;
}

const METRICS_HEADERS = {
  ...JSON_HEADERS,
  "content-type": "text/plain; version=0.0.4; charset=utf-8",
} as const;

/** Serves the monitoring routes. Counters are updated continuously and aggregated on request. */
export class Observer {
  readonly #sources: ObserverSources;
  readonly #times = {
    writes: { latency: new DurationHistogram(), failures: 0 },
    reads: { latency: new DurationHistogram(), failures: 0 },
  };
  /** The counts of finished requests, by route and status. Unknown paths share one label, so clients cannot grow the map without bound. */
  readonly #requests = new Map<string, Map<number, number>>();
  readonly #history: WriteHistory;

  constructor(sources: ObserverSources) {
    this.#sources = sources;
    this.#history = new WriteHistory(sources.scope, () => {
      const { count, sumMs } = this.#times.writes.latency;
      return { commitIndex: sources.status().raft.commitIndex, count, sumMs };
    });
  }

  /** Wraps the SQL service so that its latency is recorded. */
  timed(sql: SqlService): SqlService {
    const { writes, reads } = this.#times;
    return {
      execute: (statements, options) => this.#time(writes, () => sql.execute(statements, options)),
      query: (query, options) => this.#time(reads, () => sql.query(query, options)),
      transact: (request, options) =>
        request.kind === "commit"
          ? this.#time(writes, () => sql.transact(request, options))
          : sql.transact(request, options),
      openSession: (options) => sql.openSession(options),
    };
  }

  async #time<T>(times: SqlTimes, run: () => Promise<T>): Promise<T> {
    const { clock } = this.#sources;
    const startMs = clock.nowMs();
    try {
      const results = await run();
      times.latency.add(clock.nowMs() - startMs);
      return results;
    } catch (error) {
      times.failures += 1;
      throw error;
    }
  }

  /** Adds `/metrics`, `/overview` and the dashboard to the router. Returns a function that counts a request; call it for every request. */
  observe(
    router: Router,
    held: Pick<RouteContext, "budget" | "unsent">,
  ): (incoming: IncomingMessage, outgoing: ServerResponse) => void {
    router.route("/metrics", { GET: "monitor" }, async () => {
      return { status: 200, headers: METRICS_HEADERS, body: await this.metrics(held) };
    });
    router.route("/overview", { GET: "monitor" }, async () =>
      jsonText(JSON.stringify(await this.#overview())),
    );
    router.route("/", { GET: "monitor" }, async (request) =>
      dashboardPage(request, await this.#sources.page()),
    );
    return ({ url = "" }, outgoing) => {
      outgoing.on("close", () => {
        // As in nginx, 499 means that the client disconnected before the response.
        const status = outgoing.headersSent ? outgoing.statusCode : 499;
        const route = routeLabel(url, router.paths);
        const counts = this.#requests.getOrInsertComputed(route, () => new Map());
        counts.set(status, (counts.get(status) ?? 0) + 1);
      });
    };
  }

  async #overview(): Promise<Overview> {
    const { fullStatus, score, journal, services } = this.#sources;
    const nodes = await this.#sources.nodes();
    const history = this.#history.samples;
    const now = fullStatus();
    return {
      status: now,
      localApis: localApiUrls(now),
      score: score(),
      nodes,
      events: journal.events,
      history,
      ...services.status(),
    };
  }

  /** Resolves with the text of `/metrics`. */
  async metrics({ budget, unsent }: Pick<RouteContext, "budget" | "unsent">): Promise<string> {
    const { fullStatus, score, journal, bus, disk, services, clock } = this.#sources;
    const { formatMetrics } = await import("./routes/agent-metrics.ts");
    const [usage, found] = await Promise.all([readProcessUsage(), disk()]);
    return formatMetrics({
      requests: [...this.#requests].flatMap(([route, counts]) =>
        [...counts].map(([status, count]): Sample => [{ route, status: String(status) }, count]),
      ),
      budget,
      unsent,
      status: fullStatus(),
      score: score(),
      leaderChanges: journal.leaderChanges,
      bus: bus(),
      sql: this.#times,
      disk: found,
      services,
      usage,
      wallMs: clock.wallMs(),
    });
  }
}

/** The label of requests that match no route. */
const OTHER = "other";
/** The maximum number of path prefixes that `routeLabel` tries. Every route has fewer segments than this. */
const PARTS_MAX = 8;

/** Returns the longest prefix of the URL's path that is in `routes`. */
function routeLabel(url: string, routes: ReadonlySet<string>): string {
  const mark = url.indexOf("?");
  let known = mark < 0 ? url : url.slice(0, mark);
  for (let parts = 0; parts < PARTS_MAX && known !== ""; parts++) {
    if (routes.has(known)) return known;
    known = known.slice(0, known.lastIndexOf("/"));
  }
  return OTHER;
}

const PAGE_HEADERS = {
  ...JSON_HEADERS,
  "content-type": "text/html; charset=utf-8",
  // The page itself declares the rest of its content security policy, but `frame-ancestors` works only in a header.
  "content-security-policy": "frame-ancestors 'none'",
  "referrer-policy": "no-referrer",
  vary: "accept-encoding",
} as const;

/** Serves `GET /`. The page is stored gzipped, and is decompressed for clients that do not accept gzip. */
function dashboardPage({ incoming }: ApiRequest, gzipped: Uint8Array): ApiResponse {
  const acceptsGzip = /\bgzip\b/.test(String(incoming.headers["accept-encoding"] ?? ""));
  if (!acceptsGzip) return { status: 200, headers: PAGE_HEADERS, body: gunzipSync(gzipped) };
  return { status: 200, headers: { ...PAGE_HEADERS, "content-encoding": "gzip" }, body: gzipped };
}

/** The response of `/overview`, to which each service adds its status. It has everything that the dashboard shows, and no secrets. */
export interface Overview {
  readonly status: AgentStatus;
  /** The API URLs of the members that run on this machine. */
  readonly localApis: readonly string[];
  readonly score: AgentScore;
  readonly nodes: readonly NodeSummary[];
  /** Oldest first. */
  readonly events: readonly JournalEvent[];
  /** Covers the last ten minutes. */
  readonly history: readonly HistorySample[];
}

const SAMPLE_MS = 5_000;
/** Enough samples for ten minutes of history. */
const SAMPLES_MAX = 120;

/** The write rate and latency during one sampling interval. A field is null if it could not be measured in that interval. */
export interface HistorySample {
  /** The wall-clock time of the sample. */
  readonly atMs: number;
  /** The rate of committed log entries in the whole cluster. */
  readonly writesPerSecond: number | null;
  /** The mean latency of the writes through this node. */
  readonly writeMs: number | null;
}

interface Figures {
  readonly commitIndex: number;
  /** The number and total duration of the writes completed since the agent started. */
  readonly count: number;
  readonly sumMs: number;
}

/** Samples the write rate and latency over the last ten minutes, so that a newly opened dashboard can show recent history. */
export class WriteHistory {
  readonly #clock: Clock;
  readonly #read: () => Figures;
  #samples: readonly HistorySample[] = [];
  #before: (Figures & { readonly nowMs: number }) | null = null;

  constructor(scope: Scope, read: () => Figures) {
    this.#clock = scope.clock;
    this.#read = read;
    scope.every(SAMPLE_MS, () => this.#sample(), "now");
  }

  /** Oldest first. */
  get samples(): readonly HistorySample[] {
    return this.#samples;
  }

  #sample(): void {
    const now = { ...this.#read(), nowMs: this.#clock.nowMs() };
    const before = this.#before;
    this.#before = now;
    if (before === null) return;
    const entries = now.commitIndex - before.commitIndex;
    const completed = now.count - before.count;
    const sample = {
      atMs: this.#clock.wallMs(),
      // The commit index goes down if the node has started over with an empty log.
      writesPerSecond: entries < 0 ? null : round((1_000 * entries) / (now.nowMs - before.nowMs)),
      writeMs: completed === 0 ? null : round((now.sumMs - before.sumMs) / completed),
    };
    this.#samples = [...this.#samples, sample].slice(-SAMPLES_MAX);
  }
}

function round(value: number): number {
  return Math.round(100 * value) / 100;
}
