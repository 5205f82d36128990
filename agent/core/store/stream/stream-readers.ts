import { ChangePage } from "../data/kv.ts";
import { READER_BYTES_MAX } from "../data/limits.ts";
import {
  type Account,
  type Agenda,
  type Exceeded,
  HEAD_OFFICE,
  type StepResult,
  type StreamReadRequest,
  type StreamReadResponse,
  type StreamStep,
  type TopicRange,
} from "../data/stream.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { DeviceMessages, RETAINED_SCHEMA } from "./device-messages.ts";
import { readMessages, type StreamTable } from "./stream-table.ts";
import { Usage } from "./usage.ts";
import { WILLS_SCHEMA, Wills } from "./wills.ts";

/** `expires` is in milliseconds since 1970, or NULL. `seen` is the time of the last step, or NULL once the owner has gone. */
export const READERS_SCHEMA = [
  "CREATE TABLE IF NOT EXISTS _trivet_readers (name TEXT PRIMARY KEY, account TEXT, owner INTEGER, position INTEGER, expires INTEGER, seen INTEGER, state BLOB) STRICT",
  RETAINED_SCHEMA,
  WILLS_SCHEMA,
] as const;

/** Finds an account's absent reader that would expire first. Failing that, it finds the one that was seen longest ago, whose box may have died. */
const FIRST_TO_GO = "SELECT name FROM _trivet_readers WHERE account = ? ORDER BY seen, expires, name LIMIT 1";
/** A state of up to this size does not count towards `READER_BYTES_MAX`, because the limit on readers bounds their total. */
const SMALL_STATE_BYTES = 1_024;
const CHARGED_BYTES = `iif(length(state) > ${SMALL_STATE_BYTES}, length(state), 0)`;
const RETAINED_PAGE = { limit: 256, bytesMax: 64 * 1024 };
const DONE: StepResult = { outcome: "done", owner: 0, exceeded: null };

type Step<Kind> = Extract<StreamStep, { kind: Kind }>;

/** Applies `StreamStep`s: stores the stream's named readers, and the messages that publishers send. */
export class StreamReaders {
  readonly #file: DatabaseFile;
  readonly #stream: StreamTable;
  readonly #messages: DeviceMessages;
  readonly #wills: Wills;
  readonly #readers: Usage;
  readonly #states: Usage;
  /** Caches the readers' lowest position and earliest expiry, because every write needs them while a reader is behind. Null if stale. */
  #lowest: readonly number[] | null = null;

  constructor(file: DatabaseFile, stream: StreamTable) {
    this.#file = file;
    this.#stream = stream;
    this.#messages = new DeviceMessages(file, stream);
    this.#wills = new Wills(file, this.#messages);
    this.#readers = new Usage(file, "readers");
    this.#states = new Usage(file, "states");
  }

  /** Applies a step. Before an `open`, the caller must have called `removeExpired` for the same time. */
  run(step: StreamStep, timeMs: number): StepResult {
    switch (step.kind) {
      case "open":
        return this.#open(step, timeMs);
      case "commit":
        return this.#commit(step, timeMs);
      case "release":
        this.#wills.release(step, timeMs);
        return DONE;
      case "forward":
        this.#stream.outbox.forward(step.bytes, timeMs);
        return DONE;
      case "sweep":
        this.#messages.sweep(step.revoked, timeMs);
        // Fence the connection. It may be alive on a box that was cut off, and must then start again so that its client undoes the will.
        for (const name of this.#wills.sweep(step, timeMs))
          this.#file.run("UPDATE _trivet_readers SET owner = 0 WHERE name = ?", [name]);
        return DONE;
    }
  }

  removeExpired(timeMs: number): void {
    this.#remove("expires <= ?", timeMs);
  }

  /** Returns the highest message id that all readers have confirmed, or infinity if there are no readers. */
  readonly confirmed = (timeMs: number): number => {
    this.#lowest ??= ["position", "expires"].map(
      (column) => this.#file.readNumber(`SELECT min(${column}) FROM _trivet_readers`) ?? Infinity,
    );
    const [position = 0, expiresMs = 0] = this.#lowest;
    if (expiresMs > timeMs) return position;
    this.removeExpired(timeMs);
    return this.confirmed(timeMs);
  };

  /** Shifts every reader's expiry and every will's due time by `ms` after the leader's clock has jumped. See `ClockLeapCommand`. */
  moveExpiries(ms: number): void {
    this.#lowest = null;
    this.#file.run("UPDATE _trivet_readers SET expires = expires + ?", [ms]);
    this.#wills.moveDues(ms);
  }

