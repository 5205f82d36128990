import { ownBytes } from "../../../platform/encoding/codec.ts";
import { ChangePage, type KvPage, type PageLimits } from "../data/kv.ts";
import { STREAM_AGE_MS, STREAM_LIMITS } from "../data/limits.ts";
import { hexInvalidText } from "../data/row-change.ts";
import {
  type Account,
  type Exceeded,
  MESSAGE_BODY,
  type NewMessage,
  ROWS_TOPIC,
  type StreamLimits,
  type StreamView,
} from "../data/stream.ts";
import type { SqlValue } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { USAGE_SCHEMA, Usage } from "./usage.ts";

/**
 * `at` is in milliseconds since 1970. Triggers rely on its default, because SQLite's clock shows the log entry's time while they run.
 * `account` is NULL unless a device has published the message.
 */
export const STREAM_SCHEMA = [
  "CREATE TABLE IF NOT EXISTS _trivet_stream (id INTEGER PRIMARY KEY, at INTEGER NOT NULL DEFAULT (round(unixepoch('subsec') * 1000)), account TEXT, topic TEXT NOT NULL, payload ANY NOT NULL, details BLOB NOT NULL DEFAULT x'') STRICT",
  "INSERT INTO _trivet_meta VALUES ('stream_bytes', 0) ON CONFLICT DO NOTHING",
  USAGE_SCHEMA,
] as const;

// The next three constants affect the replicated data, so they must never change.
/** SQL for a message's size. The 20 bytes are roughly what SQLite needs for the id, the time and the header. */
export const SIZE =
  "ifnull(octet_length(account), 0) + octet_length(topic) + octet_length(payload) + octet_length(details) + 20";
/** Trimming runs in batches: it starts `SLACK.ms` after a message expires, and frees `SLACK.bytes` more than the size limit requires. */
const SLACK = { ms: 60_000, bytes: 16 * 1024 };
/** A command trims at most the bytes that it appended plus this many, so that no write waits for a large backlog to be deleted. */
const TRIM_BYTES_MAX = 256 * 1024;

const COUNT_APPENDED = `SELECT total(${SIZE}), max(id) FROM _trivet_stream WHERE id > ?`;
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
 * The devices' messages that follow head office's position are "unsent". They have a limit of their own, and do not count towards the
 * stream's. So only the site's own row changes can push an unsent row change out of the stream.
 */
export class StreamTable {
  readonly #file: DatabaseFile;
  /** Only `settle` and `limit` change this. Dry runs call neither, so a rollback cannot make it stale. */
  view: StreamView;
  readonly #unsent: Usage;
  /** The id of the last message that head office has confirmed. */
  #sent: number;
  #oldestMs = 0;

  constructor(file: DatabaseFile) {
    this.#file = file;
    this.#unsent = new Usage(file, "unsent");
    this.#sent = Number(file.readMeta("stream_sent") ?? NOTHING_UNSENT);
    const limits = file.readMeta("stream_limits");
    this.view = {
      revision: file.readNumber("SELECT max(id) FROM _trivet_stream") ?? 0,
      compactedRevision: this.#findOldest(),
      bytes: Number(file.readMeta("stream_bytes")),
      unsentBytes: this.#unsent.total,
      ...(limits === null ? STREAM_LIMITS : (JSON.parse(String(limits)) as StreamLimits)),
    };
  }

