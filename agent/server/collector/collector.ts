import type { KeyObject } from "node:crypto";
import { setImmediate as nextTurn } from "node:timers/promises";
import { createProblem } from "../../core/status/problems.ts";
import { LOST_TOPIC } from "../../core/store/data/stream.ts";
import type { Context } from "../../platform/async/context.ts";
import type { Task } from "../../platform/async/scope.ts";
import { publicKeyOf } from "../../platform/crypto/identity-key.ts";
import { RateLimiter } from "../../platform/limits/rate-limiter.ts";
import type { MetricsText, Sample } from "../../platform/text/metrics-text.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import { idOfKey, parseTrustedKey } from "../../protocol/keys/signature.ts";
import {
  type Batch,
  type Channel,
  openBatch,
  type Receipt,
  sealReceipt,
} from "../../protocol/link/private-message.ts";
import { fleetTopics } from "../../protocol/link/topics.ts";
import { type FleetReport, openReport } from "../../protocol/reports/report-format.ts";
import { healthOf } from "../../protocol/reports/reported-problems.ts";
import type { SiteKeys } from "../database/replace-key.ts";
import { REFRESH_MS } from "../database/reports/read-views.ts";
import type { FleetBroker } from "../fleet/fleet-broker.ts";
import { FLEET_FILE, keyIdsOf } from "../fleet/fleet-file.ts";
import { Resender } from "../fleet/resender.ts";
import { type SiteStatus, summarizeSite } from "../fleet/site-status.ts";
import type { Sink } from "./sink.ts";
import type { SiteShare } from "./site-share.ts";

/** The maximum total size of the packets queued for the database. Further packets are dropped, and their sites resend them. */
const QUEUED_BYTES_MAX = 64 * 1024 * 1024;
/** The limits of one transaction: its sites, and the size of their messages or reports. */
const SITES_AT_ONCE = 250;
const BYTES_AT_ONCE = 1024 * 1024;
const CANNOT_WRITE = "Cannot write to the database. The sites keep their messages, and will send them again.";
const RETRY_MS = 1_000;
/** How often an idle collector checks its database. */
const CHECK_MS = 5_000;
/** The collector calls this many sites for a batch at a time, once every `RETRY_MS`. */
const CALLS_AT_ONCE = 250;
/** A site that is set aside for longer gets no room in the queue. It resends its packet. */
const QUEUED_MS_MAX = 10_000;
/** What a site is charged for each message about its state, which makes the collector verify a report and write a row. */
const REPORT_MS = 5;

export interface CollectorOptions extends Pick<Context, "scope" | "clock" | "logger"> {
  readonly broker: FleetBroker;
  /** The sites that this collector serves. */
  readonly sites: readonly string[];
  readonly key: KeyObject;
  readonly sink: Sink;
  /** Returns the share of the site that has this public key. It outlasts the connection. */
  readonly shareOf: (site: string, key: string) => SiteShare;
}

interface Site {
  readonly name: string;
  readonly share: SiteShare;
  /** See `SiteShare.exceeded`. It stays set until the site has stored a batch within its share. */
  exceeded: string | null;
  /** True while a transaction has one of the site's batches. */
  isStoring: boolean;
  isOnline: boolean;
  /** The newest message on the site's `status` topic. It is verified when the site's row is written. */
  signedReport: Buffer | null;
  report: FleetReport | null;
  /** The reason why the database has refused the site's last batch, or null. */
  refusal: string | null;
  /** Parsed on first use, because parsing thousands of keys would delay the start. */
  key?: KeyObject;
  rawKey?: Uint8Array;
  keys?: SiteKeys;
}

interface Received {
  readonly site: Site;
  readonly packet: Buffer;
  readonly batch: Batch;
}

/**
 * Receives the sites' data and reports over one broker connection, and stores them. The collector can safely be killed at any time: it
 * sends a receipt only after a batch is committed, and a site resends the batch until it gets that receipt.
 *
 * No site can hold up the others. A transaction lasts for one slice of time (see `Job`), and each site has only its `SiteShare`.
 */
