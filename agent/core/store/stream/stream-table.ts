import { ownBytes } from "../../../platform/codec.ts";
import { ChangePage, type KvPage, type PageLimits } from "../data/kv.ts";
import { STREAM_AGE_MS, STREAM_BYTES } from "../data/limits.ts";
import { hexInvalidText } from "../data/row-change.ts";
import { MESSAGE_BODY, ROWS_TOPIC, type StreamView } from "../data/stream.ts";
import type { SqlValue } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";

/** `at` is in milliseconds since 1970. Triggers rely on its default, because SQLite's clock shows the log entry's time while they run. */
export const STREAM_SCHEMA = [
  "CREATE TABLE IF NOT EXISTS _trivet_stream (id INTEGER PRIMARY KEY, at INTEGER NOT NULL DEFAULT (round(unixepoch('subsec') * 1000)), topic TEXT NOT NULL, payload ANY NOT NULL, details BLOB NOT NULL DEFAULT x'') STRICT",
  "INSERT INTO _trivet_meta VALUES ('stream_bytes', 0) ON CONFLICT DO NOTHING",
] as const;

// The next three constants affect the replicated data, so they must never change.
/** SQL for a message's size. The 20 bytes are roughly what SQLite needs for the id, the time and the header. */
export const SIZE = "octet_length(topic) + octet_length(payload) + octet_length(details) + 20";
/** Trimming runs in batches: it starts `SLACK.ms` after a message expires, and frees `SLACK.bytes` more than the size limit requires. */
const SLACK = { ms: 60_000, bytes: 16 * 1024 };
/** A command trims at most the bytes that it appended plus this many, so that no write waits for a large backlog to be deleted. */
const TRIM_BYTES_MAX = 256 * 1024;

const COUNT_APPENDED = `SELECT total(${SIZE}), max(id) FROM _trivet_stream WHERE id > ?`;

/**
 * Stores the stream's messages, and keeps them within the size limit. Trimming happens while commands are applied, and depends only on the
 * log, so all nodes have the same messages. The newest message always stays, so that SQLite never uses an id again.
 */
export class StreamTable {
  readonly #file: DatabaseFile;
  /** Only `settle` and `limit` change this. Dry runs call neither, so a rollback cannot make it stale. */
  view: StreamView;
  #oldestMs = 0;

  constructor(file: DatabaseFile) {
    this.#file = file;
    this.view = {
      revision: file.readNumber("SELECT max(id) FROM _trivet_stream") ?? 0,
      compactedRevision: this.#findOldest(),
      bytes: Number(file.readMeta("stream_bytes")),
      limitBytes: Number(file.readMeta("stream_limit") ?? STREAM_BYTES),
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

  append(
    topic: string,
    payload: string | Uint8Array,
    atMs: number,
    details: Uint8Array = new Uint8Array(),
  ): void {
    this.#file.run("INSERT INTO _trivet_stream VALUES (NULL, ?, ?, ?, ?)", [atMs, topic, payload, details]);
  }

  limit(limitBytes: number): void {
    this.#file.writeMeta("stream_limit", limitBytes);
    this.view = { ...this.view, limitBytes };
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
    // A timestamp far in the future also counts as old. Otherwise one message written under a wrong clock would block trimming by age.
    const isSpent = (atMs: number, ms: number): boolean =>
      Math.abs(timeMs - atMs) > ms && keptFrom <= confirmed(timeMs);
    if (first < last && (bytes > before.limitBytes || isSpent(this.#oldestMs, STREAM_AGE_MS + SLACK.ms))) {
      const floor = before.bytes - TRIM_BYTES_MAX;
      this.#file.read(`SELECT at, ${SIZE} FROM _trivet_stream WHERE id < ? ORDER BY id`, [last], (row) => {
        const isDue =
          bytes > before.limitBytes - SLACK.bytes || isSpent(Number(row.readColumn(0)), STREAM_AGE_MS);
        if (!isDue || bytes <= floor) return false;
        bytes -= Number(row.readColumn(1));
        keptFrom += 1;
        return true;
      });
      this.#file.run("DELETE FROM _trivet_stream WHERE id < ?", [keptFrom]);
      this.#findOldest();
    }
    if (last === before.revision && keptFrom === first) return;
    this.#file.writeMetaLater("stream_bytes", bytes);
    this.view = { revision: last, compactedRevision: keptFrom, bytes, limitBytes: before.limitBytes };
  }

  /** Returns a page of the messages of all topics, starting at id `from`. */
  history(from: number, limits: PageLimits): KvPage {
    const page = readMessages(this.#file, "_trivet_stream WHERE id >= ? ORDER BY id", [from], limits);
    const { revision, compactedRevision } = this.view;
    return { changes: page.changes, revision: page.cutAfter ?? revision, compactedRevision };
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

/** Reads a page of messages. `source` is the SQL after FROM. */
export function readMessages(
  file: DatabaseFile,
  source: string,
  parameters: readonly SqlValue[],
  limits: PageLimits,
): ChangePage {
  const page = new ChangePage(limits);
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
  return page;
}
