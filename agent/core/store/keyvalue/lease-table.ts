import type { Integer } from "../../../platform/encoding/protobuf.ts";
import type { KvLease } from "../data/kv.ts";
import type { SqlValue } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import type { Where } from "./mvcc-store.ts";

/**
 * `ttl` is in seconds. `expires_ms` is in log time, the clock that the timestamps of log entries follow. `is_kept` is 1 once the lease has
 * had a keep-alive. A lease with `ttl` 0 has expired, and its row remains only until its last key is deleted.
 */
export const LEASE_SCHEMA = [
  "CREATE TABLE IF NOT EXISTS _trivet_lease (id INTEGER PRIMARY KEY, ttl INTEGER NOT NULL, expires_ms INTEGER NOT NULL, is_kept INTEGER NOT NULL DEFAULT 0) STRICT",
  "CREATE INDEX IF NOT EXISTS _trivet_lease_end ON _trivet_lease (expires_ms)",
  "CREATE INDEX IF NOT EXISTS _trivet_kv_lease ON _trivet_kv (lease) WHERE lease <> 0",
] as const;

/** An ORDER BY clause that matches the index `_trivet_kv_lease`. It is deterministic, because row ids are the same on all nodes. */
export const BY_LEASE = "lease, id";

/** Selects the keys of a lease. `lease <> 0` lets SQLite use the partial index. */
export function whereLeased(id: Integer): Where {
  return ["lease = ? AND lease <> 0", [id]];
}

/** Selects the keys of all leases that have expired by `timeMs`. */
export function whereExpired(timeMs: number): Where {
  return ["lease IN (SELECT id FROM _trivet_lease WHERE expires_ms <= ?) AND lease <> 0", [timeMs]];
}

/** The leases of etcd's clients, without their keys. */
export class LeaseTable {
  readonly #file: DatabaseFile;
  /** Caches `firstEndMs`. Every change to the leases resets it to undefined. */
  #firstEndMs: number | null | undefined;

  constructor(file: DatabaseFile) {
    this.#file = file;
  }

  /** The time at which the next lease expires, or null if there are no leases. */
  get firstEndMs(): number | null {
    if (this.#firstEndMs === undefined)
      this.#firstEndMs = this.#file.readNumber("SELECT min(expires_ms) FROM _trivet_lease");
    return this.#firstEndMs;
  }

  /** Returns null if the lease does not exist, and 0 if it has expired. */
  readTtl(id: Integer): number | null {
    return this.#file.readNumber("SELECT ttl FROM _trivet_lease WHERE id = ?", [id]);
  }

  isAlive(id: Integer): boolean {
    return (this.readTtl(id) ?? 0) > 0;
  }

  /** Lists live leases. An `id` of 0 lists all of them. */
  list(id: Integer): readonly Omit<KvLease, "keys">[] {
    const leases: Omit<KvLease, "keys">[] = [];
    const [where, parameters] = id === 0 ? ["ORDER BY id", []] : ["AND id = ?", [id]];
    const sql = `SELECT id, ttl, expires_ms, is_kept FROM _trivet_lease WHERE ttl > 0 ${where}`;
    this.#file.read(sql, parameters, (row) => {
      const ttl = Number(row.readColumn(1));
      const expiresMs = Number(row.readColumn(2));
      leases.push({ id: row.readColumn(0) as Integer, ttl, expiresMs, isKept: row.readColumn(3) === 1 });
      return true;
    });
    return leases;
  }

  grant(id: Integer, ttl: number, timeMs: number): void {
    const sql = "INSERT INTO _trivet_lease (id, ttl, expires_ms) VALUES (?, ?, ?)";
    this.#change(sql, [id, ttl, timeMs + 1_000 * ttl]);
  }

  keepAlive(id: Integer, timeMs: number): void {
    const sql = "UPDATE _trivet_lease SET expires_ms = ? + 1000 * ttl, is_kept = 1 WHERE id = ?";
    this.#change(sql, [timeMs, id]);
  }

  /** Shifts the expiry of every lease by `ms`, after the leader's clock has jumped (see `ClockLeapCommand`). */
  move(ms: number): void {
    this.#change("UPDATE _trivet_lease SET expires_ms = expires_ms + ?", [ms]);
  }

  remove(id: Integer): void {
    this.#change("DELETE FROM _trivet_lease WHERE id = ?", [id]);
  }

  clear(): void {
    this.#change("DELETE FROM _trivet_lease", []);
  }

  /** Removes the leases that have expired by `timeMs`. A lease that still has keys is kept, and marked as expired. */
  expire(timeMs: number): void {
    this.#change(
      "DELETE FROM _trivet_lease WHERE expires_ms <= ? AND NOT EXISTS (SELECT 1 FROM _trivet_kv WHERE lease = _trivet_lease.id AND lease <> 0)",
      [timeMs],
    );
    // Mark the lease as expired. Otherwise a late keep-alive could revive it after some of its keys, such as a lock, have been deleted.
    this.#file.run("UPDATE _trivet_lease SET ttl = 0 WHERE expires_ms <= ? AND ttl > 0", [timeMs]);
  }

  #change(sql: string, parameters: readonly SqlValue[]): void {
    this.#firstEndMs = undefined;
    this.#file.run(sql, parameters);
  }
}
