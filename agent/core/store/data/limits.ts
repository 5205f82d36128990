/** All limits of the store. Sizes are in bytes and times in milliseconds. */

import { fitToMemory, MEMORY_LIMIT_BYTES } from "../../../platform/process/memory-limit.ts";

/** Statements in one command or query request. */
export const STATEMENTS_MAX = 4096;
/** The total size of the SQL and parameters in one command or query request. */
export const REQUEST_BYTES_MAX = 2 * 1024 * 1024;

/**
 * The most SQL tokens in one request, enough for a VALUES list of about 750 KB. Checking a write of this size blocks the main thread for
 * 10 to 30 ms on a PC (`npm run bench -- check`), which delays heartbeats.
 */
export const TOKENS_MAX = 256 * 1024;

/** The uncompressed size of one chunk of a database load. */
export const LOAD_CHUNK_BYTES_MAX = 512 * 1024;

/** Object writes in one command. */
export const OBJECT_WRITES_MAX = 128;
/** The size of each of the three parts of an object's key. */
export const OBJECT_NAME_BYTES_MAX = 256;
export const OBJECT_BODY_BYTES_MAX = 1024 * 1024;

/**
 * The limit on client sessions per database file. At the limit, a new session evicts the least recently used one. This limit and the next
 * two affect results, so they must never change.
 */
export const SESSIONS_MAX = 4096;
/** A session expires this long after its last use, by the entries' timestamps. A node that was offline for a day can still retry safely. */
export const SESSION_TTL_MS = 24 * 3_600_000;
/** A session stores each response for retries, unless the response is larger than this. Each write of a batch has this much room. */
export const SESSION_RESPONSE_BYTES_MAX = 4096;

/** The oldest object changes are dropped when the history exceeds either limit. The limits must be the same on all nodes. */
export const HISTORY_EVENTS_MAX = 10_000;
export const HISTORY_BYTES_MAX = 16 * 1024 * 1024;
/** The limit on the number of objects or events in one response. */
export const OBJECTS_READ_MAX = 10_000;
/** The assumed memory overhead of one event or key-value pair. Size estimates add it to the payload, or use it as a minimum. */
export const EVENT_BYTES = 256;
/** The limit on the total size of the object bodies in one list response. It exceeds `OBJECT_BODY_BYTES_MAX`, so any object fits. */
export const OBJECTS_READ_BYTES_MAX = 4 * 1024 * 1024;

/**
 * The largest text, blob or row. With SQLite's default of 1 GB, one statement could crash every replica on small devices.
 * This limit affects results, so it must never change.
 */
export const VALUE_BYTES_MAX = 16 * 1024 * 1024;
/** Limits on the combined results of one request. */
export interface ResultLimits {
  readonly rows: number;
  readonly bytes: number;
}

export const QUERY_RESULT_LIMITS: ResultLimits = { rows: 100_000, bytes: 8 * 1024 * 1024 };
/** Writes get lower limits than queries, because many of their results are in memory at once. Never change these: they affect results. */
export const COMMAND_RESULT_LIMITS: ResultLimits = { rows: 10_000, bytes: 1024 * 1024 };
/**
 * A batch runs no further write once its results and changes exceed this size, because they must fit in memory and in a bus message. The
 * keys that etcd requests have scanned count too. This limit affects results, so it must never change.
 */
export const BATCH_RESULT_BYTES = 1024 * 1024;
/** The worker sends its buffered command results once they reach this size. */
export const RESULT_MESSAGE_BYTES_MAX = 1024 * 1024;

/**
 * SQLite's total memory during a query or dry run, so that a huge sort fails instead of exhausting the device's memory.
 * Applying an entry has no such limit, because it must not fail on one node and succeed on another.
 */
export const QUERY_MEMORY_MAX = fitToMemory(256 * 1024 * 1024);

/**
 * The most that one entry may write to `app.db` in its dry run. To apply the entry, every node needs that much disk space for its WAL, and
 * memory for the original pages. A dry run slightly underestimates the amount, because it does not count pages that stay in the cache.
 */
export const WRITTEN_BYTES_MAX = 64 * 1024 * 1024;
/** Commit once the open transaction has spilled this much to disk, so that the WAL stays near `WAL_FRAMES_MAX`. */
export const COMMIT_WRITTEN_BYTES_MAX = 16 * 1024 * 1024;

/** The limits of the prepared statement cache: the number of statements, and the total length of their SQL. */
export const STATEMENT_CACHE_COUNT_MAX = 256;
export const STATEMENT_CACHE_BYTES_MAX = 1024 * 1024;

/**
 * A SQLite transaction spans many entries, so that each page is written once for all of them. The Raft log provides durability meanwhile.
 * The transaction commits when it reaches either limit. The limits also bound the replay after a crash or a worker restart.
 */
export const COMMIT_ENTRIES_MAX = 4096;
export const COMMIT_BYTES_MAX = 1024 * 1024;
/** A soft limit: commit at this size too, but at most once per `COMMIT_DELAY_MS_MIN`, because frequent commits rewrite the same pages. */
export const COMMIT_BYTES = 256 * 1024;
export const COMMIT_DELAY_MS_MIN = 1_000;
export const COMMIT_DELAY_MS = 60_000;
/** Commit once applying the uncommitted entries has taken this long. If the worker restarts, writes must wait while it replays them. */
export const COMMIT_WORK_MS_MAX = 500;

/** The page size that this build of SQLite uses. */
export const PAGE_BYTES = 4096;
/** A commit triggers a checkpoint once the WAL has more frames than this (4 MiB). */
export const WAL_FRAMES_MAX = 1024;
/** Checkpoints pause while a snapshot is read. The read is aborted once the WAL exceeds both this size (64 MiB) and the database's size. */
export const PINNED_WAL_FRAMES_MIN = 16_384;