export class Collector {
  readonly #options: CollectorOptions;
  readonly #sites: ReadonlyMap<string, Site>;
  /** The packets waiting to be stored, in order of arrival. A site sends one batch at a time, so only its newest packet is kept. */
  readonly #queue = new Map<Site, Buffer>();
  #queuedBytes = 0;
  /** The sites whose rows are out of date. */
  readonly #changed = new Set<Site>();
  /** The sites whose rows are out of date, but which are set aside. */
  readonly #deferred = new Set<Site>();
  readonly #statuses = new Map<Site, SiteStatus>();
  /** The sites that are still to be called for a batch. */
  readonly #uncalled = new Set<string>();
  /** The transaction in progress. The next batches are decrypted meanwhile. */
  #writing: Promise<void> = Promise.resolve();
  #hasWrittenSites = false;
  /** The reason why the database is unavailable, or null. */
  fault: string | null = null;
  readonly #storing: Task;
  readonly #resender: Resender;
  readonly #warnings: RateLimiter;
  readonly #counts = { messages: 0, rejected: 0 };

  constructor(options: CollectorOptions) {
    const { broker, sites, scope, clock, shareOf } = options;
    this.#options = options;
    this.#sites = new Map(
      sites.map((name) => {
        const share = shareOf(name, broker.fleet.sites[name]?.key ?? "");
        const unknown = { isOnline: false, signedReport: null, report: null, refusal: null };
        return [name, { name, share, exceeded: null, isStoring: false, ...unknown }];
      }),
    );
    this.#resender = new Resender(options.broker);
    this.#warnings = new RateLimiter(clock, { burst: 1, intervalMs: 60_000 });
    this.#storing = scope.every(CHECK_MS, () => this.#storeMessages());
    scope.defer(() => this.#storing.idle().then(() => this.#writing));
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
    const onPublished = (name: string): void => {
      const site = this.#sites.get(name);
      if (site === undefined) this.#refresh();
      else this.#changed.add(site);
    };
    await this.#resender.follow({ ...this.#options, onPublished });
    scope.every(REFRESH_MS, () => this.#refresh(), "now");
    scope.every(RETRY_MS, () => this.#storeSites(), "now");
    const robbed = [...this.#sites.values()].filter((site) =>
      this.#replacedKeysOf(site).some(({ theft }) => theft),
    );
    scope.every(CHECK_MS, () => this.#replaceKeys(robbed), "now");
    this.#callAll();
    scope.every(RETRY_MS, () => this.#callSome(), "now");
  }

  /** Asks a site to send a batch now, even an empty one. The receipt then tells the site what head office needs. */
  call(site: string): void {
    const { broker } = this.#options;
    broker.post(fleetTopics({ ...broker.fleet, site }).receipt, Buffer.of());
  }

  metrics(text: MetricsText): void {
    const sites = [...this.#statuses.values()];
    const bySite = (field: keyof FleetReport): readonly Sample[] =>
      sites.map(({ site, report }) => {
        const value = report?.[field];
        return [{ site }, typeof value === "number" ? value : null];
      });
    // Labels: site, health, state
    text.gauge(
      "trivet_site_info",
      "Always 1. The labels are as in `trivet fleet status`.",
      sites.map(({ site, health, state }) => [{ site, health, state }, 1]),
    );
    // Labels: site, agent, document
    text.gauge(
      "trivet_site_version_info",
      "Always 1. The labels are the versions of the site's agent and of its fleet document.",
      sites.flatMap(({ site, report }) =>
        report ? [[{ site, agent: report.agent, document: `${report.seen.fleet}` }, 1] as const] : [],
      ),
    );
    // Labels: site
    text.gauge(
      "trivet_site_failures_tolerated",
      "Number of additional voter failures the site can tolerate.",
      bySite("tolerates"),
    );
    // Labels: site
    text.gauge(
      "trivet_site_backup_timestamp_seconds",
      "Unix time of the newest scheduled backup.",
      bySite("backupAt"),
    );
    // Labels: site
    text.gauge(
      "trivet_site_unsent_timestamp_seconds",
      "Unix time of the oldest unconfirmed message, once that is ten minutes old.",
      bySite("unsentSince"),
    );
    // Labels: site
    text.gauge("trivet_site_lost_messages", "Messages that never reached head office.", bySite("lost"));
    text.gauge(
      "trivet_collector_database_up",
      "1 if the collector can use its database, else 0.",
      Number(this.fault === null),
    );
    text.counter(
      "trivet_collector_messages_total",
      "Messages from sites that the collector has confirmed, including repeated ones.",
      this.#counts.messages,
    );
    text.counter(
      "trivet_collector_rejected_total",
      "Packets that were forged, or meant for another key.",
      this.#counts.rejected,
    );
  }

  #onMessage(topic: string, payload: Buffer, isRetained: boolean): void {
    const [name = "", kind] = topic.split("/").slice(-2);
    const site = this.#sites.get(name);
    if (site === undefined) return;
    if (kind === "data") {
      // No real site retains a batch. It would come back each time the collector starts.
      if (!isRetained) this.#enqueue(site, payload);
      return;
    }
    if (kind === "online") site.isOnline = payload.toString() === "online";
    // Copy the payload, because it is a view that would keep a whole chunk from the socket in memory.
    else site.signedReport = Buffer.from(payload);
    this.#onChanged(site);
  }

  #onChanged(site: Site): void {
    if (site.share.waitMs > 0) {
      this.#deferred.add(site);
      return;
    }
    this.#deferred.delete(site);
    this.#changed.add(site);
    this.#charge(site, REPORT_MS, site.signedReport?.length);
  }

  #enqueue(site: Site, packet: Buffer): void {
    const bytes = this.#queuedBytes + packet.length - (this.#queue.get(site)?.length ?? 0);
    if (bytes > QUEUED_BYTES_MAX || site.share.waitMs > QUEUED_MS_MAX) return;
    this.#queuedBytes = bytes;
    this.#queue.set(site, Buffer.from(packet));
    if (site.share.waitMs === 0) this.#storing.wake();
  }

  /** Works on one site's stolen keys for a slice, and takes the site off the list if that is enough. Resolves with the delay until the next. */
  async #replaceKeys(sites: Site[]): Promise<number> {
    const [site] = sites.splice(0, 1);
    if (site === undefined) return CHECK_MS;
    const { sink, clock } = this.#options;
    const startMs = clock.nowMs();
    try {
      if (!(await sink.replaceKey(site.name, this.#keysOf(site)))) sites.push(site);
      // The other sites get at least as much time.
      return clock.nowMs() - startMs;
    } catch (reason) {
      sites.push(site);
      this.#onFailed(reason, site);
      return CHECK_MS;
    }
  }

  #charge(site: Site, ms: number, bytes = 0): void {
    site.share.charge(ms, bytes);
    const { exceeded } = site.share;
    if (exceeded === null || exceeded === site.exceeded) return;
    site.exceeded = exceeded;
    this.#changed.add(site);
    const message = `A site has used more than its share of ${exceeded}, and is set aside for a while.`;
    this.#warn(`share ${site.name}`, message, { site: site.name });
  }

  #refresh(): void {
    for (const site of this.#sites.values()) this.#changed.add(site);
  }

  #callAll(): void {
    for (const site of this.#sites.keys()) this.#uncalled.add(site);
  }

  #callSome(): void {
    for (const site of [...this.#uncalled].slice(0, CALLS_AT_ONCE)) {
      this.#uncalled.delete(site);
      this.call(site);
    }
  }

  /** Stores the oldest batches, as many as fit into one transaction. Resolves with the delay until the next run. */
  async #storeMessages(): Promise<number> {
    const taken = new Map<Site, Received>();
    let bytes = 0;
    for (const [site, packet] of this.#queue) {
      if (bytes > BYTES_AT_ONCE || taken.size >= SITES_AT_ONCE || taken.has(site)) break;
      if (site.isStoring || site.share.waitMs > 0) continue;
      this.#queue.delete(site);
      this.#queuedBytes -= packet.length;
      const batch = this.#open(site, packet);
      if (batch !== null) taken.set(site, { site, packet, batch });
      for (const { topic, text, hex } of batch?.messages ?? [])
        bytes += topic.length + (text ?? hex ?? "").length;
      // Let the transaction in progress take its next step.
      await nextTurn();
    }
    await this.#writing;
    // The sites that have used the least time come first, because the slice may end before the last one's turn.
    const all = [...taken.values()].sort((one, other) => other.site.share.leftMs - one.site.share.leftMs);
    for (const { site } of all) site.isStoring = true;
    this.#writing = this.#store(all).then(() => {
      for (const { site } of all) site.isStoring = false;
    });
    return [...this.#queue.keys()].reduce((least, { share }) => Math.min(least, share.waitMs), CHECK_MS);
  }

  /**
   * Stores the batches and sends each site a receipt. A batch that fails is dropped, and its site resends it. `wastedMs` is the time that
   * failed attempts with these batches have taken. Never rejects.
   */
  async #store(all: readonly Received[], wastedMs = 0): Promise<void> {
    const { sink, clock, logger } = this.#options;
    const startMs = clock.nowMs();
    try {
      const { outcomes, hasGoneBack } = await sink.writeBatches(
        all.map(({ site, batch }) => ({ site: site.name, keys: this.#keysOf(site), batch })),
      );
      if (hasGoneBack) {
        logger.log("warn", "The database has lost messages, as after a restore. Asking all sites for them.");
        this.#refresh();
        this.#callAll();
      }
      if (all.length > 0) this.#onWritten();
      // The sites share the rest of the time by what they have written.
      const sharedMs = outcomes.reduce((rest, { ms }) => rest - ms, clock.nowMs() - startMs);
      const allBytes = outcomes.reduce((sum, { bytes }) => sum + bytes, 1);
      for (const [nth, received] of all.entries()) {
        const { receipt = null, ms = 0, bytes = 0 } = outcomes[nth] ?? {};
        this.#charge(received.site, ms + (sharedMs * bytes) / allBytes, bytes);
        this.#answer(received, receipt);
      }
    } catch (reason) {
      // One bad batch can make the database refuse the whole transaction. Find it, so that the other sites are not blocked.
      const isRefused = isTrivetError(reason, "sql-error", "value-refused") || reason instanceof RangeError;
      const culprit = isRefused ? all[0]?.site : undefined;
      const spentMs = wastedMs + clock.nowMs() - startMs;
      if (isRefused && all.length > 1) {
        await this.#store(all.slice(0, all.length / 2), spentMs);
        await this.#store(all.slice(all.length / 2), spentMs);
        return;
      }
      if (culprit) this.#charge(culprit, spentMs);
      this.#onFailed(reason, culprit);
    }
  }

  /** Sends the receipt. A batch without one is not done, and queues for another turn. */
  #answer({ site, packet, batch }: Received, receipt: Receipt | null): void {
    const { broker } = this.#options;
    this.#setRefusal(site, null);
    if (receipt === null) {
      if (!this.#queue.has(site)) this.#enqueue(site, packet);
      return;
    }
    if (site.exceeded !== null && site.share.exceeded === null) {
      site.exceeded = null;
      this.#changed.add(site);
    }
    const topic = fleetTopics({ ...broker.fleet, site: site.name }).receipt;
    broker.post(topic, sealReceipt(this.#channelTo(site), packet, receipt));
    this.#report(site.name, batch, receipt);
  }

  #report(site: string, { messages }: Batch, { outcome, problem }: Receipt): void {
    const loss = messages.find(({ topic }) => topic === LOST_TOPIC);
    if (outcome === "gap")
      this.#warn(`gap ${site}`, "Messages are missing. The site will send them again.", { site });
    else if (outcome === "diverged")
      this.#warn(`gap ${site}`, "A site's data has gone back. It will begin a new timeline.", { site });
    else {
      this.#counts.messages += messages.length;
      if (loss)
        this.#warn(`loss ${site}`, "A site has lost messages.", { site, ids: loss.text?.slice(0, 100) });
    }
    if (problem !== null) this.#warn(problem, "A table is incomplete.", { site, problem });
  }

  /** A database that is full or read-only passes a check, so only a write shows that it works again. */
  #onWritten(): void {
    if (this.fault === null) return;
    this.fault = null;
    // A nearly full disk takes a small write now and then, and must not make all sites resend their batches every second.
    if (!this.#warnings.allows("back")) return;
    this.#options.logger.log("info", "The database works again.");
    this.#callAll();
  }

  /** `site` is set if the database has refused only that site's batch. */
  #onFailed(reason: unknown, site?: Site): void {
    if (site === undefined) {
      this.fault = messageOf(reason);
      // Keep trying to write a report, to find out when the database is back.
      const [first] = this.#sites.values();
      if (first) this.#changed.add(first);
    } else this.#setRefusal(site, `head office cannot store this site's data yet: ${messageOf(reason)}`);
    this.#warn(`${site?.name} ${messageOf(reason)}`, CANNOT_WRITE, {
      ...(site && { site: site.name }),
      reason,
    });
  }

  #setRefusal(site: Site, refusal: string | null): void {
    if (site.refusal !== refusal) this.#changed.add(site);
    site.refusal = refusal;
  }

