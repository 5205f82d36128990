import { TrivetError } from "../../../platform/trivet-error.ts";
import { PAGE_BYTES, SLOW_CALL_MS } from "../data/limits.ts";
import { StatementError } from "../data/statement-error.ts";
import type { SqlCommand } from "../data/types.ts";
import { refuseDoubleQuotedText } from "../engine/database-check.ts";
import { withMemoryLimit } from "../engine/sqlite-wasm.ts";
import { mayHoldQuotedText, readSqlShape } from "../sql/sql-shape.ts";
import type { DryRun } from "../worker-protocol.ts";
import type { AppFile } from "./app-file.ts";
import { TransactionLostError } from "./command-runner.ts";

const LOSES_TRANSACTION = "The write was not applied: an AUTOINCREMENT table is out of rowids.";

const GROWS =
  "Disk nearly full: the write was rejected because it would grow the database. Free some space, for example with DELETE or DROP TABLE.";

function writesTooMuch(bytesMax: number): string {
  const limit = `${Number((bytesMax / 2 ** 20).toFixed(1))} MiB`;
  return `The request was not applied: it would write more than ${limit} to disk. Change fewer rows per request, for example with WHERE rowid IN (SELECT rowid FROM ... LIMIT 1000).`;
}

/**
 * Runs a batch of commands and rolls it back (see `Store.dryRun`). If the batch changed the schema, the caller must then call `commit`,
 * because a rollback does not reload the query planner's statistics. Throws a `StatementError` if a command must not enter the log. After
 * any other error, such as `too-expensive`, SQLite's transaction has ended and the databases must be reopened.
 */
export function dryRun(app: AppFile, batch: DryRun): void {
  const { file } = app;
  const { wasm, inTransaction } = file.connection;
  const { bytesMax, memoryBytesMax } = batch.limit;
  file.run(inTransaction ? "SAVEPOINT dry_run" : "BEGIN IMMEDIATE");
  let refusal: StatementError | null;
  wasm.writes.limit(bytesMax);
  try {
    refusal = withMemoryLimit(wasm, () => runBatch(app, batch), memoryBytesMax);
  } catch (error) {
    if (wasm.writes.isExceeded) throw new TrivetError("too-expensive", writesTooMuch(bytesMax));
    throw error instanceof TransactionLostError ? new TrivetError("too-expensive", LOSES_TRANSACTION) : error;
  } finally {
    wasm.writes.limit(Number.POSITIVE_INFINITY);
  }
  for (const sql of inTransaction ? ["ROLLBACK TO dry_run", "RELEASE dry_run"] : ["ROLLBACK"]) file.run(sql);
  if (refusal !== null) throw refusal;
}

function runBatch(app: AppFile, { commands, limit, started }: DryRun): StatementError | null {
  const { writes } = app.file.connection.wasm;
  const [endMs, writtenBefore] = [performance.now() + SLOW_CALL_MS, writes.bytes];
  const sessionIds = new Set<number>();
  for (const [nth, command] of commands.entries()) {
    const { session, timeMs } = command;
    // End the batch at a session's second command. A dry run does not update sessions, so it cannot tell whether that command would run.
    if (session !== null && sessionIds.has(session.id)) break;
    if (session !== null) sessionIds.add(session.id);
    Atomics.store(started, 0, nth);
    if (session !== null && app.hasResponse(session, timeMs)) continue;
    const refusal = runCommand(app, command, limit.mayGrow);
    if (refusal !== null) return refusal;
    // Stop after a slow or large command. The batch shares one time limit and one disk limit, so the next command might fail unfairly.
    if (performance.now() > endMs || writes.bytes > writtenBefore) break;
    // After a schema change or the use of a virtual table, a real apply would commit. A dry run cannot commit, so end the batch here.
    if (app.runner.hasChangedSchema || app.hasVirtualTableOpen) break;
  }
  return null;
}

function runCommand(
  { file, runner, stream }: AppFile,
  command: SqlCommand,
  mayGrow: boolean,
): StatementError | null {
  // A deletion is the way to free space, so it must not be rejected because of the stream messages that it appends. The pages that hold
  // those messages are at least half full, so the database may grow by about twice the size of the messages.
  const isDeletion =
    !mayGrow && command.statements.every(({ sql }) => /^(?:DELETE|DROP)$/.test(readSqlShape(sql).verb));
  const [usedBefore, appendedBefore] = [
    mayGrow ? null : file.usedBytes,
    isDeletion ? stream.appended.bytes : 0,
  ];
  runner.run(command);
  const appended = isDeletion ? stream.appended.bytes - appendedBefore : 0;
  const allowed = appended && 2 * (appended + PAGE_BYTES);
  if (usedBefore !== null && file.usedBytes > usedBefore + allowed)
    return new StatementError("disk-full", GROWS);
  if (!command.statements.some(({ sql }) => mayHoldQuotedText(sql))) return null;
  // `refuseDoubleQuotedText` changes the schema temporarily, so the cached statements become invalid.
  runner.noteSchemaChange();
  try {
    refuseDoubleQuotedText(file.connection);
    return null;
  } catch (error) {
    if (error instanceof StatementError) return error;
    throw error;
  }
}
