import type { Account, Exceeded, NewMessage } from "../data/stream.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { SIZE, type StreamTable, sizeOf } from "./stream-table.ts";
import { Usage } from "./usage.ts";

/** A retained message is a copy of its row in the stream. `expires` is in milliseconds since 1970, or NULL. */
export const RETAINED_SCHEMA =
  "CREATE TABLE IF NOT EXISTS _trivet_retained (expires INTEGER, id INTEGER, at INTEGER, account TEXT, topic TEXT PRIMARY KEY, payload ANY, details BLOB) STRICT";

/** Expiries are rounded up to a multiple of this, because each sweep for them reads the whole table. Readers hide the message meanwhile. */
const EXPIRY_STEP_MS = 10_000;
/** One sweep deletes at most this many messages for each reason, because other writes wait for it. */
const SWEPT_MAX = 5_000;

/** Publishes messages within their account's limits, and keeps the retained ones. */
export class DeviceMessages {
  readonly retained: Usage;
  readonly #file: DatabaseFile;
  readonly #stream: StreamTable;
  /** No retained message expires before this time. Null until the table has been searched. */
  #dueMs: number | null = null;

  constructor(file: DatabaseFile, stream: StreamTable) {
    this.#file = file;
    this.#stream = stream;
    this.retained = new Usage(file, "retained");
  }

  get dueMs(): number {
    this.#dueMs ??= this.#file.readNumber("SELECT min(expires) FROM _trivet_retained") ?? Infinity;
    return this.#dueMs;
  }

  /** Returns the limit that the retained ones among `messages` would exceed, or null. */
  check(messages: readonly NewMessage[], account: Account): Exceeded | null {
    const newest = new Map(messages.filter(({ isRetained }) => isRetained).map((each) => [each.topic, each]));
    const replaced = `SELECT ${SIZE} FROM _trivet_retained WHERE topic = ? AND account = ?`;
    let added = 0;
    for (const [topic, message] of newest) {
      if (message.payload.length > 0) added += sizeOf(message, account.name);
      added -= this.#file.readNumber(replaced, [topic, account.name]) ?? 0;
    }
    return this.retained.check(account, added, this.#stream.view.retainedBytesMax);
  }

  /** Publishes messages that have passed `check`. Returns the limit for which the outbox has dropped older ones, or null. */
  publish(messages: readonly NewMessage[], account: Account | undefined, timeMs: number): Exceeded | null {
    const stream = this.#stream;
    const name = account?.name ?? null;
    let exceeded: Exceeded | null = null;
    for (const message of messages) {
      stream.publish(message, name, timeMs);
      if (message.isRetained) this.#retain(message, name, timeMs);
      if (account) exceeded = stream.outbox.offer(message, account, stream.view.limitBytes / 2) ?? exceeded;
    }
    return exceeded;
  }

  /** Nobody can repeat a will. So if there is no room to retain it, it is still published, and the value that it contradicts is removed. */
  publishWill(will: NewMessage, account: Account, timeMs: number): void {
    const fits = this.check([will], account) === null;
    if (!fits) this.#delete("topic = ?", will.topic);
    this.publish([fits ? will : { ...will, isRetained: false }], account, timeMs);
  }

  sweep(revoked: readonly string[], timeMs: number): void {
    const some = (condition: string): string =>
      `topic IN (SELECT topic FROM _trivet_retained WHERE ${condition} ORDER BY rowid LIMIT ${SWEPT_MAX})`;
    for (const account of revoked) this.#delete(some("account = ?"), account);
    if (this.dueMs > timeMs) return;
    this.#delete(some("expires <= ?"), timeMs);
    this.#dueMs = null;
  }

  #retain(message: NewMessage, account: string | null, timeMs: number): void {
    const { topic, payload, lifeMs } = message;
    this.#delete("topic = ?", topic);
    if (payload.length === 0) return;
    const expiresMs = lifeMs ? Math.ceil((timeMs + lifeMs) / EXPIRY_STEP_MS) * EXPIRY_STEP_MS : null;
    this.#file.run("INSERT INTO _trivet_retained SELECT ?, * FROM _trivet_stream ORDER BY id DESC LIMIT 1", [
      expiresMs,
    ]);
    this.retained.add(account, sizeOf(message, account));
    if (expiresMs !== null && this.#dueMs !== null) this.#dueMs = Math.min(this.#dueMs, expiresMs);
  }

  #delete(condition: string, parameter: string | number): void {
    this.retained.addRows(`DELETE FROM _trivet_retained WHERE ${condition} RETURNING account, -(${SIZE})`, [
      parameter,
    ]);
  }
}
