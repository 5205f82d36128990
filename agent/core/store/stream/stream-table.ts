import { ownBytes } from "../../../platform/encoding/codec.ts";
import { ChangePage, type KvChange, type KvPage, type PageLimits } from "../data/kv.ts";
import { STREAM_AGE_MS, STREAM_LIMITS } from "../data/limits.ts";
import { hexInvalidText } from "../data/row-change.ts";
import {
  MESSAGE_BODY,
  type MessageBody,
  type NewMessage,
  type OwnRange,
  ROWS_TOPIC,
  type StreamLimits,
  type StreamView,
} from "../data/stream.ts";
import type { SqlValue } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { OUTBOX_SCHEMA, Outbox } from "./outbox.ts";
import { USAGE_SCHEMA } from "./usage.ts";

/**
 * `at` is in milliseconds since 1970. Triggers rely on its default, because SQLite's clock shows the log entry's time while they run.
 * `account` is NULL unless a device has published the message. A row change has empty `details`, unless it is the first of its transaction.
 */
export const STREAM_SCHEMA = [
  "CREATE TABLE IF NOT EXISTS _trivet_stream (id INTEGER PRIMARY KEY, at INTEGER NOT NULL DEFAULT (round(unixepoch('subsec') * 1000)), account TEXT, topic TEXT NOT NULL, payload ANY NOT NULL, details BLOB NOT NULL DEFAULT x'') STRICT",
  "INSERT INTO _trivet_meta VALUES ('stream_bytes', 0), ('stream_first', 0), ('stream_unsent', 0), ('stream_deleted', 0) ON CONFLICT DO NOTHING",
  USAGE_SCHEMA,
  OUTBOX_SCHEMA,
] as const;

// The next three constants affect the replicated data, so they must never change.
/** SQL for a message's size. The 20 bytes are roughly what SQLite needs for the id, the time and the header. */
export const SIZE =
  "ifnull(octet_length(account), 0) + octet_length(topic) + octet_length(payload) + octet_length(details) + 20";
/** Trimming runs in batches: it starts `SLACK.ms` after a message expires, and frees `SLACK.bytes` more than the size limit requires. */
const SLACK = { ms: 60_000, bytes: 16 * 1024 };
/** A command trims at most the bytes that it appended plus this many, so that no write waits for a large backlog to be deleted. */
const TRIM_BYTES_MAX = 256 * 1024;

const IS_OWN = "account IS NULL";
const COUNT_APPENDED = `SELECT total(${SIZE}), total(iif(${IS_OWN}, ${SIZE}, 0)), max(id) FROM _trivet_stream WHERE id > ?`;
const IS_ROW_CHANGE = `topic GLOB '${ROWS_TOPIC}*'`;
const MARK_FIRST = `UPDATE _trivet_stream SET details = x'01' WHERE id = ? AND ${IS_ROW_CHANGE}`;
const NO_DETAILS = new Uint8Array();
const COUNTERS = ["revision", "compactedRevision", "unsentBytes", "outboxBytes"] as const;
const OWN_PAGE = { limit: 1_000, bytesMax: 256 * 1024 };
/** One read of the site's own messages searches at most this many ids, because writes wait for it. */
const OWN_IDS_MAX = 10_000;
/** The position of head office at a site that sends it nothing. No message is then unsent. */
const NOTHING_UNSENT = Number.MAX_SAFE_INTEGER;

/** Computes `SIZE` for a message that is not stored yet. */
export function sizeOf({ topic, payload, details }: NewMessage, account: string | null): number {
  return Buffer.byteLength(account ?? "") + Buffer.byteLength(topic) + payload.length + details.length + 20;
}

/**
 * Stores the stream's messages, and keeps them within the size limit. Trimming happens while commands are applied, and depends only on the
 * log, so all nodes have the same messages. The newest message always stays, so that SQLite never uses an id again.
 *
 * The site's "own" messages are those that no device has published, such as sales. Those after head office's position are "unsent". When
 * an unsent message is trimmed, its row stays in the table, before the stream's first id, and only `own` still finds it. The unsent messages
 * have a size limit of their own. So devices cannot push out a sale, and a backlog of sales takes no room from the devices.
 */
export class StreamTable {
  readonly outbox: Outbox;
  readonly #file: DatabaseFile;
  /** Only `settle`, `limit` and `markSent` change this. Dry runs call none of them, so a rollback cannot make it stale. */
  view: StreamView;
  /** The id of the last message that head office has confirmed. */
  #sent: number;
  /** See `OwnRange.deleted`. */
  #deleted: number;
  /** The id of the table's first row, which may be a trimmed message that is kept for head office. It is 0 if there is none. */
  #firstRow = 0;
  /** The time of the stream's first message. */
  #oldestMs = 0;

