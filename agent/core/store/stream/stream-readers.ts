import { READER_BYTES_MAX, READERS_MAX, RETAINED_BYTES_MAX } from "../data/limits.ts";
import {
  type NewMessage,
  type ReaderUpdate,
  STEP_OUTCOMES,
  type StreamReadRequest,
  type StreamReadResponse,
  type StreamStep,
} from "../data/stream.ts";
import type { StatementResult } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { readMessages, SIZE, type StreamTable } from "./stream-table.ts";

/** `expires` is in milliseconds since 1970, or NULL. A retained message is a copy of its row in the stream. */
export const READERS_SCHEMA = [
  "CREATE TABLE IF NOT EXISTS _trivet_readers (name TEXT PRIMARY KEY, owner INTEGER, position INTEGER, expires INTEGER, state BLOB) STRICT, WITHOUT ROWID",
  "CREATE TABLE IF NOT EXISTS _trivet_retained (id INTEGER, at INTEGER, topic TEXT PRIMARY KEY, payload ANY, details BLOB) STRICT, WITHOUT ROWID",
] as const;

/** Removes the reader that would expire first. Readers with an empty state go last, because they are probably connected. */
const EVICT =
  "DELETE FROM _trivet_readers WHERE name = (SELECT name FROM _trivet_readers WHERE expires NOT NULL ORDER BY length(state) = 0, expires, name LIMIT 1)";
/** A reader state of up to this size is accepted without checking `READER_BYTES_MAX`, because `READERS_MAX` bounds their total. */
const SMALL_STATE_BYTES = 1_024;
const RETAINED_PAGE = { limit: 256, bytesMax: 64 * 1024 };

type Outcome = (typeof STEP_OUTCOMES)[number];
type Step<Kind> = Extract<StreamStep, { kind: Kind }>;

/** Applies `StreamStep`s: stores the stream's named readers, and the messages that publishers send. */
export class StreamReaders {
  readonly #file: DatabaseFile;
  readonly #stream: StreamTable;
  /** Caches the readers' lowest position and earliest expiry, because every write needs them while a reader is behind. Null if stale. */
  #lowest: readonly number[] | null = null;

  constructor(file: DatabaseFile, stream: StreamTable) {
    this.#file = file;
    this.#stream = stream;
  }

  run(steps: readonly StreamStep[], timeMs: number): StatementResult {
    this.#lowest = null;
    if (steps.some(({ kind }) => kind === "open")) this.#removeExpired(timeMs);
    const values = steps.map((step) => {
      const [outcome, owner] =
        step.kind === "open" ? this.#open(step, timeMs) : [this.#commit(step, timeMs), 0];
      return [STEP_OUTCOMES.indexOf(outcome), owner];
    });
    return { kind: "rows", columns: [], types: [], values };
  }

