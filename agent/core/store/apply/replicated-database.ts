import type { DatabaseLoader } from "../backup/database-loader.ts";
import { RESULTS } from "../data/codecs.ts";
import { type Changes, changeBytes, type KvChange, NO_CHANGES } from "../data/kv.ts";
import {
  BATCH_RESULT_BYTES,
  SESSION_RESPONSE_BYTES_MAX,
  SESSION_TTL_MS,
  SESSIONS_MAX,
} from "../data/limits.ts";
import { errorResult } from "../data/statement-error.ts";
import {
  type BatchCommand,
  type CommandResult,
  type EntryOutcome,
  NO_OUTCOME,
  type OpenSessionCommand,
  type SessionGuard,
  sessionIdOf,
  type Write,
} from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";

/**
 * Each row has a session's last sequence number and response. `response` is NULL before the first command, or if it was too large to keep.
 * The table has no index: every command would have to update the index, while the table is scanned only when a session is opened.
 */
export const SESSION_SCHEMA = [
  "CREATE TABLE IF NOT EXISTS _trivet_sessions (id INTEGER PRIMARY KEY, sequence INTEGER NOT NULL, used_index INTEGER NOT NULL, used_ms INTEGER NOT NULL, response BLOB) STRICT",
] as const;

const EXPIRED =
  "Unknown or expired session. This attempt was not applied, but an earlier one may have been. Check before you retry in a new session.";
const NOT_KEPT = [
  errorResult(
    "answer-too-large",
    "This request was already executed, but its response was too large to keep. Query the data to see the result.",
  ),
];

interface Guarded {
  readonly session: SessionGuard | null;
  readonly timeMs: number;
}

interface Executed {
  readonly results: CommandResult;
  readonly changes?: Changes;
  /** The size of the data that the write has scanned. It counts like the results, so that a batch ends after one expensive write. */
  readonly readBytes?: number;
}

interface Encoded extends EntryOutcome {
  /** The results, in the format of `RESULTS`. */
  readonly encoded: Uint8Array;
}

/**
 * One of the two databases, as a self-contained part of the state machine. It deduplicates commands by session, executes them and adds
 * their results to its running hash, all in the file's single transaction.
 *
 * Sessions expire by the entries' timestamps and are evicted by log index, so the session table depends only on the log. At a given log
 * position the table is therefore the same on every node. It has to be, because ANALYZE counts its rows.
 */
export abstract class ReplicatedDatabase {
  readonly file: DatabaseFile;
  protected abstract readonly loader: DatabaseLoader;

  constructor(file: DatabaseFile) {
    this.file = file;
  }

  /** True if the file has already committed the entry, which must then not be applied again. */
  has(index: number): boolean {
    return index <= this.file.committed.index;
  }

  /** Opens a session. Also removes expired sessions and abandoned loads, and evicts the least recently used session if there is no room. */
  openSession(index: number, command: OpenSessionCommand): EntryOutcome {
    const { file } = this;
    const { timeMs } = command;
    const id = sessionIdOf(command, index);
    file.begin();
    file.run("DELETE FROM _trivet_sessions WHERE used_ms < ?", [timeMs - SESSION_TTL_MS]);
    const count = Number(file.connection.readValue("SELECT count(*) FROM _trivet_sessions"));
    if (count >= SESSIONS_MAX) {
      // mark: store: a session was evicted for a new one
      file.run(
        "DELETE FROM _trivet_sessions WHERE id IN (SELECT id FROM _trivet_sessions ORDER BY used_index, id LIMIT ?)",
        [count - SESSIONS_MAX + 1],
      );
    }
    file.run("INSERT INTO _trivet_sessions VALUES (?, 0, ?, ?, NULL)", [id, index, timeMs]);
    this.loader.forgetAbandoned(timeMs);
    return this.#addToDigest(index, encode({ results: [{ kind: "session", id }] }));
  }

  /** Shifts the last-use time of every session by `ms`, after the leader's clock has jumped. See `ClockLeapCommand`. */
  moveSessions(ms: number): void {
    this.file.begin();
    this.file.run("UPDATE _trivet_sessions SET used_ms = used_ms + ?", [ms]);
  }

  /** True if a command would be skipped, because it is a retry or its session has expired. Changes nothing. See `Store.hasResponse`. */
  hasResponse({ id, sequence }: SessionGuard, timeMs: number): boolean {
    const session = this.#readSession(id, timeMs);
    return session === null || sequence <= session.sequence;
  }