  constructor(file: DatabaseFile) {
    this.#file = file;
    this.outbox = new Outbox(file);
    this.#sent = Number(file.readMeta("stream_sent") ?? NOTHING_UNSENT);
    this.#deleted = Number(file.readMeta("stream_deleted"));
    const limits = file.readMeta("stream_limits");
    this.view = {
      revision: file.readNumber("SELECT max(id) FROM _trivet_stream") ?? 0,
      compactedRevision: this.#findOldest(Number(file.readMeta("stream_first"))),
      bytes: Number(file.readMeta("stream_bytes")),
      unsentBytes: Number(file.readMeta("stream_unsent")),
      outboxBytes: this.outbox.bytes,
      ...(limits === null ? STREAM_LIMITS : (JSON.parse(String(limits)) as StreamLimits)),
    };
  }

  /** The size of the messages that `settle` has not counted yet, that of the site's own among them, and the id of the newest message. */
  get appended(): Readonly<Record<"bytes" | "ownBytes" | "last", number>> {
    const { revision } = this.view;
    const found = this.#file.readRow(COUNT_APPENDED, [revision], (row) =>
      [0, 1, 2].map((at) => row.readColumn(at)),
    );
    return { bytes: Number(found?.[0]), ownBytes: Number(found?.[1]), last: Number(found?.[2] ?? revision) };
  }

  /** Appends a row change. */
  append(topic: string, payload: string | Uint8Array, atMs: number): void {
    this.#file.run("INSERT INTO _trivet_stream (at, topic, payload) VALUES (?, ?, ?)", [
      atMs,
      topic,
      payload,
    ]);
  }

  publish(message: NewMessage, account: string | null, atMs: number): void {
    const { topic, payload, details } = message;
    const sql = "INSERT INTO _trivet_stream VALUES (NULL, ?, ?, ?, ?, ?)";
    this.#file.run(sql, [atMs, account, topic, payload, details]);
  }

  /** Records that the row changes which `settle` has not counted yet are a transaction of their own. See `MessageBody.isFirst`. */
  markTransaction(): void {
    this.#file.run(MARK_FIRST, [this.view.revision + 1]);
  }

  /** Records head office's position, which may also move back. It is null if the site sends nothing. */
  markSent(position: number | null): void {
    const before = this.#sent;
    const after = position ?? NOTHING_UNSENT;
    const sql = `SELECT total(${SIZE}) FROM _trivet_stream WHERE id > ? AND id <= ? AND ${IS_OWN}`;
    const between = [Math.min(before, after), Math.min(Math.max(before, after), this.view.revision)];
    const unsentBytes =
      this.view.unsentBytes + Math.sign(before - after) * Number(this.#file.readNumber(sql, between));
    this.view = { ...this.view, unsentBytes };
    this.#sent = after;
    this.#file.writeMeta("stream_sent", after);
    this.#file.writeMetaLater("stream_unsent", unsentBytes);
  }

  limit({ limitBytes, retainedBytesMax, readersMax }: StreamLimits): void {
    const limits = { limitBytes, retainedBytesMax, readersMax };
    this.#file.writeMeta("stream_limits", JSON.stringify(limits));
    this.view = { ...this.view, ...limits };
  }

  /**
   * Call this after every command. It counts the newly appended messages if `mayHaveGrown` is set, and trims old messages that are due.
   * `confirmed` returns the highest message id that all readers have confirmed.
   */
  settle(timeMs: number, mayHaveGrown: boolean, confirmed: (timeMs: number) => number): void {
    const before = this.view;
    const added = mayHaveGrown ? this.appended : { bytes: 0, ownBytes: 0, last: before.revision };
    if (added.last === 0) return;
    const grown = {
      ...before,
      revision: added.last,
      compactedRevision: before.compactedRevision || this.#findOldest(0),
      bytes: before.bytes + added.bytes,
      unsentBytes: before.unsentBytes + (this.#sent === NOTHING_UNSENT ? 0 : added.ownBytes),
      outboxBytes: this.outbox.bytes,
    };
    const trimmedMax = added.bytes + TRIM_BYTES_MAX;
    const after = this.#trimKept(this.#trim(grown, trimmedMax, timeMs, confirmed), trimmedMax);
    if (COUNTERS.every((name) => after[name] === before[name])) return;
    this.view = after;
    this.#file.writeMetaLater("stream_bytes", after.bytes);
    this.#file.writeMetaLater("stream_first", after.compactedRevision);
    this.#file.writeMetaLater("stream_unsent", after.unsentBytes);
  }

  /** Returns a page of the site's own messages after the id `after`, including those that are kept only for head office. */
  own(after: number): OwnRange & { readonly changes: readonly KvChange[] } {
    const from = Math.max(after, this.#firstRow - 1);
    const page = new ChangePage(OWN_PAGE);
    const end = Math.min(from + OWN_IDS_MAX, this.view.revision);
    readMessages(
      this.#file,
      `_trivet_stream WHERE id > ? AND id <= ? AND ${IS_OWN} ORDER BY id`,
      [from, end],
      page,
    );
    return { changes: page.changes, last: page.cutAfter ?? end, deleted: this.#deleted };
  }

  /** Returns a page of the messages of all topics, starting at id `from`. */
  history(from: number, limits: PageLimits): KvPage {
    const page = new ChangePage(limits);
    const { revision, compactedRevision } = this.view;
    readMessages(
      this.#file,
      "_trivet_stream WHERE id >= ? ORDER BY id",
      [Math.max(from, compactedRevision)],
      page,
    );
    return { changes: page.changes, revision: page.cutAfter ?? revision, compactedRevision };
  }

  /** Trims up to `trimmedMax` bytes of messages that are old or exceed the limit. It deletes their rows, unless they are unsent. */
  #trim(
    view: StreamView,
    trimmedMax: number,
    timeMs: number,
    confirmed: (timeMs: number) => number,
  ): StreamView {
    const { compactedRevision: first, revision: last, limitBytes } = view;
    let bytes = view.bytes;
    let keptFrom = first;
    // A timestamp far in the future also counts as old. Otherwise one message written under a wrong clock would block trimming by age.
    const isSpent = (atMs: number, ms: number): boolean =>
      Math.abs(timeMs - atMs) > ms && keptFrom <= confirmed(timeMs);
    if (first === last || (bytes <= limitBytes && !isSpent(this.#oldestMs, STREAM_AGE_MS + SLACK.ms)))
      return view;
    this.#file.read(
      `SELECT at, ${SIZE} FROM _trivet_stream WHERE id >= ? AND id < ? ORDER BY id`,
      [first, last],
      (row) => {
        const isDue = bytes > limitBytes - SLACK.bytes || isSpent(Number(row.readColumn(0)), STREAM_AGE_MS);
        if (!isDue || view.bytes - bytes >= trimmedMax) return false;
        bytes -= Number(row.readColumn(1));
        keptFrom += 1;
        return true;
      },
    );
    this.#delete(`id >= ? AND id < ? AND (id <= ? OR NOT ${IS_OWN})`, [first, keptFrom, this.#sent]);
    return { ...view, bytes, compactedRevision: this.#findOldest(keptFrom) };
  }

  /** Deletes up to `trimmedMax` bytes of the rows that `#trim` has kept, if head office has them by now, or if too much is unsent. */
  #trimKept(view: StreamView, trimmedMax: number): StreamView {
    let { unsentBytes } = view;
    let freed = 0;
    let last = 0;
    const isDue = (id: number): boolean => id <= this.#sent || unsentBytes > view.limitBytes;
    if (this.#firstRow === view.compactedRevision || !isDue(this.#firstRow)) return view;
    this.#file.read(
      `SELECT id, ${SIZE} FROM _trivet_stream WHERE id < ? ORDER BY id`,
      [view.compactedRevision],
      (row) => {
        const id = Number(row.readColumn(0));
        const size = Number(row.readColumn(1));
        if (!isDue(id)) return false;
        if (id > this.#sent) unsentBytes -= size;
        freed = freed + size;
        last = id;
        return freed < trimmedMax;
      },
    );
    this.#delete("id <= ?", [last]);
    this.#findOldest(view.compactedRevision);
    return { ...view, unsentBytes };
  }

  #delete(condition: string, parameters: readonly SqlValue[]): void {
    const own = this.#file.readNumber(
      `SELECT max(id) FROM _trivet_stream WHERE ${condition} AND ${IS_OWN}`,
      parameters,
    );
    this.#deleted = Math.max(this.#deleted, own ?? 0);
    this.#file.writeMetaLater("stream_deleted", this.#deleted);
    this.#file.run(`DELETE FROM _trivet_stream WHERE ${condition}`, parameters);
  }

  /** Returns the id of the oldest message from the id `from` on, or 0. It also updates `#oldestMs` and `#firstRow`. */
  #findOldest(from: number): number {
    const sql = "SELECT id, at FROM _trivet_stream WHERE id >= ? ORDER BY id LIMIT 1";
    const [id = 0, atMs = 0] =
      this.#file.readRow(sql, [from], (row) => [0, 1].map((at) => Number(row.readColumn(at)))) ?? [];
    this.#firstRow = this.#file.readNumber("SELECT min(id) FROM _trivet_stream") ?? 0;
    this.#oldestMs = atMs;
    return id;
  }
}

/** Adds messages to `page` until it is full. `source` is the SQL after FROM. */
export function readMessages(
  file: DatabaseFile,
  source: string,
  parameters: readonly SqlValue[],
  page: ChangePage,
): void {
  file.read(
    `SELECT id, at, CAST(topic AS BLOB), CAST(payload AS BLOB), details, ${IS_ROW_CHANGE} FROM ${source}`,
    parameters,
    (row) => {
      const blob = (column: number) => row.readColumn(column) as Uint8Array;
      const stored = { atMs: Number(row.readColumn(1)), payload: blob(3), details: blob(4) };
      const event = MESSAGE_BODY.encode(row.readColumn(5) === 1 ? toRowChange(stored) : stored);
      return page.add({ revision: Number(row.readColumn(0)), key: blob(2), event: ownBytes(event) });
    },
  );
}

function toRowChange({ atMs, payload, details }: MessageBody): MessageBody {
  const isFirst = details.length > 0 ? true : undefined;
  return { atMs, payload: hexInvalidText(payload), details: NO_DETAILS, isFirst };
}
