import type { KeyObject } from "node:crypto";
import { LOST_TOPIC } from "../../core/replica/stream-service.ts";
import type { Context } from "../../platform/async/context.ts";
import type { Task } from "../../platform/async/scope.ts";
import { errorTraits } from "../../platform/errors.ts";
import { publicKeyOf } from "../../platform/identity-key.ts";
import type { MetricsText } from "../../platform/metrics-text.ts";
import { RateLimiter } from "../../platform/rate-limiter.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import { decryptMessage, signReceipt } from "../../services/fleet/private-message.ts";
import { parseTrustedKey } from "../../services/fleet/signature.ts";
import type { FleetReport } from "../../services/fleet/site/fleet-report.ts";
import { fleetTopics } from "../../services/fleet/site/uplink.ts";
import { type FleetBroker, openReport } from "../fleet/fleet-broker.ts";
import { FLEET_FILE, keyIdsOf } from "../fleet/fleet-file.ts";
import { Resender } from "../fleet/resender.ts";
import { type SiteStatus, summarizeSite } from "../fleet/show-sites.ts";
import type { Sink, SiteMessages } from "./sink.ts";

/** The maximum total size of the packets queued for the database. Further packets are dropped, and their sites resend them. */
const QUEUED_BYTES_MAX = 64 * 1024 * 1024;
/** The maximum number of sites in one write. Decrypting their packets blocks the broker connection, so this keeps the stall short. */
const SITES_AT_ONCE = 500;
/** A write stops accepting batches above this size. A batch is at most 1 MiB, so the write stays within Trivet's 2 MiB request limit. */
const REQUEST_BYTES = 512 * 1024;
const CANNOT_WRITE = "Cannot write to the database. Will retry.";
const RETRY_MS = 1_000;
/** All rows of the `site` table are rewritten at this interval, so that the dashboard can detect a collector that has stopped. */
const REFRESH_MS = 600_000;

export interface CollectorOptions extends Pick<Context, "scope" | "clock" | "logger"> {
  readonly broker: FleetBroker;
  /** The sites that this collector serves. */
  readonly sites: readonly string[];
  readonly key: KeyObject;
  readonly sink: Sink;
}

interface Site {
  readonly name: string;
  isOnline: boolean;
  /** The newest message on the site's `status` topic. It is verified when the site's row is written. */
  signedReport: Buffer | null;
  report: FleetReport | null;
  /** Parsed on first use, because parsing thousands of keys would delay the start. */
  key?: KeyObject;
  rawKey?: Uint8Array;
}

interface Batch extends SiteMessages {
  readonly packet: Buffer;
}

/**
 * Receives the sites' data and reports over one broker connection, and stores them. The collector can safely be killed at any time: it
 * sends a receipt only after a batch is committed, and a site resends the batch until it gets that receipt.
 */
export class Collector {
  readonly #options: CollectorOptions;
  readonly #sites: ReadonlyMap<string, Site>;
  /** The packets waiting to be stored, in order of arrival. A site sends one batch at a time, so only its newest packet is kept. */
  readonly #queue = new Map<Site, Buffer>();
  #queuedBytes = 0;
  /** The sites whose rows are out of date. */
  readonly #changed = new Set<Site>();
  readonly #statuses = new Map<Site, SiteStatus>();
  readonly #storing: Task;
  readonly #resender: Resender;
  readonly #warnings: RateLimiter;
  readonly #counts = { messages: 0, rejected: 0 };