  read(request: Exclude<StreamReadRequest, { readonly kind: "progress" | "own" }>): StreamReadResponse {
    const { kind } = request;
    if (kind === "agenda") return { kind, ...this.#agenda };
    if (kind === "retained") return this.#readRetained(request.ranges);
    const { name } = request;
    const sql = `SELECT name, position, state FROM _trivet_readers WHERE ${name === null ? "name <> ? ORDER BY position, name LIMIT 1" : "name = ?"}`;
    const reader = this.#file.readRow(sql, [name ?? HEAD_OFFICE], (row) => ({
      name: String(row.readColumn(0)),
      position: Number(row.readColumn(1)),
      state: row.readColumn(2) as Uint8Array,
    }));
    return { kind, reader };
  }

  #readRetained(wanted: readonly TopicRange[]): StreamReadResponse {
    const page = new ChangePage(RETAINED_PAGE);
    const ranges = [] as number[];
    for (const [nth, { from, to }] of wanted.entries()) {
      readMessages(
        this.#file,
        "_trivet_retained WHERE topic BETWEEN ? AND ? ORDER BY topic",
        [from, to],
        page,
      );
      while (ranges.length < page.changes.length) ranges.push(nth);
      if (page.isFull) break;
    }
    return { kind: "retained", changes: page.changes, ranges, isCut: page.isFull };
  }

  get #agenda(): Agenda {
    const { brokers, accounts, dueMs } = this.#wills.agenda;
    const firstMs = Math.min(dueMs ?? Infinity, this.#messages.dueMs);
    return {
      brokers,
      accounts: [...new Set([...accounts, ...this.#messages.retained.accounts])],
      dueMs: firstMs === Infinity ? null : firstMs,
    };
  }

  #open(step: Step<"open">, timeMs: number): StepResult {
    const { name, isFresh, lifeMs, state = new Uint8Array(), account, will, brokers = [] } = step;
    const file = this.#file;
    const holder = this.#wills.findHolder(name, brokers);
    if (holder !== null) return { ...DONE, outcome: "held", owner: holder };
    this.#wills.cancel(name, isFresh, timeMs);
    const owner = Number(file.readMeta("stream_owner")) + 1;
    file.writeMeta("stream_owner", owner);
    if (isFresh) this.#remove("name = ?", name);
    const isKnown = this.#find(name) !== null;
    const exceeded = isKnown || account === undefined ? null : this.#makeRoom(account, timeMs);
    if (isKnown || lifeMs !== 0) {
      const position = Math.max(step.position, this.#stream.view.compactedRevision - 1);
      file.run(
        "INSERT INTO _trivet_readers VALUES (?, ?, ?, ?, ? + ?, ?, ?) ON CONFLICT DO UPDATE SET (owner, expires, seen) = (excluded.owner, excluded.expires, excluded.seen)",
        [name, account?.name ?? null, owner, position, timeMs, lifeMs, timeMs, state],
      );
      if (!isKnown) this.#charge(account?.name ?? null, 1, chargedBytesOf(state));
      if (account && will) this.#wills.add(name, owner, will, account);
    }
    if (name === HEAD_OFFICE) this.#stream.outbox.select(step.topics ?? []);
    this.#onChanged(name);
    return { outcome: isKnown ? "resumed" : "done", owner, exceeded };
  }

  /** At a limit, evicts one of the account's own readers if it has used up its share, and otherwise one of the account that has most. */
  #makeRoom(account: Account, timeMs: number): Exceeded | null {
    const exceeded = this.#readers.check(account, 1, this.#stream.view.readersMax);
    if (exceeded === null) return null;
    const loser = exceeded.isShare ? account.name : (this.#readers.accounts[0] ?? "");
    const name = this.#file.readRow(FIRST_TO_GO, [loser], (row) => String(row.readColumn(0))) ?? "";
    this.#wills.publish(name, timeMs);
    this.#remove("name = ?", name);
    return exceeded;
  }

  #commit({ reader, messages, account }: Step<"commit">, timeMs: number): StepResult {
    const stored = reader && this.#find(reader.name);
    if (reader !== null && stored?.owner !== reader.owner) return { ...DONE, outcome: "fenced" };
    const growth = stored && reader?.state ? chargedBytesOf(reader.state) - stored.chargedBytes : 0;
    // A session stays with the account that has created it, even if another token resumes it.
    const payer = account && { ...account, name: stored?.account ?? account.name };
    const exceeded =
      (payer && this.#states.check(payer, growth, READER_BYTES_MAX)) ??
      (account && this.#messages.check(messages, account));
    if (exceeded) return { ...DONE, outcome: "refused", exceeded };
    const result = { ...DONE, exceeded: this.#messages.publish(messages, account, timeMs) };
    if (reader === null || stored === null) return result;
    const { name, position, lifeMs, state = null, isAbsent } = reader;
    if (lifeMs === 0) this.#remove("name = ?", name);
    else {
      this.#file.run(
        "UPDATE _trivet_readers SET position = ?, expires = ? + ?, seen = ?, state = ifnull(?, state) WHERE name = ?",
        [position, timeMs, lifeMs, isAbsent ? null : timeMs, state, name],
      );
      this.#charge(stored.account, 0, growth);
    }
    this.#onChanged(name);
    return result;
  }

  #find(name: string) {
    const sql = `SELECT owner, account, ${CHARGED_BYTES} FROM _trivet_readers WHERE name = ?`;
    return this.#file.readRow(sql, [name], (row) => ({
      owner: Number(row.readColumn(0)),
      account: row.readColumn(1) as string | null,
      chargedBytes: Number(row.readColumn(2)),
    }));
  }

  #onChanged(name: string): void {
    this.#lowest = null;
    if (name === HEAD_OFFICE)
      this.#stream.markSent(
        this.#file.readNumber("SELECT position FROM _trivet_readers WHERE name = ?", [name]),
      );
  }

  #remove(condition: string, parameter: string | number): void {
    this.#lowest = null;
    const removed: [account: string | null, bytes: number][] = [];
    this.#file.read(
      `DELETE FROM _trivet_readers WHERE ${condition} RETURNING account, ${CHARGED_BYTES}`,
      [parameter],
      (row) => removed.push([row.readColumn(0) as string | null, Number(row.readColumn(1))]) > 0,
    );
    for (const [account, bytes] of removed) this.#charge(account, -1, -bytes);
  }

  #charge(account: string | null, readers: number, bytes: number): void {
    this.#readers.add(account, readers);
    this.#states.add(account, bytes);
  }
}

function chargedBytesOf({ length }: Uint8Array): number {
  return length > SMALL_STATE_BYTES ? length : 0;
}
