import type { KeyObject } from "node:crypto";
import type { Context } from "../../platform/async/context.ts";
import type { MetricsText } from "../../platform/text/metrics-text.ts";
import { fleetTopics } from "../../protocol/link/topics.ts";
import { BatchRequests } from "./batch-requests.ts";
import { BatchWriter } from "./batch-writer.ts";
import { addCollectorMetrics } from "./collector-metrics.ts";
import { DatabaseHealth } from "./database-health.ts";
import { replaceStolenKeys } from "./replace-stolen-keys.ts";
import { ReportWriter } from "./report-writer.ts";
import { ServedSites, type ServedSitesOptions } from "./served-sites.ts";
import type { Sink } from "./sink.ts";
import { Warnings } from "./warnings.ts";
import type { WriterContext } from "./writer-context.ts";

export interface CollectorOptions extends Pick<Context, "scope" | "clock" | "logger">, ServedSitesOptions {
  readonly key: KeyObject;
  readonly sink: Sink;
}

/**
 * Receives the sites' data and reports over one broker connection, and stores them. The collector can safely be killed at any time: it
 * sends a receipt only after a batch is committed, and a site resends the batch until it gets that receipt.
 *
 * No site can hold up the others. A transaction lasts for one slice of time (see `Job`), and each site has only its `SiteShare`.
 */
export class Collector {
  readonly #options: CollectorOptions;
  readonly #context: WriterContext;
  readonly #requests: BatchRequests;
  readonly #reports: ReportWriter;
  readonly #batches: BatchWriter;

  constructor(options: CollectorOptions) {
    const { broker, sink, key, scope, clock, logger } = options;
    const warnings = new Warnings(options);
    const sites = new ServedSites(options, warnings);
    const requests = new BatchRequests(broker, sites);
    const health = new DatabaseHealth({ sites, requests, warnings, logger });
    this.#options = options;
    this.#context = { broker, sink, sites, health, scope, clock, logger };
    this.#requests = requests;
    this.#reports = new ReportWriter(this.#context);
    this.#batches = new BatchWriter({ ...this.#context, key, requests, warnings });
  }

  /** The reason why the database is unavailable, or null. */
  get fault(): string | null {
    return this.#context.health.fault;
  }

  /** Resolves once the collector has subscribed. Rejects with `broker-unreachable`. */
  async start(): Promise<void> {
    const { broker, sites, scope } = this.#options;
    const topics = sites.flatMap((site) => {
      const { data, status, online } = fleetTopics({ ...broker.fleet, site });
      return [data, status, online];
    });
    await broker.follow(topics, (topic, payload, { retain }) => this.#onMessage(topic, payload, retain));
    // Start writing the `site` rows only after subscribing, because every site seems offline until the retained messages arrive.
    await this.#reports.start(sites);
    replaceStolenKeys(this.#context);
    this.#requests.start(scope);
  }

  /** Asks a site to send a batch now. See `BatchRequests`. */
  call(site: string): void {
    this.#requests.ask(site);
  }

  metrics(text: MetricsText): void {
    addCollectorMetrics(text, {
      sites: this.#reports.statuses,
      isDatabaseUp: this.fault === null,
      counts: this.#batches.counts,
    });
  }

  #onMessage(topic: string, payload: Buffer, isRetained: boolean): void {
    const [name = "", kind] = topic.split("/").slice(-2);
    const site = this.#context.sites.byName.get(name);
    if (site === undefined) return;
    if (kind === "data") {
      // No real site retains a batch. It would come back each time the collector starts.
      if (!isRetained) this.#batches.enqueue(site, payload);
    } else if (kind === "online") this.#reports.onOnline(site, payload.toString() === "online");
    else this.#reports.onReport(site, payload);
  }
}