  /** The size of the messages that `settle` has not counted yet, and the id of the newest message. */
  get appended(): { readonly bytes: number; readonly last: number } {
    const { revision } = this.view;
    const found = this.#file.readRow(COUNT_APPENDED, [revision], (row) => [
      row.readColumn(0),
      row.readColumn(1),
    ]);
    return { bytes: Number(found?.[0]), last: Number(found?.[1] ?? revision) };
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
    if (this.#sent !== NOTHING_UNSENT) this.#unsent.add(account, sizeOf(message, account));
  }

  /** Returns null if the account may publish. Its next messages may overshoot the limit, so that a large one is not refused for ever. */
  checkUnsent(account: Account): Exceeded | null {
    return this.#unsent.check(account, 1, this.view.limitBytes / 2);
  }

  /** Records head office's position, which may also move back. It is null if the site sends nothing. */
  markSent(position: number | null): void {
    const [before, after] = [this.#sent, position ?? NOTHING_UNSENT];
    this.#countUnsent(Math.min(before, after), Math.max(before, after), Math.sign(before - after));
    this.#sent = after;
    this.#file.writeMeta("stream_sent", after);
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
    const { bytes: added, last } = mayHaveGrown ? this.appended : { bytes: 0, last: before.revision };
    if (last === 0) return;
    const first = before.compactedRevision || this.#findOldest();
    let [bytes, keptFrom] = [before.bytes + added, first];
    let excess = bytes - this.#unsent.total - before.limitBytes;
    // A timestamp far in the future also counts as old. Otherwise one message written under a wrong clock would block trimming by age.
    const isSpent = (atMs: number, ms: number): boolean =>
      Math.abs(timeMs - atMs) > ms && keptFrom <= confirmed(timeMs);
    if (first < last && (excess > 0 || isSpent(this.#oldestMs, STREAM_AGE_MS + SLACK.ms))) {
      const floor = before.bytes - TRIM_BYTES_MAX;
      const sql = `SELECT at, ${SIZE}, account IS NULL OR id <= ? FROM _trivet_stream WHERE id < ? ORDER BY id`;
      // Take the slack only from messages that head office has, or it could cost a sale although the stream is within its limit.
      const slack = (): number => (keptFrom <= this.#sent ? SLACK.bytes : 0);
      this.#file.read(sql, [this.#sent, last], (row) => {
        const isDue = excess + slack() > 0 || isSpent(Number(row.readColumn(0)), STREAM_AGE_MS);
        if (!isDue || bytes <= floor) return false;
        const size = Number(row.readColumn(1));
        bytes -= size;
        if (row.readColumn(2) === 1) excess -= size;
        keptFrom += 1;
        return true;
      });
      this.#countUnsent(this.#sent, keptFrom - 1, -1);
      this.#file.run("DELETE FROM _trivet_stream WHERE id < ?", [keptFrom]);
      this.#findOldest();
    }
    const unsentBytes = this.#unsent.total;
    if (last === before.revision && keptFrom === first && unsentBytes === before.unsentBytes) return;
    this.#file.writeMetaLater("stream_bytes", bytes);
    this.view = { ...before, revision: last, compactedRevision: keptFrom, bytes, unsentBytes };
  }

  /** Returns a page of the messages of all topics, starting at id `from`. */
  history(from: number, limits: PageLimits): KvPage {
    const page = new ChangePage(limits);
    readMessages(this.#file, "_trivet_stream WHERE id >= ? ORDER BY id", [from], page);
    const { revision, compactedRevision } = this.view;
    return { changes: page.changes, revision: page.cutAfter ?? revision, compactedRevision };
  }

  /** Adds the devices' messages after the id `after`, up to `last`, to the unsent ones. A `sign` of -1 subtracts them. */
  #countUnsent(after: number, last: number, sign: number): void {
    const sql = `SELECT account, ? * total(${SIZE}) FROM _trivet_stream WHERE id > ? AND id <= ? AND account NOT NULL GROUP BY account`;
    if (after < last) this.#unsent.addRows(sql, [sign, after, last]);
  }

  /** Returns the id of the oldest message, or 0, and remembers its time. */
  #findOldest(): number {
    const sql = "SELECT id, at FROM _trivet_stream ORDER BY id LIMIT 1";
    const [id = 0, atMs = 0] =
      this.#file.readRow(sql, [], (row) => [0, 1].map((at) => Number(row.readColumn(at)))) ?? [];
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
    `SELECT id, at, CAST(topic AS BLOB), CAST(payload AS BLOB), details, topic GLOB '${ROWS_TOPIC}*' FROM ${source}`,
    parameters,
    (row) => {
      const blob = (column: number) => row.readColumn(column) as Uint8Array;
      const event = MESSAGE_BODY.encode({
        atMs: Number(row.readColumn(1)),
        payload: row.readColumn(5) === 1 ? hexInvalidText(blob(3)) : blob(3),
        details: blob(4),
      });
      return page.add({ revision: Number(row.readColumn(0)), key: blob(2), event: ownBytes(event) });
    },
  );
}
