import { TrivetError } from "../../platform/trivet-error.ts";
import type { Backup } from "../../protocol/backups/backup.ts";
import { API_FLAG, resolveApis } from "../api-flags.ts";
import { fetchBackups, formatBackups, runBackupJob } from "../backup-jobs.ts";
import { resolveClusterApis } from "../cluster-apis.ts";
import { type Command, JSON_FLAG, type ParsedArguments, printResult, refuseFlags } from "../command.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { fetchBackup, takeReplaced } from "../whole-database.ts";

const createCommand: Command = {
  name: "create",
  summary: "back up the site to its repository now, or the database to a SQLite file",
  operands: "[FILE]",
  flags: [
    { name: "sql", doc: "write SQL statements instead of a database file" },
    { name: "noleader", doc: "write this node's replica to the file, even without a quorum" },
    { name: "replaced", doc: "move the data that an interrupted restore has replaced to the file" },
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: {
    "trivet --site 0421 backup create": "backs up the database and every volume to the site's repository",
    "trivet backup create shop.db": "overwrites shop.db only after the backup is complete",
    "trivet backup create --sql - | gzip > shop.sql.gz":
      "writes an SQL dump to standard output (-) and compresses it",
  },
  run: (args) => (args.operands.length === 0 ? backUpSite(args) : backUpToFile(args)),
};

async function backUpSite(args: ParsedArguments): Promise<void> {
  refuseFlags(args, ["sql", "noleader", "replaced"], "a backup without a FILE");
  const apis = apisForAdmin(args, await resolveClusterApis(args));
  type Made = { readonly backups: readonly Backup[]; readonly failures: readonly string[] };
  const made = await runBackupJob<Made>(apis, "POST", "/backups/create");
  if (made.backups.length > 0) printResult(args, made, formatBackups(made.backups));
  if (made.failures.length > 0) throw new TrivetError("backup-failed", made.failures.join("\n"));
}

async function backUpToFile(args: ParsedArguments): Promise<void> {
  if (args.has("replaced")) return saveReplaced(args);
  const path = args.operand;
  const wanted = { isSql: args.has("sql"), isOwn: args.has("noleader"), hasKeys: true };
  const apis = wanted.isOwn ? resolveApis(args) : await resolveClusterApis(args);
  const bytes = await fetchBackup(apisForAdmin(args, apis), wanted, path);
  if (path !== "-") printResult(args, { path, bytes }, `${path}: ${bytes} bytes`);
}

async function saveReplaced(args: ParsedArguments): Promise<void> {
  refuseFlags(args, ["sql", "noleader"], "the data that a restore has replaced");
  const path = args.operand;
  if (!(await takeReplaced(apisForAdmin(args, await resolveClusterApis(args)), path)))
    throw new TrivetError("not-found", "This node keeps no data that a restore has replaced.");
  if (path !== "-") printResult(args, { path }, `The previous data is saved in ${path}.`);
}

const listCommand: Command = {
  name: "list",
  summary: "list the backups in the site's repository",
  flags: [JSON_FLAG, API_FLAG],
  examples: { "trivet --site 0421 backup list": "shows the times that trivet restore takes" },
  async run(args) {
    const backups = await fetchBackups(await resolveClusterApis(args));
    printResult(args, { backups }, formatBackups(backups));
  },
};

/** The subcommands of `trivet backup` that ask a box. */
export const BOX_COMMANDS: readonly Command[] = [createCommand, listCommand];
