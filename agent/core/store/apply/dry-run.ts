import { TrivetError } from "../../../platform/trivet-error.ts";
import { RESULTS } from "../data/codecs.ts";
import { BATCH_RESULT_BYTES, PAGE_BYTES, SESSION_RESPONSE_BYTES_MAX, SLOW_CALL_MS } from "../data/limits.ts";
import { StatementError } from "../data/statement-error.ts";
import type { CommandResult, SessionGuard, SqlWrite } from "../data/types.ts";
import { refuseDoubleQuotedText } from "../engine/database-check.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { withMemoryLimit } from "../engine/sqlite-wasm.ts";
import { checkStatement } from "../sql/sql-check.ts";
import { changesSchema, mayHoldQuotedText, readSqlShape, readVerb } from "../sql/sql-shape.ts";
import type { DryRunLimit } from "../store.ts";
import type { DryRun } from "../worker-protocol.ts";
import type { AppFile } from "./app-file.ts";
import { SCHEMA_VERSION, TransactionLostError } from "./command-runner.ts";

const LOSES_TRANSACTION = "The write was not applied: an AUTOINCREMENT table is out of rowids.";

const GROWS =
  "Disk nearly full: the write was rejected because it would grow the database. Free some space, for example with DELETE or DROP TABLE.";

const MAY_DEFINE = /\b(?:create|alter)\b/i;

function writesTooMuch(bytesMax: number): string {
  const limit = `${Number((bytesMax / 2 ** 20).toFixed(1))} MiB`;
  return `The request was not applied: it would write more than ${limit} to disk. Change fewer rows per request, for example with WHERE rowid IN (SELECT rowid FROM ... LIMIT 1000).`;
}

/**
 * Runs batches and rolls them back (see `Store.dryRun`). If they changed the schema, the caller must then call `commit`,
 * because a rollback does not reload the query planner's statistics. Throws a `StatementError` if a write must not enter the log. After
 * any other error, such as `too-expensive`, SQLite's transaction has ended and the databases must be reopened.
 */
export function dryRun(app: AppFile, options: DryRun): void {
  const rollBack = beginTrial(app.file);
  app.runner.onStatement = options.isMigrating && watchMigration(app.file, options.isMigrating);
  const refusal = withinLimit(app.file, options.limit, () => runBatches(app, options));
  app.runner.onStatement = null;
  rollBack();
  if (refusal !== null) throw refusal;
}

/** Returns the function that keeps `DryRun.isMigrating` up to date. */
function watchMigration(file: DatabaseFile, isMigrating: Int32Array): (sql: string) => void {
  let versionBefore: number | null = null;
  return (sql) => {
    const mayChange = changesSchema(readVerb(sql).verb);
    if (mayChange) versionBefore ??= file.readNumber(SCHEMA_VERSION);
    const hasChanged = versionBefore !== null && versionBefore !== file.readNumber(SCHEMA_VERSION);
    Atomics.store(isMigrating, 0, Number(mayChange || hasChanged));
  };
}

/** Begins work that will never be committed. Returns the function that rolls it back. */
export function beginTrial(file: DatabaseFile): () => void {
  const { inTransaction } = file.connection;
  file.run(inTransaction ? "SAVEPOINT dry_run" : "BEGIN IMMEDIATE");
  return () => {
    for (const sql of inTransaction ? ["ROLLBACK TO dry_run", "RELEASE dry_run"] : ["ROLLBACK"])
      file.run(sql);
  };
}

/** Limits the memory and the disk writes of `run`, of which `spentBytes` are used up. If this throws, the databases must be reopened. */
export function withinLimit<T>(file: DatabaseFile, limit: DryRunLimit, run: () => T, spentBytes = 0): T {
  const { wasm } = file.connection;
  wasm.writes.limit(limit.bytesMax - spentBytes);
  try {
    return withMemoryLimit(wasm, run, limit.memoryBytesMax);
  } catch (error) {
    if (wasm.writes.isExceeded) throw new TrivetError("too-expensive", writesTooMuch(limit.bytesMax));
    throw error instanceof TransactionLostError ? new TrivetError("too-expensive", LOSES_TRANSACTION) : error;
  } finally {
    wasm.writes.limit(Number.POSITIVE_INFINITY);
  }
}

