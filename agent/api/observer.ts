import { gunzipSync } from "node:zlib";
import { type AgentScore, type AgentStatus, localApisOf } from "../membership/view/agent-status.ts";
import type { Journal, JournalEvent } from "../membership/view/journal.ts";
import type { NodeSummary } from "../membership/view/node-summaries.ts";
import type { Services } from "../membership/view/service.ts";
import type { Scope } from "../platform/async/scope.ts";
import type { Budget } from "../platform/budget.ts";
import type { Clock } from "../platform/clock.ts";
import { readProcessUsage } from "../platform/files/system-files.ts";
import type { Sample } from "../platform/metrics-text.ts";
import type { SqlService } from "../replica/sql-service.ts";
import type { ApiRequest, Incoming, Outgoing } from "./http/api-request.ts";
import { type Answer, JSON_HEADERS } from "./http/error-response.ts";
import type { Router } from "./http/router.ts";
import type { UnsentAnswers } from "./http/unsent-answers.ts";
import { type AgentFigures, metricsOf, SqlTimes, timedSql } from "./routes/agent-metrics.ts";
import { type HistorySample, WriteHistory } from "./write-history.ts";

/** The observer's data sources, which it reads on each request. */
export interface ObserverSources {
  readonly status: () => AgentStatus;
  readonly score: () => AgentScore;
  /** All nodes of the cluster. */
  readonly nodes: () => Promise<readonly NodeSummary[]>;
  readonly journal: Pick<Journal, "events" | "leaderChanges">;
  readonly bus: () => AgentFigures["bus"];
  readonly disk: () => Promise<AgentFigures["disk"]>;
  readonly services: Pick<Services, "status" | "metrics">;
  /** Returns the gzipped dashboard page. */
  readonly page: () => Promise<Uint8Array>;
  readonly scope: Scope;
  readonly clock: Clock;
}

const METRICS_HEADERS = {
  ...JSON_HEADERS,
  "content-type": "text/plain; version=0.0.4; charset=utf-8",
} as const;

/** Serves the monitoring routes. Counters are updated continuously and aggregated on request. */
export class Observer {
  readonly #sources: ObserverSources;
  readonly #times = new SqlTimes();
  readonly #history: WriteHistory;

  constructor(sources: ObserverSources) {
    this.#sources = sources;
    this.#history = new WriteHistory(sources.scope, () => {
      const { count, sumMs } = this.#times.writes;
      return { commitIndex: sources.status().raft.commitIndex, count, sumMs };
    });
  }

  /** Wraps the SQL service so that its latency is recorded. */
  timed(sql: SqlService): SqlService {
    return timedSql(sql, this.#times, this.#sources.clock);
  }

  /** Adds `/metrics`, `/overview` and the dashboard to the router. Returns a function to call for each request, which counts it. */
  observe(
    router: Router,
    held: { readonly budget: Budget; readonly unsent: UnsentAnswers },
  ): (incoming: Incoming, outgoing: Outgoing) => void {
    const counts = new RequestCounts(router.paths);
    router.route("/metrics", { GET: "monitor" }, async () => {
      const { requests: requestsRunning, bytes: bodyBytes } = held.budget;
      const { bytes: unsentBytes } = held.unsent;
      const body = await this.#metrics({ requests: counts.samples, requestsRunning, bodyBytes, unsentBytes });
      return { status: 200, headers: METRICS_HEADERS, body };
    });
    router.route("/overview", { GET: "monitor" }, async () => {
      return { status: 200, headers: JSON_HEADERS, body: JSON.stringify(await this.#overview()) };
    });
    router.route("/", { GET: "monitor" }, async (request) =>
      dashboardPage(request, await this.#sources.page()),
    );
    return (incoming, outgoing) => counts.track(incoming, outgoing);
  }

  async #overview(): Promise<Overview> {
    const { status, score, journal, services } = this.#sources;
    const nodes = await this.#sources.nodes();
    const history = this.#history.samples;
    const now = status();
    return {
      status: now,
      localApis: localApisOf(now),
      score: score(),
      nodes,
      events: journal.events,
      history,
      ...services.status(),
    };
  }

  async #metrics(
    api: Pick<AgentFigures, "requests" | "requestsRunning" | "bodyBytes" | "unsentBytes">,
  ): Promise<string> {
    const { status, score, journal, bus, disk, services, clock } = this.#sources;
    const [usage, found] = await Promise.all([readProcessUsage(), disk()]);
    return metricsOf({
      ...api,
      status: status(),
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
/** No route has this many path segments. */
const PARTS_MAX = 8;

/** Counts finished requests by route and status. The number of series is bounded, whatever paths clients request. */
class RequestCounts {
  readonly #routes: ReadonlySet<string>;
  readonly #counts = new Map<string, Map<number, number>>();

  /** `routes` holds the route paths, each cut off before its first variable segment. */
  constructor(routes: ReadonlySet<string>) {
    this.#routes = routes;
  }

  /** Counts the request once its response has been sent or its client has disconnected. */
  track({ url = "" }: Incoming, outgoing: Outgoing): void {
    outgoing.on("close", () => {
      // As in nginx, 499 means that the client disconnected before the response.
      this.#add(this.#routeOf(url), outgoing.headersSent ? outgoing.statusCode : 499);
    });
  }

  get samples(): readonly Sample[] {
    return [...this.#counts].flatMap(([route, counts]) =>
      [...counts].map(([status, count]): Sample => [{ route, status: String(status) }, count]),
    );
  }

  #add(route: string, status: number): void {
    const counts = this.#counts.get(route) ?? new Map<number, number>();
    this.#counts.set(route, counts.set(status, (counts.get(status) ?? 0) + 1));
  }

  #routeOf(url: string): string {
    const mark = url.indexOf("?");
    let known = mark < 0 ? url : url.slice(0, mark);
    for (let parts = 0; parts < PARTS_MAX && known !== ""; parts++) {
      if (this.#routes.has(known)) return known;
      known = known.slice(0, known.lastIndexOf("/"));
    }
    return OTHER;
  }
}

const HEADERS = {
  ...JSON_HEADERS,
  "content-type": "text/html; charset=utf-8",
  // The rest of the policy is in the page itself, but `frame-ancestors` works only in a header.
  "content-security-policy": "frame-ancestors 'none'",
  "referrer-policy": "no-referrer",
  vary: "accept-encoding",
} as const;

/** Serves `GET /`. The page is stored gzipped, and is decompressed for clients that do not accept gzip. */
function dashboardPage({ incoming }: ApiRequest, packed: Uint8Array): Answer {
  const takesPacked = /\bgzip\b/.test(String(incoming.headers["accept-encoding"] ?? ""));
  if (!takesPacked) return { status: 200, headers: HEADERS, body: gunzipSync(packed) };
  return { status: 200, headers: { ...HEADERS, "content-encoding": "gzip" }, body: packed };
}

/** The response of `/overview`, to which each service adds its status. It has all that the dashboard shows, and no secrets. */
export interface Overview {
  readonly status: AgentStatus;
  /** See `localApisOf`. */
  readonly localApis: readonly string[];
  readonly score: AgentScore;
  readonly nodes: readonly NodeSummary[];
  /** Oldest first. */
  readonly events: readonly JournalEvent[];
  /** Covers the last ten minutes. */
  readonly history: readonly HistorySample[];
}
