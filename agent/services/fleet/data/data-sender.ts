import { isDeepStrictEqual } from "node:util";
import type { SqlService } from "../../../core/datastore/sql-service.ts";
import type { StreamService } from "../../../core/datastore/stream-service.ts";
import {
  AUDIT_TOPIC,
  HEAD_OFFICE,
  RESTORED_TOPIC,
  STREAM_POSITION,
  type StreamPosition,
  type Timeline,
} from "../../../core/store/data/stream.ts";
import type { Context } from "../../../platform/async/context.ts";
import { Backoff } from "../../../platform/async/retry.ts";
import type { Task } from "../../../platform/async/scope.ts";
import { pause, pauseAtMost } from "../../../platform/clock.ts";
import { list, nullable, struct, text, uint } from "../../../platform/encoding/codec.ts";
import { invariant } from "../../../platform/invariant.ts";
import { RateLimiter } from "../../../platform/limits/rate-limiter.ts";
import { matchesTopic } from "../../../platform/text/topic-filter.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { Enrolment } from "../../../protocol/documents/enrolment.ts";
import type { SendConfig } from "../../../protocol/documents/fleet-document.ts";
import { parseKeyLine } from "../../../protocol/keys/signature.ts";
import {
  type Channel,
  openReceipt,
  type Receipt,
  sealBatch,
  type ValuePart,
  type ValueRequest,
} from "../../../protocol/link/private-message.ts";
import { endAt, type Gathered, gather, shrink } from "./gather-batch.ts";
import { RestoredMessages } from "./restored-messages.ts";
import { ValueReader } from "./value-reader.ts";

/** The minimum interval between batches when there is no backlog. Each batch costs a signature, a receipt and a write to the log. */
const BATCH_MS = 10_000;
/** A site sends a batch at least this often, even an empty one, so that head office notices if it has lost messages. */
const HEARTBEAT_MS = 3_600_000;
/** The broker can forge the collector's call for a batch, so the site follows only so many. */
const CALLS = { burst: 30, intervalMs: BATCH_MS };
/** The devices' messages leave the outbox in portions of this size. A sale waits for at most one, which takes 5 s at the default rate. */
const FORWARDED_BYTES = 128 * 1024;
const RETRY_MS = 1_000;
const RESEND_MS = { min: 10_000, max: 300_000 };
const IDLE_WAIT_MS = 60_000;
const KBIT_PER_SECOND = 200;
/** The site's report shows unsent messages only once the oldest reaches this age. Otherwise the report would change with every batch. */
const LATE_MS = 600_000;
/** The problem becomes part of this node's presence, which must stay small. */
const PROBLEM_LENGTH_MAX = 300;
/** A loss counts as a problem of the site for this long. */
const LOSS_SHOWN_MS = 24 * 3_600_000;
const LOSS =
  'some messages of the last day never reached head office: see "When messages are lost" in docs/head-office.md';
const TIMEOUT = { timeoutMs: 10_000 };
const CURRENT = { level: "linearizable", ...TIMEOUT } as const;

