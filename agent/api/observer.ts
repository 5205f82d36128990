import { gunzipSync } from "node:zlib";
import type { AgentScore, AgentStatus } from "../membership/view/agent-status.ts";
import { localApisOf } from "../membership/view/api-along.ts";
import type { Journal, JournalEvent } from "../membership/view/journal.ts";
import type { NodeInSight } from "../membership/view/nodes-in-sight.ts";
import type { Services } from "../membership/view/service.ts";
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

/** What it is told by the other parts, each time that somebody looks. */
export interface ObserverSources {
  readonly status: () => AgentStatus;
  readonly score: () => AgentScore;
  /** All nodes of the cluster. */
  readonly nodes: () => Promise<readonly NodeInSight[]>;
  readonly journal: Pick<Journal, "events" | "leaderChanges">;
  readonly bus: () => AgentFigures["bus"];
  readonly disk: () => Promise<AgentFigures["disk"]>;
  readonly services: Pick<Services, "status" | "metrics">;
  /** The dashboard, packed by gzip. */
  readonly page: () => Promise<Uint8Array>;
  readonly clock: Clock;
}

const METRICS_HEADERS = {
  ...JSON_HEADERS,
  "content-type": "text/plain; version=0.0.4; charset=utf-8",
} as const;

/** For those who look after the cluster. Counts all the time, and adds up when asked. */
export class Observer {
  readonly #sources: ObserverSources;
  readonly #times = new SqlTimes();
  readonly #history: WriteHistory;

  constructor(sources: ObserverSources) {
    this.#sources = sources;
    this.#history = new WriteHistory(sources.clock, () => {
      const { count, sumMs } = this.#times.writes;
      return { commitIndex: sources.status().raft.commitIndex, count, sumMs };
    });
  }

  /** The service with a watch beside it. */
  timed(sql: SqlService): SqlService {
    return timedSql(sql, this.#times, this.#sources.clock);
  }

  /** Adds `/metrics`, `/overview` and the dashboard to an API. Returns what is to be told of each of its requests. */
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

/** What no route is for. */
const OTHER = "other";
/** A path with more parts than any route is for none. */
const PARTS_MAX = 8;

/** Requests that were answered, by route and status: as many series as there are routes and statuses, whatever clients ask for. */
class RequestCounts {
  readonly #routes: ReadonlySet<string>;
  readonly #counts = new Map<string, Map<number, number>>();

  /** `routes`: paths up to their first variable part. */
  constructor(routes: ReadonlySet<string>) {
    this.#routes = routes;
  }

  /** Counts the request once its answer was sent, or its client has gone. */
  track({ url = "" }: Incoming, outgoing: Outgoing): void {
    outgoing.on("close", () => {
      // 499, as nginx has it: the client did not wait for an answer.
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
  // The page itself says what it may load; that nobody may frame it can only be said here.
  "content-security-policy": "frame-ancestors 'none'",
  "referrer-policy": "no-referrer",
  vary: "accept-encoding",
} as const;

/** `GET /`: a page that gzip has packed. */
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
  readonly nodes: readonly NodeInSight[];
  /** The newest last. */
  readonly events: readonly JournalEvent[];
  /** Of the last ten minutes. */
  readonly history: readonly HistorySample[];
}