  #open(site: Site, packet: Buffer): Batch | null {
    const startMs = this.#options.clock.nowMs();
    const batch = openBatch(this.#channelTo(site), packet);
    this.#charge(site, this.#options.clock.nowMs() - startMs);
    if (batch !== null) return batch;
    this.#counts.rejected += 1;
    this.#warn(
      site.name,
      `Rejected a packet. It is forged, or \`send.to\` or the site's key in ${FLEET_FILE} is wrong.`,
      { site: site.name },
    );
    return null;
  }

  #channelTo(site: Site): Channel {
    const { broker, key } = this.#options;
    site.rawKey ??= publicKeyOf(this.#keyOf(site));
    return { fleet: broker.fleet.fleet, site: site.name, own: key, other: site.rawKey };
  }

  async #storeSites(): Promise<number> {
    const { broker, sink } = this.#options;
    for (const site of this.#deferred) if (site.share.waitMs === 0) this.#onChanged(site);
    if (this.#changed.size === 0) return RETRY_MS;
    const keyIds = keyIdsOf(broker.fleet);
    const taken = new Map<Site, SiteStatus>();
    let bytes = 0;
    for (const site of this.#changed) {
      if (taken.size >= SITES_AT_ONCE || bytes > BYTES_AT_ONCE) break;
      this.#changed.delete(site);
      // If the new report fails verification, keep the last valid report.
      if (site.signedReport !== null)
        site.report = openReport(site.signedReport, this.#keyOf(site)) ?? site.report;
      site.signedReport = null;
      const { name, isOnline, exceeded } = site;
      const refusal =
        site.refusal ??
        (exceeded && `this site's data waits, because it has used more than its share of ${exceeded}`);
      const report = site.report && refusal ? withRefusal(site.report, refusal) : site.report;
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
      await sink.writeSites(
        [...taken.values()],
        this.#hasWrittenSites ? null : Object.keys(broker.fleet.sites),
      );
      this.#hasWrittenSites = true;
      this.#onWritten();
      return this.#changed.size > 0 ? 0 : RETRY_MS;
    } catch (reason) {
      for (const site of taken.keys()) this.#changed.add(site);
      this.#onFailed(reason);
      return RETRY_MS;
    }
  }

  #keyOf(site: Site): KeyObject {
    site.key ??= parseTrustedKey(this.#options.broker.fleet.sites[site.name]?.key ?? "", FLEET_FILE);
    return site.key;
  }

  #keysOf(site: Site): SiteKeys {
    site.keys ??= { keyId: idOfKey(this.#keyOf(site)), replaced: this.#replacedKeysOf(site) };
    return site.keys;
  }

  #replacedKeysOf({ name }: Site): SiteKeys["replaced"] {
    return this.#options.broker.fleet.sites[name]?.replaced ?? [];
  }

  /** Logs at most one warning a minute about each subject. */
  #warn(subject: string, message: string, fields: Readonly<Record<string, unknown>>): void {
    if (this.#warnings.allows(subject)) this.#options.logger.log("warn", message, fields);
  }
}

function withRefusal(report: FleetReport, refusal: string): FleetReport {
  const problems = [createProblem("head-office-lacks-data", "head office", refusal), ...report.problems];
  return { ...report, health: healthOf(problems), problems };
}
