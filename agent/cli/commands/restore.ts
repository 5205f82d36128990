import { open, rm, stat } from "node:fs/promises";
import { dirname, join } from "node:path";
import { timeStampOf } from "../../platform/clock.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import type { Loaded } from "../../replica/sql-service.ts";
import { API_FLAG } from "../api-flags.ts";
import { clusterApisOf } from "../cluster-apis.ts";
import { type Command, EXIT_CODE, JSON_FLAG, printAnswer, UsageError } from "../command.ts";
import { confirmCluster, YES_FLAG } from "../confirm.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { fetchBackup, sendDatabase } from "../whole-database.ts";

export const restoreCommand: Command = {
  name: "restore",
  summary: "atomically replace all cluster data with a database file",
  operands: "FILE",
  operandsMax: 1,
  flags: [
    YES_FLAG,
    {
      name: "only",
      placeholder: "PART",
      doc: "restore only one part: sql (the tables) or etcd (the keys)",
    },
    { name: "no-backup", doc: "skip the backup of the current data, which is normally saved next to FILE" },
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: [
    { line: "trivet restore shop.db", does: "restores a backup, or any other SQLite database" },
    { line: "trivet sql < shop.sql", does: "loads an SQL dump instead, adding to the existing data" },
  ],
  async run(given, io) {
    const path = given.operand;
    const only = given.text("only");
    if (only !== undefined && only !== "sql" && only !== "etcd")
      throw new UsageError("--only must be sql or etcd");
    await requireFile(path).catch((error: unknown) => {
      throw new UsageError(`cannot read ${path}: ${messageOf(error)}`);
    });
    // The WAL file holds the newest writes, which the restore would silently omit.
    const log = await stat(`${path}-wal`).catch(() => null);
    if (log !== null && log.size > 0) throw new UsageError(unfinished(path));
    const apis = apisForAdmin(given, io.env, await clusterApisOf(given, io));
    await confirmCluster(
      `All ${only ? `${only} ` : ""}data in the cluster will be replaced with the contents of ${path}.`,
      apis,
      given,
      io,
    );
    const replaced = join(dirname(path), `replaced-${timeStampOf(Date.now())}.db`);
    const isKept = !given.has("no-backup");
    if (isKept) await fetchBackup(apis, { isSql: false, isOwn: false, hasKeys: true }, replaced, io);
    const sent = { purpose: "replace", path, only } as const;
    const loaded = await sendDatabase(apis, sent, io).catch(async (error: unknown) => {
      const isUndone = isTrivetError(error) && error.code !== "outcome-unknown";
      if (isKept && isUndone) await rm(replaced, { force: true });
      throw error;
    });
    const way = isKept ? `\nThe previous data is saved in ${replaced}.` : "";
    const answer = { ...loaded, ...(isKept && { replaced }) };
    printAnswer(given, io, answer, `Restored ${path}: ${describe(loaded)}.${way}`);
    return EXIT_CODE.done;
  },
};

function describe({ rows, keys }: Partial<Loaded>): string {
  if (rows === null) return `${keys} etcd keys. The SQL tables are unchanged`;
  if (keys === null) return `${rows} rows. The etcd keys are unchanged`;
  return keys === undefined ? `${rows} rows` : `${rows} rows and ${keys} etcd keys`;
}

/** Checks the file before the upload starts, because any later error leaves the outcome unknown. */
async function requireFile(path: string): Promise<void> {
  const file = await open(path);
  try {
    if (!(await file.stat()).isFile()) throw new Error("not a regular file");
  } finally {
    await file.close();
  }
}

function unfinished(path: string): string {
  return `${path} is incomplete: its newest data is in ${path}-wal.\nStop the program that uses it, run \`sqlite3 ${path} "PRAGMA wal_checkpoint(TRUNCATE)"\`, then retry.`;
}