  /** Calls `run`, unless the entry is already applied, is a retry, or has an expired session. Errors from `run` propagate. */
  execute(index: number, { session, timeMs }: Guarded, run: () => Executed): EntryOutcome {
    if (this.has(index)) return NO_OUTCOME;
    this.file.begin();
    return this.#addToDigest(index, this.#runOnce(index, session, timeMs, run));
  }

  /** Like `execute`, but calls `run` for each write that is not itself a retry. `nth` is the write's position in the batch. */
  executeBatch<Each extends Write>(
    index: number,
    batch: BatchCommand<Each>,
    run: (write: Each, nth: number) => Executed,
  ): EntryOutcome {
    return this.execute(index, batch, () => {
      const results: CommandResult[] = [];
      const kv: KvChange[] = [];
      let bytes = 0;
      for (const write of batch.writes) {
        if (bytes > BATCH_RESULT_BYTES) break;
        const session = write.kind === "sql" ? write.session : null;
        const outcome = this.#runOnce(index, session, batch.timeMs, () => run(write, results.length));
        results.push(outcome.results);
        for (const change of outcome.changes.kv) kv.push(change);
        bytes += outcome.bytes;
      }
      return { results: [{ kind: "batch", results }], changes: { objects: [], kv } };
    });
  }

  #runOnce(index: number, session: SessionGuard | null, timeMs: number, run: () => Executed): Encoded {
    const known = session && this.#findResponse(session, index, timeMs);
    if (known !== null) return encode({ results: known });
    const outcome = encode(run());
    if (session !== null)
      this.file.run(
        "UPDATE _trivet_sessions SET sequence = ?, used_index = ?, used_ms = ?, response = ? WHERE id = ?",
        [session.sequence, index, timeMs, responseToKeep(outcome), session.id],
      );
    return outcome;
  }

  #addToDigest(index: number, outcome: Encoded): EntryOutcome {
    this.file.addToDigest(index, "results", outcome.encoded);
    return outcome;
  }

  /** Returns the response for a command that must not be executed, or null if the command should run. */
  #findResponse({ id, sequence }: SessionGuard, index: number, timeMs: number): CommandResult | null {
    const session = this.#readSession(id, timeMs);
    if (session === null) {
      // mark: store: a command of a session that is gone
      return [errorResult("session-expired", EXPIRED)];
    }
    if (sequence > session.sequence) return null;
    this.file.run("UPDATE _trivet_sessions SET used_index = ?, used_ms = ? WHERE id = ?", [
      index,
      timeMs,
      id,
    ]);
    if (sequence < session.sequence) {
      // mark: store: a command older than the last of its session
      const message = `Stale sequence ${sequence}: the session is at ${session.sequence}. This attempt was not applied, but an earlier one may have been. Check before you retry with a higher sequence.`;
      return [errorResult("session-stale", message)];
    }
    // mark: store: a command repeated in its session
    if (session.response instanceof Uint8Array) return RESULTS.decode(session.response);
    // mark: store: a command repeated whose response was too large to be kept
    return NOT_KEPT;
  }

  /** Returns null if the session is unknown or has expired by `timeMs`. */
  #readSession(id: number, timeMs: number) {
    const sql = "SELECT sequence, response FROM _trivet_sessions WHERE id = ? AND used_ms >= ?";
    return this.file.readRow(sql, [id, timeMs - SESSION_TTL_MS], (row) => ({
      sequence: Number(row.readColumn(0)),
      response: row.readColumn(1),
    }));
  }
}

function encode({ results, changes = NO_CHANGES, readBytes = 0 }: Executed): Encoded {
  const encoded = RESULTS.encode(results);
  let bytes = encoded.byteLength + readBytes;
  for (const change of changes.objects) bytes += changeBytes(change);
  for (const change of changes.kv) bytes += changeBytes(change);
  return { results, changes, bytes, encoded };
}

/** Returns what a session stores for a retry, or null if the response is too large. A batch loses only the results that are too large. */
function responseToKeep({ results: [first], encoded }: Encoded): Uint8Array | null {
  const fits = ({ length }: Uint8Array): boolean => length <= SESSION_RESPONSE_BYTES_MAX;
  if (fits(encoded)) return encoded;
  if (first?.kind !== "batch") return null;
  const results = first.results.map((each) => (fits(RESULTS.encode(each)) ? each : NOT_KEPT));
  return RESULTS.encode([{ kind: "batch", results }]);
}