function runBatches(app: AppFile, { batches, limit, started }: DryRun): StatementError | null {
  const { writes: disk } = app.file.connection.wasm;
  const endMs = performance.now() + SLOW_CALL_MS;
  const writtenBefore = disk.bytes;
  // A dry run does not update the sessions, so it keeps their sequences here.
  const sequences = new Map<number, number>();
  const isNew = (session: SessionGuard | null, timeMs: number): boolean => {
    if (session === null) return true;
    if (session.sequence <= (sequences.get(session.id) ?? 0) || app.hasResponse(session, timeMs))
      return false;
    sequences.set(session.id, session.sequence);
    return true;
  };
  let count = 0;
  for (const batch of batches) {
    const run = app.runner.begin(batch);
    const isRetry = !isNew(batch.session, batch.timeMs);
    let resultBytes = 0;
    for (const [nth, write] of batch.writes.entries()) {
      Atomics.store(started, 0, count++);
      if (isRetry) continue;
      const outcome = isNew(write.session, batch.timeMs)
        ? runWrite(app, write, () => run(write, nth), limit.mayGrow)
        : null;
      if (outcome instanceof StatementError) return outcome;
      const bytes = outcome === null ? SESSION_RESPONSE_BYTES_MAX : RESULTS.encode(outcome).byteLength;
      if (write.mustFitSession && bytes > SESSION_RESPONSE_BYTES_MAX)
        return new StatementError(
          "result-too-large",
          "The results are too large to survive a change of leader.",
        );
      // Stop no later than the real batch, or the next batch would be tested on changes that are never made.
      resultBytes += bytes;
      if (resultBytes > BATCH_RESULT_BYTES) return null;
      // Stop after a slow or large write. All writes share one time limit and one disk limit, so the next one might fail unfairly.
      if (performance.now() > endMs || disk.bytes > writtenBefore) return null;
      // After a schema change or the use of a virtual table, the next write needs a commit first, and so an entry of its own.
      if (app.runner.hasChangedSchema || app.hasVirtualTableOpen) return null;
    }
  }
  return null;
}

/** Returns the write's results, or the reason why it must not enter the log. */
function runWrite(
  { file, runner, stream }: AppFile,
  { statements }: SqlWrite,
  run: () => CommandResult,
  mayGrow: boolean,
): CommandResult | StatementError {
  // A deletion is the way to free space, so it must not be rejected because of the stream messages that it appends. The pages that hold
  // those messages are at least half full, so the database may grow by about twice the size of the messages.
  const isDeletion =
    !mayGrow && statements.every(({ sql }) => /^(?:DELETE|DROP)$/.test(readSqlShape(sql).verb));
  const usedBefore = mayGrow ? null : file.usedBytes;
  const appendedBefore = isDeletion ? stream.appended.bytes : 0;
  const mayDefine =
    statements.some(({ sql }) => MAY_DEFINE.test(sql)) && !statements.some(({ isInternal }) => isInternal);
  const schemaBefore = mayDefine ? readSchema(file) : null;
  const results = run();
  const appended = isDeletion ? stream.appended.bytes - appendedBefore : 0;
  const allowed = appended && 2 * (appended + PAGE_BYTES);
  if (usedBefore !== null && file.usedBytes > usedBefore + allowed)
    return new StatementError("disk-full", GROWS);
  const unrestorable = schemaBefore && findUnrestorable(readSchema(file).difference(schemaBefore));
  if (unrestorable) return unrestorable;
  if (!statements.some(({ sql }) => mayHoldQuotedText(sql))) return results;
  // `refuseDoubleQuotedText` changes the schema temporarily, so the cached statements become invalid.
  runner.noteSchemaChange();
  try {
    refuseDoubleQuotedText(file.connection);
    return results;
  } catch (error) {
    if (error instanceof StatementError) return error;
    throw error;
  }
}

function readSchema({ connection }: DatabaseFile): Set<string> {
  const rows = connection.readRows("SELECT sql FROM main.sqlite_schema WHERE sql IS NOT NULL");
  return new Set(rows.map(([sql = ""]) => sql));
}

/**
 * A restore checks each statement of the schema as if a client had sent it. But SQLite writes some of them itself, for ALTER TABLE or for a
 * full-text index, and those may fail that check although the client's statement has passed.
 */
function findUnrestorable(added: ReadonlySet<string>): StatementError | null {
  for (const sql of added) {
    const check = checkStatement(sql);
    // ANALYZE creates SQLite's own tables, which a restore does not check.
    if (check.ok || sql.startsWith("CREATE TABLE sqlite_")) continue;
    return new StatementError(
      check.code,
      `${check.message} The change would result in: ${sql.slice(0, 200)}`,
    );
  }
  return null;
}
