import { once } from "node:events";
import { existsSync } from "node:fs";
import { createServer, get, type Server } from "node:http";
import { unescape as decode } from "node:querystring";
import { text } from "node:stream/consumers";
import type { Settings } from "../../../core/config/settings.ts";
import { isSameSecret, parseAuthorization } from "../../../core/security/access-tokens.ts";
import { createProblem, type NodeProblem } from "../../../core/status/problems.ts";
import { responseTo } from "../../../platform/async/http-response.ts";
import { deriveMetricsLogin } from "../../../protocol/kubernetes/authority.ts";
import { PORTS } from "../box-layout.ts";
import { isMetricsTarget, type MetricsTarget, UNQUOTED } from "../box-spec.ts";
import type { LoopContext } from "./reconciler.ts";

/** Debian's package victoria-metrics has it. */
const VMAGENT = "/usr/bin/vmagent";
const CHECK_MS = 30_000;
const TIMEOUT_MS = 5_000;
/** vmagent sends once a minute. Its queue bridges an outage, so only a longer silence is worth a person's time. */
const SILENCE_MS = 600_000;
const RESPONSE_BYTES_MAX = 1024 * 1024;
const REQUESTS = /^vmagent_remotewrite_requests_total\{.*status_code="(\w+)".*\} (\d+)$/gm;

export interface MetricsSources {
  /** Resolves with the text of the agent's `/metrics`. */
  readonly readMetrics: () => Promise<string>;
  /** Returns null unless the site belongs to a fleet. */
  readonly enrolment: () => FleetAccess | null;
}

/** The parts of an `Enrolment` that matter here. */
interface FleetAccess extends Readonly<Record<"password" | "authorities" | "proxy", string | null>> {
  readonly site: string;
  readonly broker: string;
}

/** The agent's part in the setting `metrics-to`: it tells vmagent where to send, lets it scrape the agent, and checks that samples arrive. */
export class MetricsExport {
  /** True if vmagent has responded to the last check. */
  isRunning = false;
  readonly #options: LoopContext & MetricsSources & { readonly settings: Settings };
  readonly #server: Server;
  /** Loopback is not enough: any user of the box can reach it, and so can a web page in a browser there, by DNS rebinding. */
  #login = { username: "", password: "" };
  /** Why vmagent cannot be started, or null. */
  #obstacle: string | null = null;
  /** How many requests have had each status, and when one last succeeded. Null while no metrics are to be sent. */
  #progress: { counts: ReadonlyMap<string, string>; sentMs: number; refusal?: string | undefined } | null =
    null;

  constructor(options: LoopContext & MetricsSources & { readonly settings: Settings }) {
    this.#options = options;
    this.#server = createServer(({ headers }, response) => {
      if (!isSameSecret(parseAuthorization(headers.authorization) ?? "", this.#login.password))
        return void response.writeHead(401).end();
      options.readMetrics().then(
        (metrics) => response.writeHead(200, { "content-type": "text/plain; version=0.0.4" }).end(metrics),
        () => response.destroy(),
      );
    });
    this.#server.maxConnections = 4;
    options.scope.defer(() => this.#stop());
  }

  /** Call this in each round. Returns what belongs into the `BoxSpec`. A wrong setting must not make the root program refuse all of that. */
  reconcile(secret: string): MetricsTarget | null {
    const { settings, enrolment, reconciler, clock } = this.#options;
    const url = settings.metricsTo === "off" ? null : settings.metricsTo;
    const target = url === null ? null : toTarget(new URL(url), enrolment(), settings.cluster);
    this.#obstacle = target && findObstacle(target);
    if (target === null || this.#obstacle !== null) {
      this.#stop();
      return null;
    }
    this.#login = deriveMetricsLogin(secret);
    this.#progress ??= { counts: new Map(), sentMs: clock.nowMs() };
    if (!this.#server.listening)
      reconciler.ensure("serve metrics to vmagent", null, () =>
        once(this.#server.listen(PORTS.agentMetrics, "127.0.0.1"), "listening"),
      );
    reconciler.ensure("check vmagent", target, () => this.#check(), CHECK_MS);
    return target;
  }

  findProblems(node: string): readonly NodeProblem[] {
    const { sentMs = Infinity, refusal } = this.#progress ?? {};
    const silence = refusal ? `the receiver responds with HTTP ${refusal}` : "the receiver is unreachable";
    const isSilent = this.#options.clock.nowMs() > sentMs + SILENCE_MS;
    const reason = this.#obstacle ?? (isSilent && (this.isRunning ? silence : "vmagent is not running"));
    return reason
      ? [createProblem("metrics-are-not-sent", node, `${node} sends no metrics: ${reason}.`)]
      : [];
  }

  #stop(): void {
    this.#progress = null;
    this.isRunning = false;
    this.#server.close().closeAllConnections();
  }

  async #check(): Promise<void> {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    const auth = `${this.#login.username}:${this.#login.password}`;
    const sent = get({
      host: "127.0.0.1",
      port: PORTS.vmagent,
      path: "/metrics",
      auth,
      agent: false,
      signal,
    });
    const metrics = await responseTo(sent, RESPONSE_BYTES_MAX)
      .then(text)
      .catch(() => null);
    const before = this.#progress;
    if (before === null) return;
    this.isRunning = metrics !== null;
    const counts = new Map(
      Array.from(metrics?.matchAll(REQUESTS) ?? [], ([, status = "", count = ""]) => [status, count]),
    );
    const grown = [...counts].flatMap(([status, count]) =>
      count === "0" || count === before.counts.get(status) ? [] : status,
    );
    this.#progress = grown.includes("2XX")
      ? { counts, sentMs: this.#options.clock.nowMs() }
      : { counts, sentMs: before.sentMs, refusal: grown[0] ?? before.refusal };
  }
}

/** The site's own login and the fleet's CA are only for the broker's host, as with downloads. */
export function toTarget(url: URL, fleet: FleetAccess | null, cluster: string): MetricsTarget {
  const isOwn =
    fleet !== null && url.protocol === "https:" && url.hostname === new URL(fleet.broker).hostname;
  const given = url.username && { user: decode(url.username), password: decode(url.password) };
  const own = isOwn && fleet.password !== null ? { user: fleet.site, password: fleet.password } : null;
  return {
    url: quote(`${url.origin}${url.pathname}${url.search}`),
    site: fleet?.site ?? cluster,
    login: given || own,
    authorities: isOwn ? fleet.authorities : null,
    proxy: fleet?.proxy ? quote(new URL(fleet.proxy).href) : null,
  };
}

function quote(url: string): string {
  return url.replace(
    new RegExp(`[^${UNQUOTED}]`, "g"),
    (character) => `%${Buffer.from(character).toString("hex")}`,
  );
}

function findObstacle(target: MetricsTarget): string | null {
  if (!isMetricsTarget(target)) return "the user name in metrics-to has a character that vmagent cannot take";
  return existsSync(VMAGENT) ? null : "the package victoria-metrics is not installed";
}
