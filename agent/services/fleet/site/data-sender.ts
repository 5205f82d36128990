import { isUtf8 } from "node:buffer";
import {
  describeLoss,
  HEAD_OFFICE,
  LOST_TOPIC,
  type StreamMessage,
  type StreamService,
} from "../../../core/replica/stream-service.ts";
import { matchesTopic } from "../../../core/replica/topic-filter.ts";
import { AUDIT_TOPIC } from "../../../core/store/data/stream.ts";
import type { Context } from "../../../platform/async/context.ts";
import { Backoff } from "../../../platform/async/retry.ts";
import { pause, pauseAtMost } from "../../../platform/clock.ts";
import { uint } from "../../../platform/codec.ts";
import { invariant } from "../../../platform/invariant.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { SendConfig } from "../document/fleet-document.ts";
import { encryptMessage, isReceiptFor, PLAIN_BYTES_MAX, type SentMessage } from "../private-message.ts";
import { parseKeyLine } from "../signature.ts";
import type { Enrolment } from "./enrolment.ts";

/** The minimum interval between batches when there is no backlog. Each batch costs a signature, a receipt and a write to the log. */
const BATCH_MS = 10_000;
const RETRY_MS = 1_000;
const RESEND_MS = { min: 10_000, max: 300_000 };
const IDLE_WAIT_MS = 60_000;
const KBIT_PER_SECOND = 200;
/** The site's report shows unsent messages only once the oldest reaches this age. Otherwise the report would change with every batch. */
const LATE_MS = 600_000;
/** The maximum number of stream pages per batch. The limit lets the position advance even if few messages match the topic filters. */
const PAGES_MAX = 100;
const TIMEOUT = { timeoutMs: 10_000 };
const CURRENT = { level: "linearizable", ...TIMEOUT } as const;

export interface DataSenderOptions extends Context {
  readonly stream: StreamService;
  readonly enrolment: Enrolment;
  /** If null, the sender sends nothing, and only deletes the stream reader that tracks head office's position. */
  readonly send: SendConfig | null;
  /** Publishes a packet on the site's `data` topic, or drops it if there is no connection. */
  readonly publish: (packet: Buffer) => void;
}

export interface SenderStatus {
  /** The Unix time in seconds of the oldest message that head office has not confirmed. Set only if it is older than `LATE_MS`. */
  readonly unsentSince?: number;
  /** The number of messages that never reached head office, since the site began to send. Left out if there are none. */
  readonly lost?: number;
}

/** The stream reader that tracks head office's position. `lost` counts the lost messages, and is stored as the reader's state. */
interface Place {
  readonly owner: number;
  readonly position: number;
  readonly lost: number;
}

/** The messages for head office, up to the id `last`. On a `LOST_TOPIC` message, `lost` is the number of messages that it replaces. */
interface Batch {
  readonly messages: readonly (SentMessage & { readonly lost?: number })[];
  readonly last: number;
  readonly hasMore: boolean;
}

/**
 * Sends the stream to the collector at head office, one batch at a time. The position advances only when the collector's receipt arrives,
 * so this node or the next holder of the uplink may send a batch again. The collector ignores messages that it already has.
 */
export class DataSender {
  readonly #options: DataSenderOptions;
  readonly #backoff: Backoff;
  #place: Place | null = null;
  /** The packet for which no receipt has arrived yet. */
  #pending: { readonly packet: Buffer; readonly to: Uint8Array; readonly sinceMs: number } | null = null;
  /** Aborted to end the wait for a receipt. */
  #waiting = new AbortController();
  /** The time at which the rate limit allows the next packet. */
  #allowedMs = 0;

