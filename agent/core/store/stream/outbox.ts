import { matchesTopic } from "../../../platform/text/topic-filter.ts";
import { type Account, type Exceeded, LOST_TOPIC, type NewMessage, OUTBOX_TOPIC } from "../data/stream.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { Usage } from "./usage.ts";

/** `id` and `at` are those of the original in the stream. */
export const OUTBOX_SCHEMA =
  "CREATE TABLE IF NOT EXISTS _trivet_outbox (account TEXT, id INTEGER, at INTEGER, size INTEGER, topic TEXT, payload BLOB, PRIMARY KEY (account, id)) STRICT";

/** Roughly what SQLite needs for a row's numbers and its index entry. This affects the replicated data, so it must never change. */
const ROW_BYTES = 40;
const DROP_OLDEST =
  "DELETE FROM _trivet_outbox WHERE account = ?1 AND id = (SELECT min(id) FROM _trivet_outbox WHERE account = ?1) RETURNING account, -size";
const IS_CHOSEN = "rowid IN (SELECT value FROM json_each(?))";

/**
 * Holds a copy of each device's message that is meant for head office.
 *
 * Head office gets the stream in order, so a flood in the stream would delay every later sale. The sender therefore skips the devices'
 * messages. Whenever it has caught up, it has a few copies appended to the stream, where they travel like the site's own messages. A full
 * outbox drops its oldest copies, and never refuses a message, so the site's own MQTT does not depend on head office.
 */
export class Outbox {
  readonly #file: DatabaseFile;
  readonly #bytes: Usage;
  /** The number of each account's dropped messages that head office has not been told of. */
  readonly #dropped: Usage<"dropped">;
  #filters: readonly string[];

  constructor(file: DatabaseFile) {
    this.#file = file;
    this.#bytes = new Usage(file, "outbox");
    this.#dropped = new Usage(file, "dropped");
    this.#filters = JSON.parse(String(file.readMeta("outbox_topics") ?? "[]"));
  }

  get bytes(): number {
    return this.#bytes.total;
  }

  /** Sets the topic filters of the messages to copy. Without any, the waiting copies are deleted. */
  select(filters: readonly string[]): void {
    this.#filters = filters;
    this.#file.writeMeta("outbox_topics", JSON.stringify(filters));
    if (filters.length > 0) return;
    this.#file.run("DELETE FROM _trivet_outbox");
    for (const usage of [this.#bytes, this.#dropped])
      for (const name of usage.accounts) usage.add(name, -usage.amountOf(name));
  }

  /** Call this right after appending a device's message to the stream. Returns the limit for which older copies were dropped, or null. */
  offer({ topic, payload }: NewMessage, account: Account, limitBytes: number): Exceeded | null {
    if (!this.#filters.some((filter) => matchesTopic(filter, topic))) return null;
    const size = Buffer.byteLength(account.name + topic) + payload.length + ROW_BYTES;
    const exceeded = this.#makeRoom(account, size, limitBytes);
    this.#file.run(
      "INSERT INTO _trivet_outbox SELECT account, id, at, ?, topic, payload FROM _trivet_stream ORDER BY id DESC LIMIT 1",
      [size],
    );
    this.#bytes.add(account.name, size);
    return exceeded;
  }

  /**
   * Moves about `bytes` of copies to the stream, after a notice for each account that has lost some. The account with the smallest backlog
   * is served first, so that one device's flood does not delay the alarms of other tokens.
   */
  forward(bytes: number, timeMs: number): void {
    const file = this.#file;
    const insert = "INSERT INTO _trivet_stream (at, topic, payload)";
    for (const token of this.#dropped.accounts) {
      const count = this.#dropped.amountOf(token);
      file.run(`${insert} VALUES (?, ?, ?)`, [
        timeMs,
        OUTBOX_TOPIC + LOST_TOPIC,
        JSON.stringify({ token, count }),
      ]);
      this.#dropped.add(token, -count);
    }
    const rowids: number[] = [];
    let left = bytes;
    for (const account of this.#bytes.accounts.toReversed()) {
      if (left <= 0) break;
      file.read("SELECT rowid, size FROM _trivet_outbox WHERE account = ? ORDER BY id", [account], (row) => {
        rowids.push(Number(row.readColumn(0)));
        left -= Number(row.readColumn(1));
        return left > 0;
      });
    }
    const chosen = [JSON.stringify(rowids)];
    file.run(
      `${insert} SELECT at, '${OUTBOX_TOPIC}' || topic, payload FROM _trivet_outbox WHERE ${IS_CHOSEN} ORDER BY id`,
      chosen,
    );
    this.#bytes.addRows(`DELETE FROM _trivet_outbox WHERE ${IS_CHOSEN} RETURNING account, -size`, chosen);
  }

  /**
   * Drops the account's own oldest copies if it has used up its share, and otherwise those of the account that has most. It frees little
   * more than twice `size`, so that no write waits for a large backlog to be deleted after the limit was lowered.
   */
  #makeRoom(account: Account, size: number, limitBytes: number): Exceeded | null {
    let cause: Exceeded | null = null;
    for (const floor = this.bytes - 2 * size; this.bytes > floor;) {
      // An account may always have one message, even if that exceeds its share.
      const share = this.#bytes.amountOf(account.name) === 0 ? 100 : account.share;
      const exceeded = this.#bytes.check({ ...account, share }, size, limitBytes);
      const loser = exceeded?.isShare ? account.name : this.#bytes.accounts[0];
      if (exceeded === null || loser === undefined) break;
      this.#bytes.addRows(DROP_OLDEST, [loser]);
      this.#dropped.add(loser, 1);
      cause = exceeded;
    }
    return cause;
  }
}