export interface DataSenderOptions extends Context {
  readonly stream: StreamService;
  /** Without it, the values that messages omit cannot be sent. */
  readonly sql?: Pick<SqlService, "query">;
  readonly enrolment: Pick<Enrolment, "fleet" | "site" | "identity">;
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

/** The state of the stream reader that tracks head office's position. */
interface Progress {
  /** The position at which the site began to send. Earlier messages do not count as lost. */
  readonly start: number;
  /** The end of the last confirmed batch, or null. The reader is further ahead if it has skipped messages on other topics since. */
  readonly confirmed: number | null;
  /** The number of messages that never reached head office. */
  readonly lost: number;
  /** The Unix time in milliseconds of the last loss, or 0. */
  readonly lostMs: number;
  /** Head office's positions on the timelines that this cluster does not have, such as those from before a rebuild. */
  readonly foreign: readonly StreamPosition[];
  /** The topic filters for which head office has missed no message. A table that is sent, but matches none of these, needs a snapshot. */
  readonly whole: readonly string[];
}

const PROGRESS = struct<Progress>({
  start: uint,
  confirmed: nullable(uint),
  lost: uint,
  lostMs: uint,
  foreign: list(STREAM_POSITION),
  whole: list(text),
});

interface Place extends Progress {
  readonly owner: number;
  readonly position: number;
}

/**
 * Sends the stream to the collector at head office, one batch at a time. The position advances only when the collector's receipt arrives,
 * so this node or the next holder of the uplink may send a batch again. The collector ignores messages that it already has.
 *
 * The sender also advances the scans of the tables that it sends. It does that only while it has no backlog, so a snapshot of any size
 * neither fills the stream nor delays a sale by more than one step. The devices' messages come from the outbox in the same way, and so do
 * the large values that head office asks for.
 */
export class DataSender {
  readonly #options: DataSenderOptions;
  readonly #backoff: Backoff;
  readonly #calls: RateLimiter;
  readonly #task: Task;
  readonly #restored = new RestoredMessages();
  readonly #values: ValueReader | null;
  #place: Place | null = null;
  /** The packet that was sent last, and its receipt once that has arrived. */
  #flight: { readonly packet: Buffer; readonly channel: Channel; receipt: Receipt | null } | null = null;
  /** The time of the oldest unconfirmed message, if one is on its way. */
  #unsentSinceMs: number | null = null;
  /** Aborted to end the wait for messages or for a receipt. */
  #waiting = new AbortController();
  /** The time at which the rate limit allows the next packet. */
  #allowedMs = 0;
  /** The time from which a batch is sent even if it is empty. */
  #dueMs = 0;
  /** The scans that the last receipt has asked for, until they have begun. */
  #wanted: Receipt["scans"] = [];
  /** The large values that the last receipt has asked for, until they have been read. */
  #wantedValues: readonly ValueRequest[] = [];
  /** False once a run has found no scan to advance. The next run may then wait for messages. */
  #mayHaveScans = true;
  /** True if the last run has left none of the stream's messages unsent. */
  #isCaughtUp = false;
  /** True if the last run has left messages in the outbox. */
  #hasOutbox = false;
  /** See `Receipt.problem`. */
  #officeProblem: string | null = null;