  /** Returns the highest message id that all readers have confirmed, or infinity if there are no readers. */
  readonly confirmed = (timeMs: number): number => {
    this.#lowest ??= ["position", "expires"].map(
      (column) => this.#file.readNumber(`SELECT min(${column}) FROM _trivet_readers`) ?? Infinity,
    );
    const [position = 0, expiresMs = 0] = this.#lowest;
    if (expiresMs > timeMs) return position;
    this.#removeExpired(timeMs);
    return this.confirmed(timeMs);
  };

  /** Shifts every reader's expiry by `ms` after the leader's clock has jumped. See `ClockLeapCommand`. */
  moveExpiries(ms: number): void {
    this.#lowest = null;
    this.#file.run("UPDATE _trivet_readers SET expires = expires + ?", [ms]);
  }

  read(request: Exclude<StreamReadRequest, { readonly kind: "progress" }>): StreamReadResponse {
    const { kind } = request;
    if (kind === "retained") {
      const source = "_trivet_retained WHERE topic BETWEEN ? AND ? ORDER BY topic";
      const page = readMessages(this.#file, source, [request.from, request.to], RETAINED_PAGE);
      return { kind, changes: page.changes, isCut: page.cutAfter !== null };
    }
    const { name } = request;
    const sql = `SELECT name, position, state FROM _trivet_readers ${name === null ? "ORDER BY position LIMIT 1" : "WHERE name = ?"}`;
    const reader = this.#file.readRow(sql, name === null ? [] : [name], (row) => ({
      name: String(row.readColumn(0)),
      position: Number(row.readColumn(1)),
      state: row.readColumn(2) as Uint8Array,
    }));
    return { kind, reader };
  }

  #removeExpired(timeMs: number): void {
    this.#lowest = null;
    this.#file.run("DELETE FROM _trivet_readers WHERE expires <= ?", [timeMs]);
  }

  #open(
    { name, isFresh, position, lifeMs, state = new Uint8Array() }: Step<"open">,
    timeMs: number,
  ): [Outcome, number] {
    const file = this.#file;
    const owner = Number(file.readMeta("stream_owner")) + 1;
    file.writeMeta("stream_owner", owner);
    if (isFresh) this.#remove(name);
    const isKnown = this.#ownerOf(name) !== null;
    if (!isKnown && lifeMs === 0) return ["done", owner];
    if (!isKnown && Number(file.readNumber("SELECT count(*) FROM _trivet_readers")) >= READERS_MAX)
      file.run(EVICT);
    file.run(
      "INSERT INTO _trivet_readers VALUES (?, ?, ?, ? + ?, ?) ON CONFLICT DO UPDATE SET owner = excluded.owner, expires = excluded.expires",
      [name, owner, Math.max(position, this.#stream.view.compactedRevision - 1), timeMs, lifeMs, state],
    );
    return [isKnown ? "resumed" : "done", owner];
  }

  #commit({ reader, messages }: Step<"commit">, timeMs: number): Outcome {
    if (reader !== null && this.#ownerOf(reader.name) !== reader.owner) return "fenced";
    if ((reader !== null && !this.#fits(reader)) || !this.#reserveRetained(messages)) return "full";
    for (const message of messages) this.#publish(message, timeMs);
    if (reader === null) return "done";
    const { name, position, lifeMs, state = null } = reader;
    if (lifeMs === 0) this.#remove(name);
    else
      this.#file.run(
        "UPDATE _trivet_readers SET position = ?, expires = ? + ?, state = ifnull(?, state) WHERE name = ?",
        [position, timeMs, lifeMs, state, name],
      );
    return "done";
  }

  #fits({ name, state }: ReaderUpdate): boolean {
    if (state === undefined || state.length <= SMALL_STATE_BYTES) return true;
    // Small states may push the total over the limit. A large state must still be allowed to keep its size, or to shrink.
    const own = Number(
      this.#file.readNumber("SELECT length(state) FROM _trivet_readers WHERE name = ?", [name]),
    );
    if (state.length <= own) return true;
    const total = Number(this.#file.readNumber("SELECT total(length(state)) FROM _trivet_readers"));
    return total - own + state.length <= READER_BYTES_MAX;
  }

  /** Updates the total size of retained messages for `messages`. Returns false, and changes nothing, if it would grow past its limit. */
  #reserveRetained(messages: readonly NewMessage[]): boolean {
    const file = this.#file;
    const newest = new Map(messages.filter(({ isRetained }) => isRetained).map((each) => [each.topic, each]));
    let added = 0;
    for (const { topic, payload, details } of newest.values()) {
      const sql = `SELECT iif(length(payload), ${SIZE}, 0) - (SELECT total(${SIZE}) FROM _trivet_retained WHERE topic = ?1) FROM (SELECT ?1 topic, ?2 payload, ?3 details)`;
      added += Number(file.readNumber(sql, [topic, payload, details]));
    }
    if (added === 0) return true;
    const bytes = Number(file.readMeta("retained_bytes")) + added;
    if (bytes <= RETAINED_BYTES_MAX) file.writeMeta("retained_bytes", bytes);
    return bytes <= RETAINED_BYTES_MAX;
  }

  #publish({ topic, payload, details, isRetained }: NewMessage, timeMs: number): void {
    this.#stream.append(topic, payload, timeMs, details);
    if (!isRetained) return;
    if (payload.length === 0) this.#file.run("DELETE FROM _trivet_retained WHERE topic = ?", [topic]);
    else
      this.#file.run("REPLACE INTO _trivet_retained SELECT * FROM _trivet_stream ORDER BY id DESC LIMIT 1");
  }

  #ownerOf(name: string): number | null {
    return this.#file.readNumber("SELECT owner FROM _trivet_readers WHERE name = ?", [name]);
  }

  #remove(name: string): void {
    this.#file.run("DELETE FROM _trivet_readers WHERE name = ?", [name]);
  }
}