  constructor(options: CollectorOptions) {
    const { sites, scope, clock } = options;
    this.#options = options;
    this.#sites = new Map(
      sites.map((name) => [name, { name, isOnline: false, signedReport: null, report: null }]),
    );
    this.#resender = new Resender(options.broker);
    this.#warnings = new RateLimiter(clock, { burst: 1, intervalMs: 60_000 });
    this.#storing = scope.every(REFRESH_MS, () => this.#storeMessages());
  }

  /** Resolves once the collector has subscribed. Rejects with `broker-unreachable`. */
  async start(): Promise<void> {
    const { broker, sites, scope } = this.#options;
    const topics = sites.flatMap((site) => {
      const { data, status, online } = fleetTopics({ ...broker.fleet, site });
      return [data, status, online];
    });
    await broker.follow(topics, (topic, payload) => this.#onMessage(topic, payload));
    // Start writing the `site` rows only after subscribing, because every site seems offline until the retained messages arrive.
    const refresh = (): void => this.#sites.forEach((site) => void this.#changed.add(site));
    const onPublished = (name: string): void => {
      const site = this.#sites.get(name);
      if (site === undefined) refresh();
      else this.#changed.add(site);
    };
    await this.#resender.follow({ ...this.#options, onPublished });
    scope.every(REFRESH_MS, refresh, "now");
    scope.every(RETRY_MS, () => this.#storeSites(), "now");
  }

  metrics(text: MetricsText): void {
    const sites = [...this.#statuses.values()];
    const each = (name: string, help: string, field: keyof FleetReport): void => {
      const figure = (value: unknown): number | null => (typeof value === "number" ? value : null);
      text.gauge(
        `trivet_site_${name}`,
        help,
        sites.map(({ site, report }) => [{ site }, figure(report?.[field])]),
      );
    };
    text.gauge(
      "trivet_site_info",
      "Always 1. The labels are as in trivet fleet status.",
      sites.map(({ site, health, state }) => [{ site, health, state }, 1]),
    );
    each("failures_tolerated", "How many more voters may fail.", "tolerates");
    each("backup_timestamp_seconds", "Unix time of the newest scheduled backup.", "backupAt");
    each(
      "unsent_timestamp_seconds",
      "Unix time of the oldest unconfirmed message, if that is ten minutes old.",
      "unsentSince",
    );
    each("lost_messages", "Messages that never reached head office.", "lost");
    text.counter(
      "trivet_collector_messages_total",
      "Messages that were confirmed, including repeated ones.",
      this.#counts.messages,
    );
    text.counter(
      "trivet_collector_rejected_total",
      "Packets that were forged, or meant for another key.",
      this.#counts.rejected,
    );
  }

  #onMessage(topic: string, payload: Buffer): void {
    const [name = "", kind] = topic.split("/").slice(-2);
    const site = this.#sites.get(name);
    if (site === undefined) return;
    if (kind === "data") this.#enqueue(site, payload);
    else if (kind === "online") site.isOnline = payload.toString() === "online";
    // Copy the payload, because it is a view that would keep a whole chunk from the socket in memory.
    else site.signedReport = Buffer.from(payload);
    if (kind !== "data") this.#changed.add(site);
  }

  #enqueue(site: Site, packet: Buffer): void {
    const bytes = this.#queuedBytes + packet.length - (this.#queue.get(site)?.length ?? 0);
    if (bytes > QUEUED_BYTES_MAX) return;
    this.#queuedBytes = bytes;
    this.#queue.set(site, Buffer.from(packet));
    this.#storing.wake();
  }

  /** Stores the oldest batches, as many as fit into one request. Resolves with the delay until the next run. */
  async #storeMessages(): Promise<number> {
    const batches: Batch[] = [];
    let bytes = 0;
    for (const [site, packet] of this.#queue) {
      if (bytes > REQUEST_BYTES || batches.length >= SITES_AT_ONCE) break;
      this.#queue.delete(site);
      this.#queuedBytes -= packet.length;
      const messages = this.#decrypt(site, packet);
      if (messages === null) continue;
      batches.push({ site: site.name, packet, messages });
      bytes += Buffer.byteLength(JSON.stringify(messages));
    }
    if (batches.length > 0) await this.#store(batches);
    return this.#queue.size > 0 ? 0 : REFRESH_MS;
  }

  /** Stores the batches and sends each site a receipt. A batch that fails is dropped, and its site resends it. */
  async #store(batches: readonly Batch[]): Promise<void> {
    const { broker, key, sink, logger } = this.#options;
    try {
      await sink.writeMessages(batches);
    } catch (reason) {
      // One bad batch can make the database refuse the whole write. Retry each batch separately, so that the other sites are not blocked.
      const isRefused = isTrivetError(reason) && errorTraits(reason.code).outcome === "refused";
      if (isRefused && batches.length > 1) for (const batch of batches) await this.#store([batch]);
      else this.#warn(messageOf(reason), CANNOT_WRITE, { site: batches[0]?.site, reason });
      return;
    }
    for (const { site, packet, messages } of batches) {
      broker.post(fleetTopics({ ...broker.fleet, site }).receipt, signReceipt(packet, key));
      this.#counts.messages += messages.length;
      const loss = messages.find(({ topic }) => topic === LOST_TOPIC);
      if (loss) logger.log("warn", "A site has lost messages.", { site, ids: loss.text?.slice(0, 100) });
    }
  }

  #decrypt(site: Site, packet: Buffer): SiteMessages["messages"] | null {
    const { broker, key } = this.#options;
    site.rawKey ??= publicKeyOf(this.#keyOf(site));
    const channel = { kind: "data", fleet: broker.fleet.fleet, site: site.name } as const;
    const messages = decryptMessage(channel, packet, { from: [site.rawKey], to: key });
    if (messages !== null) return messages;
    this.#counts.rejected += 1;
    this.#warn(
      site.name,
      `Rejected a packet. It is forged, or \`send.to\` or the site's key in ${FLEET_FILE} is wrong.`,
      { site: site.name },
    );
    return null;
  }

  async #storeSites(): Promise<number> {
    const { broker, sink } = this.#options;
    if (this.#changed.size === 0) return RETRY_MS;
    const keyIds = keyIdsOf(broker.fleet);
    const taken = new Map<Site, SiteStatus>();
    let bytes = 0;
    for (const site of this.#changed) {
      if (taken.size >= SITES_AT_ONCE || bytes > REQUEST_BYTES) break;
      this.#changed.delete(site);
      // If the new report fails verification, keep the last valid report.
      if (site.signedReport !== null)
        site.report = openReport(site.signedReport, this.#keyOf(site)) ?? site.report;
      site.signedReport = null;
      const { name, isOnline, report } = site;
      const status = summarizeSite(
        name,
        { isOnline, hasAnswered: isOnline, report },
        broker.published.versionsFor(name),
        keyIds,
      );
      this.#resender.onReport(name, status);
      taken.set(site, status);
      this.#statuses.set(site, status);
      bytes += JSON.stringify(status).length;
    }
    try {
      await sink.writeSites([...taken.values()]);
      return this.#changed.size > 0 ? 0 : RETRY_MS;
    } catch (reason) {
      for (const site of taken.keys()) this.#changed.add(site);
      this.#warn(messageOf(reason), CANNOT_WRITE, { reason });
      return RETRY_MS;
    }
  }

  #keyOf(site: Site): KeyObject {
    site.key ??= parseTrustedKey(this.#options.broker.fleet.sites[site.name]?.key ?? "", FLEET_FILE);
    return site.key;
  }

  /** Logs at most one warning a minute about each subject. */
  #warn(subject: string, message: string, fields: Readonly<Record<string, unknown>>): void {
    if (this.#warnings.allows(subject)) this.#options.logger.log("warn", message, fields);
  }
}