/** After a crash, a database up to this size gets a full check. That takes under a second on a fast device. */
export const CHECKED_AT_OPEN_BYTES_MAX = 64 * 1024 * 1024;
/** Pages freed by one vacuum step. The step needs about as much disk space for the WAL. */
export const VACUUM_STEP_PAGES = 256;

/** Returns the timeout for checking, copying or restoring a database of this size. It allows for an SD card as slow as 256 KB/s. */
export function fileTimeoutMs(bytes: number): number {
  return 10 * 60_000 + Math.ceil(bytes / 256);
}

/**
 * Scrubbing verifies the page checksums. The first pass begins shortly after startup and reads 2.5 MiB/s, which even a slow SD card can
 * spare. Each later pass is spread over `SCRUB_PERIOD_MS`. Other work waits while one slice of pages (256 KiB) is read.
 */
export const SCRUB_SLICE_PAGES = 64;
export const SCRUB_DELAY_MS = 5_000;
export const SCRUB_PAUSE_MS = 100;
export const SCRUB_PERIOD_MS = 24 * 3_600_000;
/** The minimum interval between log messages about corruption. */
export const DAMAGE_LOG_MS = 60_000;
/** After a snapshot hits corruption, further snapshot requests are rejected for this long without rereading the databases. */
export const SNAPSHOT_REFUSAL_MS = 3_600_000;

/** The limit on calls in flight to the worker. It should be high enough that reads which arrive together fit into one message. */
export const CALLS_IN_FLIGHT_MAX = 128;

/** The worker starts no new query while more than this many bytes of its responses are waiting for the main thread to read them. */
export const UNREAD_BYTES_MAX = 1024 * 1024;

/** The limit on queries that are queued or running. Further queries are rejected with `store-busy`. */
export const QUERIES_MAX = 1024;

/** The store fails if its worker crashes more often than this within `WORKER_RESTARTS_WINDOW_MS`. */
export const WORKER_RESTARTS_MAX = 3;
export const WORKER_RESTARTS_WINDOW_MS = 10 * 60_000;
/**
 * SQLite's memory never shrinks, so the worker keeps whatever a large sort allocated. An idle worker above this size is replaced, at most
 * once per `WORKER_RENEWAL_INTERVAL_MS`. Small statements need about 25 MiB.
 */
export const WORKER_MEMORY_MAX = 64 * 1024 * 1024;
export const WORKER_RENEWAL_INTERVAL_MS = 60_000;
/** The retry interval while the disk is full. */
export const DISK_FULL_RETRY_MS = 1_000;
/** How long `close` waits for pending work before it terminates the worker. The Raft log replays anything uncommitted. */
export const CLOSE_TIMEOUT_MS = 5_000;
/**
 * How long writes wait for a dry run before that is cancelled. Writes are acknowledged only once they are applied, so one slow client would
 * otherwise block all others.
 */
export const WRITE_WAIT_MS_MAX = 1_000;
/** A query leaves the store's thread after this long, depending on whether another call waits. It then starts again as a report. */
export const QUERY_STAY_MS = { contended: 20, alone: 500 };
/**
 * The same for a query that cannot be interrupted. The thread must then be replaced, which takes about as long as the first of these. That
 * one counts the time for which writes have waited.
 */
export const QUERY_EVICTION_MS = { contended: 300, alone: 1_000 };
/** Further reports wait for a thread. Each may use `QUERY_MEMORY_MAX`, so a second one needs a box of 1 GB. */
export const REPORT_THREADS_MAX = MEMORY_LIMIT_BYTES >= 896 * 1024 * 1024 ? 2 : 1;
export const REPORT_THREAD_IDLE_MS = 10_000;
/** The pages that checkpoints preserve for all reports together (64 MiB). Beyond that, the oldest snapshots end. */
export const PRESERVED_PAGES_MAX = 16_384;
/** The largest share of time for which queries may block writes, so that back-to-back queries cannot starve them. */
export const READ_BLOCKING_SHARE = 0.1;
/** Queries share a time budget for blocking writes, which refills over time. No query starts while less than this is left. */
export const READ_BLOCKING_MS_MIN = 200;
/**
 * Any other call rolls an open transaction back, and its next statement must then replay the earlier ones. After a replay, other calls wait
 * this many times as long as the replay took, up to `REPLAY_PAUSE_MS_MAX`. So a busy reader slows a transaction down by a constant factor,
 * where it would otherwise take quadratic time.
 */
export const REPLAY_PAUSE_FACTOR = 3;
export const REPLAY_PAUSE_MS_MAX = 100;
/** A query that runs for less than this never counts as blocking writes, because short queries and writes interleave well anyway. */
export const SLOW_CALL_MS = 50;

/** The stream's limits until they are configured. These and all limits below affect the replicated data, so they must never change. */
export const STREAM_LIMITS = {
  limitBytes: 128 * 1024 * 1024,
  retainedBytesMax: 32 * 1024 * 1024,
  readersMax: 10_000,
};
/** A message is kept at least this long, unless the stream is full. */
export const STREAM_AGE_MS = 3_600_000;
/** If a captured row's values are larger than this, its stream message omits the largest of them. */
export const CAPTURED_ROW_BYTES_MAX = 64 * 1024;
/** A step of a table's scan ends once the messages of its rows have this size. */
export const SCAN_BYTES = 256 * 1024;
/** The limit on the total size of the states of the stream's readers. */
export const READER_BYTES_MAX = 16 * 1024 * 1024;
