import type { Account, Agenda, StreamStep, Will } from "../data/stream.ts";
import { NEW_MESSAGE } from "../data/stream-request.ts";
import type { SqlValue } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import type { DeviceMessages } from "./device-messages.ts";

/**
 * `name` and `owner` are those of the reader. `due` is in milliseconds since 1970. A will is in one of three states:
 * - held by a connection: it has a `broker` and no `due`.
 * - orphaned, because its broker has gone: it has both.
 * - released by its connection, and waiting for its delay: it has a `due` and no `broker`.
 */
export const WILLS_SCHEMA =
  "CREATE TABLE IF NOT EXISTS _trivet_wills (name TEXT PRIMARY KEY, owner INTEGER, broker TEXT, connection INTEGER, grace INTEGER, due INTEGER, account TEXT, share INTEGER, message BLOB) STRICT";

/** One sweep publishes at most this many wills, because other writes wait for it. */
const SWEPT_MAX = 1_000;
const IS_RUNNING = "broker IN (SELECT value FROM json_each(?1))";

type Step<Kind> = Extract<StreamStep, { kind: Kind }>;

/** Keeps the wills of MQTT clients, so that each is published at most once, even if its box dies. */
export class Wills {
  readonly #file: DatabaseFile;
  readonly #messages: DeviceMessages;
  /** Null if it is stale. The leader asks for it every second. */
  #agenda: Agenda | null = null;

  constructor(file: DatabaseFile, messages: DeviceMessages) {
    this.#file = file;
    this.#messages = messages;
  }

  get agenda(): Agenda {
    this.#agenda ??= {
      brokers: this.#rows(
        "SELECT DISTINCT broker, due IS NULL FROM _trivet_wills WHERE broker NOT NULL",
        2,
      ).map(([id, isRunning]) => [String(id), isRunning === 1]),
      accounts: this.#rows("SELECT DISTINCT account FROM _trivet_wills", 1).map(String),
      dueMs: this.#file.readNumber("SELECT min(due) FROM _trivet_wills"),
    };
    return this.#agenda;
  }

  /** Returns the reader's owner whose will one of `brokers` holds, or null. */
  findHolder(name: string, brokers: readonly string[]): number | null {
    const sql = `SELECT owner FROM _trivet_wills WHERE name = ?2 AND due IS NULL AND ${IS_RUNNING}`;
    return this.#file.readNumber(sql, [JSON.stringify(brokers), name]);
  }

  /** Call this when a client has come back. A delayed will is published only if the client ends its session [MQTT5-3.1.2-8]. */
  cancel(name: string, isFresh: boolean, timeMs: number): void {
    if (isFresh) this.#publish("name = ? AND broker IS NULL", [name], timeMs);
    this.#run("DELETE FROM _trivet_wills WHERE name = ?", [name]);
  }

  add(name: string, owner: number, { broker, connection, graceMs, message }: Will, account: Account): void {
    this.#run("INSERT INTO _trivet_wills VALUES (?, ?, ?, ?, ?, NULL, ?, ?, ?)", [
      name,
      owner,
      broker,
      connection,
      graceMs,
      account.name,
      account.share,
      NEW_MESSAGE.encode(message),
    ]);
  }

  /** Publishes the reader's will, if it has one. */
  publish(name: string, timeMs: number): void {
    this.#publish("name = ?", [name], timeMs);
  }

  release({ name, broker, connection, afterMs }: Step<"release">, timeMs: number): void {
    const isHeld = "name = ? AND broker = ? AND connection = ?";
    const holder = [name, broker, connection];
    if (afterMs === 0) this.#publish(isHeld, holder, timeMs);
    else if (afterMs === null) this.#run(`DELETE FROM _trivet_wills WHERE ${isHeld}`, holder);
    else
      this.#run(`UPDATE _trivet_wills SET broker = NULL, due = ? WHERE ${isHeld}`, [
        timeMs + afterMs,
        ...holder,
      ]);
  }

  /** Returns the readers whose wills have fallen due. */
  sweep({ brokers, revoked }: Step<"sweep">, timeMs: number): readonly string[] {
    for (const account of revoked) this.#run("DELETE FROM _trivet_wills WHERE account = ?", [account]);
    this.#run(
      `UPDATE _trivet_wills SET due = iif(due IS NULL, ?2 + grace, NULL) WHERE broker NOT NULL AND (due IS NULL) <> (${IS_RUNNING})`,
      [JSON.stringify(brokers), timeMs],
    );
    return this.#publish("due <= ?", [timeMs], timeMs);
  }

  /** See `StreamReaders.moveExpiries`. */
  moveDues(ms: number): void {
    this.#run("UPDATE _trivet_wills SET due = due + ?", [ms]);
  }

  /** Publishes and removes the wills that meet the condition, and returns their readers. */
  #publish(condition: string, parameters: readonly SqlValue[], timeMs: number): readonly string[] {
    const sql = `SELECT name, account, share, message FROM _trivet_wills WHERE ${condition} ORDER BY due, name LIMIT ${SWEPT_MAX}`;
    return this.#rows(sql, 4, parameters).map(([name, account, share, message]) => {
      const charged = { name: String(account), share: Number(share) };
      this.#messages.publishWill(NEW_MESSAGE.decode(message as Uint8Array), charged, timeMs);
      this.#run("DELETE FROM _trivet_wills WHERE name = ?", [String(name)]);
      return String(name);
    });
  }

  #run(sql: string, parameters: readonly SqlValue[]): void {
    this.#agenda = null;
    this.#file.run(sql, parameters);
  }

  #rows(sql: string, length: number, parameters: readonly SqlValue[] = []): readonly (readonly SqlValue[])[] {
    const rows: SqlValue[][] = [];
    this.#file.read(
      sql,
      parameters,
      (row) => rows.push(Array.from({ length }, (_, at) => row.readColumn(at))) > 0,
    );
    return rows;
  }
}
