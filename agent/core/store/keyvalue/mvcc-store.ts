import type { Integer } from "../../../platform/encoding/protobuf.ts";
import {
  ChangePage,
  createChange,
  isOpen,
  type KvChange,
  KvError,
  type KvPage,
  type PageLimits,
} from "../data/kv.ts";
import type { KeyRange, KeyValue } from "../data/kv-messages.ts";
import { EVENT_BYTES } from "../data/limits.ts";
import type { SqlValue } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import type { PreparedStatement } from "../engine/prepared-statement.ts";

/**
 * Returns the schema of a store of keys and values with history (multi-version concurrency control, as in etcd):
 *
 *     _trivet_NAME        the current state, one row per key
 *     _trivet_NAME_log    one row per change, including the key's previous state
 *
 * A log row's `id` is the revision times 2^20, plus the change's position in that revision. A deletion has no `value`, and a new key has no
 * `prev_revision`. The state at revision R is the current state with all later changes undone. Compaction deletes one range of ids.
 */
export function mvccSchema(name: string): readonly string[] {
  return [
    `CREATE TABLE IF NOT EXISTS _trivet_${name} (id INTEGER PRIMARY KEY, key BLOB NOT NULL UNIQUE, revision INTEGER NOT NULL, created INTEGER NOT NULL, version INTEGER NOT NULL, lease INTEGER NOT NULL, value BLOB NOT NULL) STRICT`,
    `CREATE TABLE IF NOT EXISTS _trivet_${name}_log (id INTEGER PRIMARY KEY, key BLOB NOT NULL, created INTEGER NOT NULL, version INTEGER NOT NULL, lease INTEGER NOT NULL, value BLOB, prev_revision INTEGER, prev_created INTEGER, prev_version INTEGER, prev_lease INTEGER, prev_value BLOB) STRICT`,
  ];
}

/** A history row's id holds the revision in its high bits, and the change's position in these low bits. 2^43 revisions fit in an id. */
const PLACE_BITS = 20;
const FIRST_ID = `(? << ${PLACE_BITS})`;
/** The revision of an empty store, as in etcd. */
export const FIRST_REVISION = 1;
/** The most that one call of `sweep` deletes. The limit keeps writes from waiting long. */
const SWEPT: PageLimits = { limit: 1_000, bytesMax: 4 * 1024 * 1024 };
/** One page of history scans at most this many revisions, even if few of them match its keys. */
const SEARCHED_REVISIONS_MAX = 20_000;
const NO_BYTES = new Uint8Array(0);

/** Returns the SQL that reads the current revision of the store `name`. */
export function revisionQuery(name: string): string {
  const logged = `SELECT max(id) >> ${PLACE_BITS} FROM _trivet_${name}_log`;
  const noted = `SELECT value FROM _trivet_meta WHERE key = '${name}_revision'`;
  return `SELECT max(ifnull((${logged}), 0), ifnull((${noted}), ${FIRST_REVISION}))`;
}

/** An SQL condition on the columns of the current-state table. */
export type Where = readonly [sql: string, parameters: readonly SqlValue[]];

export function whereIn({ key, rangeEnd }: KeyRange): Where {
  if (rangeEnd.byteLength === 0) return ["key = ?", [key]];
  return isOpen(rangeEnd) ? ["key >= ?", [key]] : ["key >= ? AND key < ?", [key, rangeEnd]];
}

export interface ScanOptions {
  /** Reads the state at this revision, which must not be compacted. If set, the scan's `Where` may refer only to the `key` column. */
  readonly at?: number | undefined;
  /** Values are truncated to this length. */
  readonly valueBytesMax?: number | undefined;
  /** The ORDER BY clause, used only for the current state. Without a matching index, SQLite sorts all matching rows in memory. */
  readonly order?: string | undefined;
}

/** One MVCC store in a database file. Its contents depend only on the Raft log, so they are the same on every node. */
export class MvccStore {
  readonly #file: DatabaseFile;
  readonly #name: string;
  readonly #table: string;
  readonly #log: string;
  #revision: number;
  #compacted: number;
  #hasGarbage: boolean;
  /** Caches `lingeringBytes`. Every compaction resets it to undefined. */
  #lingeringBytes: number | undefined;
  /** The revision of the write in progress. */
  #writing = 0;
  #changes: KvChange[] = [];

