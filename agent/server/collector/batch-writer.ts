import type { KeyObject } from "node:crypto";
import { setImmediate as nextTurn } from "node:timers/promises";
import { LOST_TOPIC } from "../../core/store/data/stream.ts";
import type { Task } from "../../platform/async/scope.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import {
  type Batch,
  type Channel,
  openBatch,
  type Receipt,
  sealReceipt,
} from "../../protocol/link/private-message.ts";
import { fleetTopics } from "../../protocol/link/topics.ts";
import { FLEET_FILE } from "../fleet/fleet-file.ts";
import type { BatchRequests } from "./batch-requests.ts";
import type { ServedSite } from "./served-site.ts";
import type { Warnings } from "./warnings.ts";
import { BYTES_AT_ONCE, SITES_AT_ONCE, type WriterContext } from "./writer-context.ts";

/** The maximum total size of the packets queued for the database. Further packets are dropped, and their sites resend them. */
const QUEUED_BYTES_MAX = 64 * 1024 * 1024;
/** A site that is set aside for longer gets no room in the queue. It resends its packet. */
const QUEUED_MS_MAX = 10_000;
/** How often an idle collector checks its database. */
const CHECK_MS = 5_000;

interface BatchWriterOptions extends WriterContext {
  /** The collector's private key. */
  readonly key: KeyObject;
  readonly requests: BatchRequests;
  readonly warnings: Warnings;
}

interface Received {
  readonly site: ServedSite;
  readonly packet: Buffer;
  readonly batch: Batch;
}

/** Decrypts the sites' batches of messages, stores those of many sites in one transaction, and then sends each site a receipt. */
export class BatchWriter {
  /** The messages that have been confirmed, and the packets that could not be opened. */
  readonly counts = { messages: 0, rejected: 0 };
  readonly #options: BatchWriterOptions;
  /** The packets waiting to be stored, in order of arrival. A site sends one batch at a time, so only its newest packet is kept. */
  readonly #queue = new Map<ServedSite, Buffer>();
  #queuedBytes = 0;
  /** The transaction in progress. The next batches are decrypted meanwhile. */
  #writing: Promise<void> = Promise.resolve();
  readonly #storing: Task;

  constructor(options: BatchWriterOptions) {
    const { scope } = options;
    this.#options = options;
    this.#storing = scope.every(CHECK_MS, () => this.#storeMessages());
    scope.defer(() => this.#storing.idle().then(() => this.#writing));
  }

  enqueue(site: ServedSite, packet: Buffer): void {
    const bytes = this.#queuedBytes + packet.length - (this.#queue.get(site)?.length ?? 0);
    if (bytes > QUEUED_BYTES_MAX || site.share.waitMs > QUEUED_MS_MAX) return;
    this.#queuedBytes = bytes;
    this.#queue.set(site, Buffer.from(packet));
    if (site.share.waitMs === 0) this.#storing.wake();
  }

  /** Stores the oldest batches, as many as fit into one transaction. Resolves with the delay until the next run. */
  async #storeMessages(): Promise<number> {
    const taken = new Map<ServedSite, Received>();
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
    const { sink, sites, requests, health, clock, logger } = this.#options;
    const startMs = clock.nowMs();
    try {
      const { outcomes, hasGoneBack } = await sink.writeBatches(
        all.map(({ site, batch }) => ({ site: site.name, keys: site.keys, batch })),
      );
      if (hasGoneBack) {
        logger.log("warn", "The database has lost messages, as after a restore. Asking all sites for them.");
        sites.markAllChanged();
        requests.askAll();
      }
      if (all.length > 0) health.onWritten();
      // The sites share the rest of the time by what they have written.
      const sharedMs = outcomes.reduce((rest, { ms }) => rest - ms, clock.nowMs() - startMs);
      const allBytes = outcomes.reduce((sum, { bytes }) => sum + bytes, 1);
      for (const [nth, received] of all.entries()) {
        const { receipt = null, ms = 0, bytes = 0 } = outcomes[nth] ?? {};
        sites.charge(received.site, ms + (sharedMs * bytes) / allBytes, bytes);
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
      if (culprit) sites.charge(culprit, spentMs);
      health.onFailed(reason, culprit);
    }
  }

  /** Sends the receipt. A batch without one is not done, and queues for another turn. */
  #answer({ site, packet, batch }: Received, receipt: Receipt | null): void {
    const { broker, sites } = this.#options;
    sites.setRefusal(site, null);
    if (receipt === null) {
      if (!this.#queue.has(site)) this.enqueue(site, packet);
      return;
    }
    sites.clearExceeded(site);
    const topic = fleetTopics({ ...broker.fleet, site: site.name }).receipt;
    broker.post(topic, sealReceipt(this.#channelTo(site), packet, receipt));
    this.#logOutcome(site.name, batch, receipt);
  }

  #logOutcome(site: string, { messages }: Batch, { outcome, problem }: Receipt): void {
    const { warnings } = this.#options;
    const loss = messages.find(({ topic }) => topic === LOST_TOPIC);
    if (outcome === "gap")
      warnings.warn(`gap ${site}`, "Messages are missing. The site will send them again.", { site });
    else if (outcome === "diverged")
      warnings.warn(`gap ${site}`, "A site's data has gone back. It will begin a new timeline.", { site });
    else {
      this.counts.messages += messages.length;
      if (loss)
        warnings.warn(`loss ${site}`, "A site has lost messages.", { site, ids: loss.text?.slice(0, 100) });
    }
    if (problem !== null) warnings.warn(problem, "A table is incomplete.", { site, problem });
  }

  #open(site: ServedSite, packet: Buffer): Batch | null {
    const { sites, warnings, clock } = this.#options;
    const startMs = clock.nowMs();
    const batch = openBatch(this.#channelTo(site), packet);
    sites.charge(site, clock.nowMs() - startMs);
    if (batch !== null) return batch;
    this.counts.rejected += 1;
    warnings.warn(
      site.name,
      `Rejected a packet. It is forged, or \`send.to\` or the site's key in ${FLEET_FILE} is wrong.`,
      { site: site.name },
    );
    return null;
  }

  #channelTo(site: ServedSite): Channel {
    const { broker, key } = this.#options;
    return { fleet: broker.fleet.fleet, site: site.name, own: key, other: site.rawKey };
  }
}