  constructor(options: DataSenderOptions) {
    const { scope, clock, random, logger, send } = options;
    this.#options = options;
    this.#backoff = new Backoff(2 * RESEND_MS.min, RESEND_MS.max, random);
    this.#calls = new RateLimiter(clock, CALLS);
    this.#values = options.sql ? new ValueReader(options.sql) : null;
    scope.defer(() => this.#waiting.abort());
    const run = (): Promise<number> => (send === null ? this.#forget() : this.#sendNext(send));
    const onFailed = (reason: unknown): number => {
      this.#place = null;
      logger.log(isTrivetError(reason) ? "debug" : "error", "Cannot send to head office yet.", { reason });
      return RETRY_MS;
    };
    this.#task = scope.every(RETRY_MS, () => run().catch(onFailed), "now");
  }

  get status(): SenderStatus {
    const sinceMs = this.#unsentSinceMs ?? Infinity;
    const lost = this.#place?.lost;
    const isLate = this.#options.clock.wallMs() - sinceMs > LATE_MS;
    return { ...(isLate && { unsentSince: Math.floor(sinceMs / 1_000) }), ...(lost && { lost }) };
  }

  /** The reason why head office's tables may be wrong about this site, or null. */
  get problem(): string | null {
    const lostMs = this.#place?.lostMs;
    const isLossRecent = lostMs && Math.abs(this.#options.clock.wallMs() - lostMs) < LOSS_SHOWN_MS;
    return this.#officeProblem ?? (isLossRecent ? LOSS : null);
  }

  /** Sends a batch now: the one that has no receipt yet, or else the next, even if that is empty. Call this after a reconnect. */
  sendNow(): void {
    if (this.#options.send === null) return;
    this.#dueMs = 0;
    this.#backoff.reset();
    this.#waiting.abort();
    this.#task.wake();
  }

  /** Takes a message from the `receipt` topic. An empty one is the collector's call for a batch. */
  onReceipt(sealed: Uint8Array): void {
    if (sealed.length === 0) {
      if (this.#calls.allows("")) this.sendNow();
      return;
    }
    const flight = this.#flight;
    if (flight === null || flight.receipt !== null) return;
    flight.receipt = openReceipt(flight.channel, flight.packet, sealed);
    if (flight.receipt === null) return;
    this.#backoff.reset();
    this.#waiting.abort();
  }

  /** Removes the reader, which would otherwise keep the stream from being trimmed. */
  async #forget(): Promise<number> {
    const { stream } = this.#options;
    if ((await stream.reader(HEAD_OFFICE, CURRENT)) !== null)
      await stream.step({ kind: "open", name: HEAD_OFFICE, isFresh: true, position: 0, lifeMs: 0 }, TIMEOUT);
    return IDLE_WAIT_MS * 60;
  }

  /** Sends one batch, saves the new position, and advances a scan. Resolves with the delay until the next run. */
  async #sendNext(send: SendConfig): Promise<number> {
    const { stream, clock } = this.#options;
    this.#place ??= await this.#open(send);
    const place = this.#place;
    if (!(await this.#waitForWork(place.position))) return 0;
    const mayForward = this.#isCaughtUp;
    this.#isCaughtUp = false;
    if (mayForward) await this.#forward();
    const parts = mayForward ? await this.#readValues(send) : [];
    const { revision: end, outboxBytes } = await stream.state(CURRENT);
    this.#hasOutbox = outboxBytes > 0;
    const gathered = await gather(
      { position: place.position, end, wallMs: Math.floor(clock.wallMs()) },
      (after) => stream.own(after, CURRENT),
      (message) =>
        !this.#restored.isRestored(message) && matchesAny([AUDIT_TOPIC, ...send.topics], message.topic),
    );
    let batch = gathered;
    let { confirmed, foreign } = place;
    if (gathered.messages.length + parts.length > 0 || clock.nowMs() >= this.#dueMs) {
      // Read the timelines after the messages, so that the timeline of each message is known.
      const { timelines } = await stream.progress(CURRENT);
      const { sent, receipt } = await this.#deliver(gathered, { confirmed, end, timelines, parts }, send);
      this.#wanted = receipt.scans;
      this.#wantedValues = receipt.values ?? [];
      this.#officeProblem = receipt.problem?.slice(0, PROBLEM_LENGTH_MAX) ?? null;
      if (receipt.outcome === "gap") return this.#rewind(place, timelines, receipt.positions);
      if (receipt.outcome === "diverged") return this.#split(place, receipt.positions);
      // The rest of a partial transaction may be on other topics. The collector must still learn that it has ended.
      if (sent.isPartial) this.#dueMs = 0;
      if (confirmed === null) foreign = foreignOf(receipt.positions, timelines);
      batch = sent;
      confirmed = sent.last;
    }
    const losses = batch.messages.flatMap(({ loss }) => loss ?? []);
    const count = losses.reduce((sum, loss) => sum + loss.count, 0);
    const isTrimmed = losses.some(({ cause }) => cause === "trimmed");
    const whole = isTrimmed ? [] : place.whole.filter((filter) => send.topics.includes(filter));
    const next = { ...this.#addLoss(place, count), position: batch.last, confirmed, foreign, whole };
    await this.#save(next);
    this.#mayHaveScans = true;
    if (batch.hasMore) return 0;
    this.#isCaughtUp = true;
    this.#mayHaveScans = await this.#advanceScans(next, send);
    // After a portion, a small rest waits for the next batch. Otherwise a steady trickle from devices would cause one batch after another.
    const hasBacklog = outboxBytes > (mayForward ? FORWARDED_BYTES : 0) || this.#wantedValues.length > 0;
    return hasBacklog || this.#mayHaveScans || batch.last === place.position ? 0 : BATCH_MS;
  }

  /** Moves the next portion of the outbox to the stream. */
  async #forward(): Promise<void> {
    const { stream } = this.#options;
    if ((await stream.state(CURRENT)).outboxBytes > 0)
      await stream.step({ kind: "forward", bytes: FORWARDED_BYTES }, TIMEOUT);
  }

  /** Reads the next parts of the values that head office wants. If that fails, the next receipt asks again. */
  async #readValues({ topics }: SendConfig): Promise<readonly ValuePart[]> {
    const requests = this.#wantedValues;
    this.#wantedValues = [];
    if (this.#values === null || requests.length === 0) return [];
    const { tables } = await this.#options.stream.state(CURRENT);
    const sent = tables.flatMap(([table, topic]) =>
      topic !== null && matchesAny(topics, topic) ? table : [],
    );
    return this.#values.answer(requests, sent);
  }

  /** Waits for a message after `position`, unless there is other work. Resolves with false if there is still nothing to do. */
  async #waitForWork(position: number): Promise<boolean> {
    const { stream, scope, clock } = this.#options;
    if (this.#mayHaveScans || this.#hasOutbox || clock.nowMs() >= this.#dueMs) return true;
    if (this.#wantedValues.length > 0) return true;
    scope.signal.throwIfAborted();
    this.#waiting = new AbortController();
    const { last } = await stream.read({
      after: position,
      waitMs: IDLE_WAIT_MS,
      signal: this.#waiting.signal,
    });
    return last > position;
  }

  async #open({ topics }: SendConfig): Promise<Place> {
    const { stream } = this.#options;
    const step = { kind: "open", name: HEAD_OFFICE, isFresh: false, position: 0, lifeMs: null } as const;
    const result = await stream.step({ ...step, topics: [...topics, RESTORED_TOPIC] }, TIMEOUT);
    const reader = await stream.reader(HEAD_OFFICE, CURRENT);
    if (!reader) throw new TrivetError("conflict", "Another node has removed head office's reader.");
    const { position, state } = reader;
    const progress =
      state.length > 0
        ? PROGRESS.decode(state)
        : {
            start: position,
            confirmed: null,
            lost: 0,
            lostMs: 0,
            foreign: [],
            whole: position === 0 ? topics : [],
          };
    // An earlier run may have left a partial transaction at the collector.
    this.#dueMs = 0;
    return { ...progress, owner: result.owner, position };
  }

  async #save(place: Place): Promise<void> {
    if (isDeepStrictEqual(place, this.#place)) return;
    const { owner, position } = place;
    const reader = { name: HEAD_OFFICE, owner, position, lifeMs: null, state: PROGRESS.encode(place) };
    const result = await this.#options.stream.step({ kind: "commit", reader, messages: [] }, TIMEOUT);
    // The commit fails if a delayed `open` from the uplink's previous holder has taken the reader. The next run opens it again.
    if (result.outcome !== "done")
      throw new TrivetError("conflict", "Another node has taken head office's reader.");
    this.#place = place;
  }

  /** Goes back to the last message that head office has. If the stream no longer has the next ones, the next batch reports them as lost. */
  async #rewind(
    place: Place,
    timelines: readonly Timeline[],
    positions: readonly StreamPosition[],
  ): Promise<number> {
    const heldOf = (id: string): number => positions.find(({ timeline }) => timeline === id)?.id ?? 0;
    const known = timelines.map(({ id, after }, nth) => {
      const end = Math.min(heldOf(id), timelines[nth + 1]?.after ?? Infinity);
      return end > after && end < (place.confirmed ?? 0) ? end : 0;
    });
    const position = Math.max(place.start, ...known);
    const message = "Head office lacks messages that it had confirmed. Sending them again.";
    this.#options.logger.log("warn", message, { after: position });
    // Nobody can send the messages of a foreign timeline again.
    const count = place.foreign.reduce(
      (sum, { timeline, id }) => sum + Math.max(0, id - heldOf(timeline)),
      0,
    );
    await this.#save({
      ...this.#addLoss(place, count),
      position,
      confirmed: position > place.start ? position : null,
      foreign: foreignOf(positions, timelines),
    });
    this.#dueMs = 0;
    return 0;
  }

  /** The site's disk has gone back, as when a card is flashed from a copy. To head office, that is a restore to the position `after`. */
  async #split(place: Place, [after]: readonly StreamPosition[]): Promise<number> {
    if (after === undefined) return BATCH_MS;
    const message = "This site's data has gone back to an earlier state. Beginning a new timeline.";
    this.#options.logger.log("warn", message, { after: after.id });
    await this.#options.stream.write({ kind: "split", after }, TIMEOUT);
    if (after.id > place.position) await this.#save({ ...place, position: after.id, confirmed: after.id });
    return 0;
  }

  #addLoss(place: Place, count: number): Place {
    if (count === 0) return place;
    this.#options.logger.log("warn", "Some messages never reached head office.", { count });
    return { ...place, lost: place.lost + count, lostMs: Math.floor(this.#options.clock.wallMs()) };
  }

  /** Begins the scans that head office needs, and takes one step of a scan. Resolves with false if there was none to take. */
  async #advanceScans(place: Place, { topics }: SendConfig): Promise<boolean> {
    const { stream, logger } = this.#options;
    const [{ tables }, { scanned }] = await Promise.all([stream.state(CURRENT), stream.progress(CURRENT)]);
    const scans: string[] = [];
    for (const [table, topic] of tables) {
      if (topic === null || !matchesAny(topics, topic)) continue;
      const wanted = scanned.includes(table) ? undefined : this.#wanted.find((each) => each.table === table);
      if (!matchesAny(place.whole, topic) || wanted?.buckets === null)
        await stream.write({ kind: "reset", table }, TIMEOUT);
      else if (wanted) await stream.write({ kind: "check", table, buckets: wanted.buckets }, TIMEOUT);
      else if (!scanned.includes(table)) continue;
      scans.push(table);
    }
    this.#wanted = [];
    await this.#save({ ...place, whole: topics });
    const [table] = scans;
    if (table === undefined) return false;
    try {
      await stream.write({ kind: "scan", table }, TIMEOUT);
      return true;
    } catch (reason) {
      if (!isTrivetError(reason, "disk-full")) throw reason;
      // Keep sending at the usual pace. The scan is tried again after the next batch.
      logger.log("debug", "Cannot read a table for head office yet.", { table, reason });
      return false;
    }
  }

  /** Sends as much of `gathered` as fits into a packet and into one timeline. Resolves with that part and its receipt. */
  async #deliver(
    gathered: Gathered,
    {
      confirmed,
      end,
      timelines,
      parts,
    }: Pick<Progress, "confirmed"> & {
      end: number;
      timelines: readonly Timeline[];
      parts: readonly ValuePart[];
    },
    send: SendConfig,
  ): Promise<{ readonly sent: Gathered; readonly receipt: Receipt }> {
    const { enrolment } = this.#options;
    const other = parseKeyLine(send.to);
    invariant(other !== null, "`checkDocument` has accepted an invalid key");
    const channel = { fleet: enrolment.fleet, site: enrolment.site, own: enrolment.identity, other };
    const {
      id: timeline,
      ancestors,
      last,
    } = timelineOf(timelines, gathered.messages[0]?.id ?? gathered.last);
    const previous =
      confirmed === null ? null : { timeline: timelineOf(timelines, confirmed).id, id: confirmed };
    const columns = send.columns && new Map(Object.entries(send.columns));
    const header = { timeline, ancestors, previous, keepPurged: send["keep-purged"] ?? [], columns };
    for (let sent = endAt(gathered, last); ; sent = shrink(sent)) {
      const batch = { ...header, ...sent, backlog: end - sent.last, ...(this.#values && { parts: [] }) };
      // Messages go first. Head office takes parts only together with all messages that were older than them.
      const withParts =
        parts.length > 0 && sent.last === end ? await sealBatch(channel, { ...batch, parts }) : null;
      const packet = withParts ?? (await sealBatch(channel, batch));
      if (packet === null) continue;
      this.#unsentSinceMs = sent.messages[0]?.at ?? this.#options.clock.wallMs();
      const receipt = await this.#transmit(packet, channel, send);
      this.#unsentSinceMs = null;
      return { sent, receipt };
    }
  }

  /** Publishes the packet until its receipt has arrived. */
  async #transmit(packet: Buffer, channel: Channel, send: SendConfig): Promise<Receipt> {
    const { publish, scope, clock } = this.#options;
    const transferMs = (8 * packet.length) / (send["kbit-per-second"] ?? KBIT_PER_SECOND);
    const flight = { packet, channel, receipt: null as Receipt | null };
    this.#flight = flight;
    while (flight.receipt === null) {
      await pause(clock, Math.max(0, this.#allowedMs - clock.nowMs()), scope.signal);
      if (flight.receipt !== null) break;
      this.#allowedMs = clock.nowMs() + transferMs;
      this.#dueMs = clock.nowMs() + HEARTBEAT_MS;
      this.#waiting = new AbortController();
      publish(packet);
      await pauseAtMost(clock, transferMs + this.#backoff.nextMs(), this.#waiting.signal);
    }
    return flight.receipt;
  }
}

function foreignOf(
  positions: readonly StreamPosition[],
  own: readonly Timeline[],
): readonly StreamPosition[] {
  return positions.filter(({ timeline }) => !own.some(({ id }) => id === timeline));
}

function matchesAny(filters: readonly string[], topic: string): boolean {
  return filters.some((filter) => matchesTopic(filter, topic));
}

/** Returns the timeline that has the message `id`, and the id of that timeline's last message. */
function timelineOf(timelines: readonly Timeline[], id: number): Timeline & { readonly last: number } {
  const nth = Math.max(
    0,
    timelines.findLastIndex(({ after }) => after < id),
  );
  const timeline = timelines[nth];
  invariant(timeline !== undefined, "a cluster has no timeline");
  return { ...timeline, last: timelines[nth + 1]?.after ?? Infinity };
}