  /** The file must already have the tables of `mvccSchema(name)`. */
  constructor(file: DatabaseFile, name: string) {
    this.#file = file;
    this.#name = name;
    this.#table = `_trivet_${name}`;
    this.#log = `_trivet_${name}_log`;
    this.#compacted = Number(file.readMeta(`${name}_compacted`) ?? 0);
    this.#revision = Number(file.readNumber(revisionQuery(name)));
    this.#hasGarbage = (this.nextRevision(0) ?? this.#compacted) < this.#compacted;
  }

  /** The revision of the latest change, including changes of the write in progress. */
  get revision(): number {
    return this.#changes.length > 0 ? this.#writing : this.#revision;
  }

  /** The history before this revision can no longer be read. */
  get compactedRevision(): number {
    return this.#compacted;
  }

  /** The approximate size of the changes made at `compactedRevision`. They remain until the next compaction, as a watch may need them. */
  get lingeringBytes(): number {
    this.#lingeringBytes ??= Number(
      this.#file.readNumber(
        `SELECT total(length(key)) + total(length(value)) + total(length(prev_value)) FROM ${this.#log} WHERE id >= ${FIRST_ID} AND id < ${FIRST_ID}`,
        [this.#compacted, this.#compacted + 1],
      ),
    );
    return this.#lingeringBytes;
  }

  /** True while `sweep` has work to do. */
  get hasGarbage(): boolean {
    return this.#hasGarbage;
  }

  /** Runs `change` and assigns `revision` to all its puts and deletes. If `change` throws, the caller must roll back the file. */
  write<T>(revision: number, change: () => T): readonly [T, readonly KvChange[]] {
    this.#writing = revision;
    try {
      const result = change();
      this.#revision = this.revision;
      return [result, this.#changes];
    } finally {
      this.#changes = [];
    }
  }

  /** Sets a key. Call this inside `write`. `before` comes from `find`. The history stores it as given, even if its value is truncated. */
  put(key: Uint8Array, value: Uint8Array, lease: Integer, before: KeyValue | null): void {
    const modRevision = this.#writing;
    const createRevision = before?.createRevision ?? modRevision;
    const version = Number(before?.version ?? 0) + 1;
    this.#file.run(
      `INSERT INTO ${this.#table} (key, revision, created, version, lease, value) VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (key) DO UPDATE SET revision = excluded.revision, version = excluded.version, lease = excluded.lease, value = excluded.value`,
      [key, modRevision, createRevision, version, lease, value],
    );
    this.#record(key, { key, createRevision, modRevision, version, value, lease }, before);
  }

  /** Deletes a key. Call this inside `write`. `before` must be the key's current state, because the history stores it without checking. */
  delete(before: KeyValue): void {
    this.#file.run(`DELETE FROM ${this.#table} WHERE key = ?`, [before.key]);
    this.#record(before.key, null, before);
  }

  /** Returns the key's current state. See `ScanOptions` for `valueBytesMax`. */
  find(key: Uint8Array, valueBytesMax?: number): KeyValue | null {
    const sql = `SELECT key, ${columns("", valueBytesMax)} FROM ${this.#table} WHERE key = ?`;
    return this.#file.readRow(sql, [key], (row) => readKv(row, 1));
  }

  /** Visits the matching keys in order, until `visit` returns false. */
  scan(
    [where, parameters]: Where,
    { at, valueBytesMax, order = "key" }: ScanOptions,
    visit: (kv: KeyValue) => boolean,
  ): void {
    const present = `SELECT key, ${columns("", valueBytesMax)}, NULL FROM ${this.#table} WHERE ${where}`;
    if (at === undefined) {
      this.#file.read(`${present} ORDER BY ${order}`, parameters, (row) => visit(readKv(row, 1)));
      return;
    }
    // If a key has changed since `at`, its state at `at` is in the `prev_` columns of its first later change. Among the key's later
    // changes, only that one has `prev_revision <= at`. SQLite sorts these rows in memory, so fetch their values separately, one by one.
    const undone = `SELECT key, ${columns("prev_", 0)}, id FROM ${this.#log} WHERE ${where} AND id >= ${FIRST_ID} AND prev_revision <= ?`;
    const sql = `${present} AND revision <= ? UNION ALL ${undone} ORDER BY key`;
    const whole = `SELECT key, ${columns("prev_", valueBytesMax)} FROM ${this.#log} WHERE id = ?`;
    this.#file.read(sql, [...parameters, at, ...parameters, at + 1, at], (row) => {
      const id = row.readColumn(6);
      const lacksValue = id !== null && valueBytesMax !== 0;
      const logged = lacksValue ? this.#file.readRow(whole, [id], (found) => readKv(found, 1)) : null;
      return visit(logged ?? readKv(row, 1));
    });
  }

  /** Returns how many bytes `scan` and `count` must read to undo all changes after `at`. May stop once the total exceeds `bytesMax`. */
  undoBytes(at: number, bytesMax: number): number {
    const each = `SELECT max(length(key) + ifnull(length(value), 0), ${EVENT_BYTES}) AS bytes FROM ${this.#log} WHERE id >= ${FIRST_ID} LIMIT ?`;
    const rowsMax = Math.floor(bytesMax / EVENT_BYTES) + 1;
    return this.#file.readNumber(`SELECT total(bytes) FROM (${each})`, [at + 1, rowsMax]) ?? 0;
  }

  /** Returns the number of keys that `scan` would visit. */
  count([where, parameters]: Where, at?: number): number {
    const present =
      this.#file.readNumber(`SELECT count(*) FROM ${this.#table} WHERE ${where}`, parameters) ?? 0;
    if (at === undefined) return present;
    const added = `SELECT sum((prev_revision IS NULL) - (value IS NULL)) FROM ${this.#log} WHERE ${where} AND id >= ${FIRST_ID}`;
    return present - (this.#file.readNumber(added, [...parameters, at + 1]) ?? 0);
  }

  /** Returns a page of the changes in `range`, starting at revision `from`. A page can be empty even though later pages have changes. */
  history(range: KeyRange, from: number, limits: PageLimits): KvPage {
    const compactedRevision = this.#compacted;
    const first = from > this.#revision ? null : this.nextRevision(Math.max(from, compactedRevision));
    if (first === null) return { changes: [], revision: this.#revision, compactedRevision };
    const last = Math.min(this.#revision, first + SEARCHED_REVISIONS_MAX);
    const [where, parameters] = whereIn(range);
    const page = new ChangePage(limits);
    const sql = `SELECT key, id >> ${PLACE_BITS}, created, version, lease, value, ${columns("prev_")} FROM ${this.#log} WHERE ${where} AND id >= ${FIRST_ID} AND id < ${FIRST_ID} ORDER BY id`;
    this.#file.read(sql, [...parameters, first, last + 1], (row) => {
      const kv = readKv(row, 1);
      const before = row.readColumnType(6) === "null" ? null : readKv(row, 6);
      return page.add(
        createChange(Number(kv.modRevision), kv.key, row.readColumnType(5) === "null" ? null : kv, before),
      );
    });
    return { changes: page.changes, revision: page.cutAfter ?? last, compactedRevision };
  }

  /** Returns the first revision at or after `from` that has a logged change, or null. */
  nextRevision(from: number): number | null {
    return this.#file.readNumber(
      `SELECT min(id) >> ${PLACE_BITS} FROM ${this.#log} WHERE id >= ${FIRST_ID}`,
      [from],
    );
  }

  /** Counts the changes from revision `from` to `to` inclusive, and the bytes of the values that they wrote. */
  measure(from: number, to: number): readonly [changes: number, bytes: number] {
    const sql = `SELECT count(*), total(length(value)) FROM ${this.#log} WHERE id >= ${FIRST_ID} AND id < ${FIRST_ID}`;
    const read = (row: PreparedStatement) => [Number(row.readColumn(0)), Number(row.readColumn(1))] as const;
    return this.#file.readRow(sql, [from, to + 1], read) ?? [0, 0];
  }

  /** Discards the history before `revision`, which must be greater than `compactedRevision`. `sweep` frees the space later. */
  compact(revision: number): void {
    this.#file.writeMeta(`${this.#name}_compacted`, revision);
    // Save the current revision. It is normally derived from the newest history row, but `sweep` may delete all of those rows.
    if (revision >= this.#revision) this.#file.writeMeta(`${this.#name}_revision`, this.#revision);
    this.#compacted = revision;
    this.#lingeringBytes = undefined;
    this.#hasGarbage = true;
  }

  /** Jumps to a later revision without making a change. All earlier history counts as compacted. */
  skipTo(revision: number): void {
    this.#revision = revision;
    this.compact(revision);
  }

  /** Replaces all keys, drops the history and jumps to `revision`. Returns the number of keys. On error, the caller must roll back. */
  replace(kvs: Iterable<KeyValue>, revision: number): number {
    for (const table of [this.#table, this.#log]) this.#file.run(`DELETE FROM ${table}`);
    const insert = `INSERT INTO ${this.#table} (key, revision, created, version, lease, value) VALUES (?, ?, ?, ?, ?, ?)`;
    let count = 0;
    for (const { key, modRevision, createRevision, version, lease, value } of kvs) {
      this.#file.run(insert, [key, modRevision, createRevision, version, lease, value]);
      count += 1;
    }
    this.skipTo(revision);
    return count;
  }

  /** Deletes one batch of compacted changes. This is invisible to clients. Do not roll it back, or `hasGarbage` would be wrong. */
  sweep(): void {
    if (!this.#hasGarbage) return;
    this.#hasGarbage = false;
    let count = 0;
    let bytes = 0;
    let last: SqlValue = null;
    const sql = `SELECT id, ifnull(length(value), 0) + ifnull(length(prev_value), 0) FROM ${this.#log} WHERE id < ${FIRST_ID} ORDER BY id`;
    this.#file.read(sql, [this.#compacted], (row) => {
      last = row.readColumn(0);
      count += 1;
      bytes += Number(row.readColumn(1));
      this.#hasGarbage = count >= SWEPT.limit || bytes >= SWEPT.bytesMax;
      return !this.#hasGarbage;
    });
    this.#file.run(`DELETE FROM ${this.#log} WHERE id <= ?`, [last]);
  }

  /** Appends a change to the history. `kv` is null for a deletion. */
  #record(key: Uint8Array, kv: KeyValue | null, before: KeyValue | null): void {
    const place = this.#changes.length;
    if (place >= 2 ** PLACE_BITS) throw new KvError("kv-too-many-operations");
    this.#file.run(`INSERT INTO ${this.#log} VALUES (${FIRST_ID} + ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)`, [
      this.#writing,
      place,
      key,
      ...(kv === null ? [0, 0, 0, null] : [kv.createRevision, kv.version, kv.lease, kv.value]),
      ...(before === null
        ? [null, null, null, null, null]
        : [before.modRevision, before.createRevision, before.version, before.lease, before.value]),
    ]);
    this.#changes.push(createChange(this.#writing, key, kv, before));
  }
}

/** Returns the column list that `readKv` expects. */
function columns(prefix: "" | "prev_", valueBytesMax?: number): string {
  const head = `${prefix}revision, ${prefix}created, ${prefix}version, ${prefix}lease`;
  if (valueBytesMax === undefined) return `${head}, ${prefix}value`;
  return valueBytesMax === 0 ? `${head}, NULL` : `${head}, substr(${prefix}value, 1, ${valueBytesMax})`;
}

/** Reads a row that has the key in column 0, and the fields listed by `columns` from column `first` onwards. */
export function readKv(row: PreparedStatement, first: number): KeyValue {
  return {
    key: row.readColumn(0) as Uint8Array,
    modRevision: row.readColumn(first) as Integer,
    createRevision: row.readColumn(first + 1) as Integer,
    version: row.readColumn(first + 2) as Integer,
    lease: row.readColumn(first + 3) as Integer,
    value: (row.readColumn(first + 4) as Uint8Array | null) ?? NO_BYTES,
  };
}