  constructor(options: DataSenderOptions) {
    const { scope, random, logger, send } = options;
    this.#options = options;
    this.#backoff = new Backoff(2 * RESEND_MS.min, RESEND_MS.max, random);
    scope.defer(() => this.#waiting.abort());
    const run = (): Promise<number> => (send === null ? this.#forget() : this.#sendNext(send));
    const onFailed = (reason: unknown): number => {
      this.#place = null;
      logger.log(isTrivetError(reason) ? "debug" : "error", "Cannot send to head office yet.", { reason });
      return RETRY_MS;
    };
    scope.every(RETRY_MS, () => run().catch(onFailed), "now");
  }

  get status(): SenderStatus {
    const [sinceMs, lost] = [this.#pending?.sinceMs ?? Infinity, this.#place?.lost];
    const isLate = this.#options.clock.wallMs() - sinceMs > LATE_MS;
    return { ...(isLate && { unsentSince: Math.floor(sinceMs / 1_000) }), ...(lost && { lost }) };
  }

  /** Resends the pending batch without waiting for the retry delay. Call this after a reconnect. */
  resend(): void {
    this.#backoff.reset();
    this.#waiting.abort();
  }

  onReceipt(receipt: Uint8Array): void {
    const pending = this.#pending;
    if (pending === null || !isReceiptFor(pending.packet, receipt, pending.to)) return;
    this.#pending = null;
    this.resend();
  }

  /** Removes the reader, which would otherwise keep the stream from being trimmed. */
  async #forget(): Promise<number> {
    const { stream } = this.#options;
    if ((await stream.reader(HEAD_OFFICE, CURRENT)) !== null)
      await stream.step(
        [{ kind: "open", name: HEAD_OFFICE, isFresh: true, position: 0, lifeMs: 0 }],
        TIMEOUT,
      );
    return IDLE_WAIT_MS * 60;
  }

  /** Sends one batch and saves the new position. Resolves with the delay until the next batch. */
  async #sendNext(send: SendConfig): Promise<number> {
    const { stream, logger } = this.#options;
    this.#place ??= await this.#open();
    const { owner, position, lost: lostBefore } = this.#place;
    const { messages, last, hasMore } = await this.#deliver(await this.#gather(position, send), send);
    if (last === position) return 0;
    const count = messages.reduce((sum, { lost = 0 }) => sum + lost, 0);
    const place = { owner, position: last, lost: lostBefore + count };
    const reader = { name: HEAD_OFFICE, owner, position: last, lifeMs: null, state: uint.encode(place.lost) };
    const [result] = await stream.step([{ kind: "commit", reader, messages: [] }], TIMEOUT);
    if (count > 0) logger.log("warn", "Some messages never reached head office.", { count });
    // The commit fails if a delayed `open` from the uplink's previous holder has taken the reader. If so, reopen it for the next batch.
    this.#place = result?.outcome === "done" ? place : null;
    return hasMore ? 0 : BATCH_MS;
  }

  async #open(): Promise<Place> {
    const { stream } = this.#options;
    const step = {
      kind: "open",
      name: HEAD_OFFICE,
      isFresh: false,
      position: 0,
      lifeMs: null,
      state: uint.encode(0),
    } as const;
    const [result] = await stream.step([step], TIMEOUT);
    const reader = await stream.reader(HEAD_OFFICE, CURRENT);
    if (!result || !reader)
      throw new TrivetError("conflict", "Another node has removed head office's reader.");
    return { owner: result.owner, position: reader.position, lost: uint.decode(reader.state) };
  }

  /** Waits for messages after `position`, and reads a batch. If the batch does not compress into one packet, `#deliver` shrinks it. */
  async #gather(position: number, { topics }: SendConfig): Promise<Batch> {
    const { stream, scope } = this.#options;
    const messages: Batch["messages"][number][] = [];
    let [after, last, bytes] = [position, position, 0];
    for (let pages = 0; pages < PAGES_MAX && bytes < PLAIN_BYTES_MAX / 2; pages++) {
      const page = await stream.read({ after, waitMs: pages === 0 ? IDLE_WAIT_MS : 0, signal: scope.signal });
      if (page.last === after) return { messages, last, hasMore: false };
      for (const message of page.messages) {
        if (message.id > last + 1) messages.push(lossOf(last + 1, message.id - 1, message.atMs));
        last = message.id;
        if (![AUDIT_TOPIC, ...topics].some((filter) => matchesTopic(filter, message.topic))) continue;
        messages.push(toSent(message));
        bytes += message.topic.length + message.payload.length;
      }
      after = page.last;
    }
    return { messages, last, hasMore: true };
  }

  /** Sends as much of the batch as fits into a packet, and resolves with that part once head office has confirmed it. */
  async #deliver(batch: Batch, send: SendConfig): Promise<Batch> {
    const { enrolment, publish, scope, clock } = this.#options;
    const [first, to] = [batch.messages[0], parseKeyLine(send.to)];
    invariant(to !== null, "`checkDocument` has accepted an invalid key");
    if (first === undefined) return batch;
    const packet = await encryptMessage({ ...enrolment, kind: "data" }, batch.messages, {
      from: enrolment.identity,
      to,
    });
    if (packet === null) return this.#deliver(shrink(batch), send);
    const transferMs = (8 * packet.length) / (send["kbit-per-second"] ?? KBIT_PER_SECOND);
    this.#pending = { packet, to, sinceMs: first.at };
    for (;;) {
      await pause(clock, Math.max(0, this.#allowedMs - clock.nowMs()), scope.signal);
      if (this.#pending === null) return batch;
      this.#allowedMs = clock.nowMs() + transferMs;
      this.#waiting = new AbortController();
      publish(packet);
      await pauseAtMost(clock, transferMs + this.#backoff.nextMs(), this.#waiting.signal);
      // If the receipt has arrived, return now, so that the caller saves the position without waiting for the rate limit.
      if (this.#pending === null) return batch;
    }
  }
}

/** Halves a batch. A single message that is too large for any packet would block all later ones, so it is reported as lost. */
function shrink({ messages }: Batch): Batch {
  const kept = messages.slice(0, Math.ceil(messages.length / 2));
  const { id = 0, at = 0 } = kept.at(-1) ?? {};
  return { messages: messages.length > 1 ? kept : [lossOf(id, id, at)], last: id, hasMore: true };
}

function lossOf(first: number, last: number, at: number): Batch["messages"][number] {
  return { id: last, at, topic: LOST_TOPIC, text: describeLoss(first, last), lost: last - first + 1 };
}

function toSent({ id, atMs: at, topic, payload }: StreamMessage): SentMessage {
  const bytes = Buffer.from(payload);
  // Send a payload that contains a NUL as binary, because SQLite would cut the text off at the NUL.
  const isText = isUtf8(bytes) && !bytes.includes(0);
  return isText
    ? { id, at, topic, text: bytes.toString() }
    : { id, at, topic, text: null, hex: bytes.toString("hex") };
}
