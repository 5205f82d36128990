import { open, rm, stat } from "node:fs/promises";
import { dirname, join } from "node:path";
import type { Loaded } from "../../core/datastore/sql-service.ts";
import { formatTimeStamp } from "../../platform/clock.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { count } from "../../platform/text/count.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { type Backup, formatBackupTime } from "../../protocol/backups/backup.ts";
import {
  backupsUntil,
  databaseBackupIn,
  parseBackupTime,
  type Restored,
} from "../../services/backup/restore-request.ts";
import type { AppSummary } from "../../services/fleet/apps-link.ts";
import { getApi } from "../api-client.ts";
import { API_FLAG, type ApiAddress } from "../api-flags.ts";
import { fetchBackups, runBackupJob } from "../backup-jobs.ts";
import { resolveClusterApis } from "../cluster-apis.ts";
import {
  type Command,
  JSON_FLAG,
  type ParsedArguments,
  parseChoice,
  printNote,
  printResult,
  refuseFlags,
  type TopLevel,
  UsageError,
} from "../command.ts";
import { canAsk, confirm, YES_FLAG } from "../confirm.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { formatMib } from "../transfer.ts";
import { describeHooks } from "../upgrade-hooks.ts";
import { fetchBackup, sendDatabase, takeReplaced } from "../whole-database.ts";

const SUBJECTS = { sql: "The SQL tables", etcd: "The etcd keys", all: "All data" } as const;
type Part = keyof typeof SUBJECTS;
/** A backup usually arrives within this time of the moment that it shows. */
const UPLOAD_MS = 60_000;

export const restoreCommand: TopLevel<Command> = {
  name: "restore",
  operands: "TIME|FILE",
  flags: [
    { name: "app", placeholder: "NAME", doc: "restore this app's volumes instead of the SQL tables" },
    {
      name: "whole-namespace",
      doc: "with --app, also restore the volumes of the apps that share its namespace",
    },
    {
      name: "all",
      doc: "restore the SQL tables, the etcd keys (Kubernetes' objects), the objects, the retained messages and every volume",
    },
    { name: "only", placeholder: "PART", doc: "restore one part: sql (the default) or etcd" },
    { name: "no-backup", doc: "do not back up the present database first" },
    { name: "no-hooks", doc: "do not run the apps' upgrade hooks again afterwards" },
    YES_FLAG,
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: {
    "trivet --site 0421 restore 2027-01-04T03:00:12Z":
      "restores the SQL tables from the last backup that had arrived by then",
    "trivet --site 0421 restore 2027-01-04T03:00:12Z --all": "restores the whole site, also onto new boxes",
    "trivet restore shop.db": "restores the tables from a backup file, or from any other SQLite database",
    "trivet sql < shop.sql": "loads an SQL dump instead, adding to the existing data",
  },
  run(args) {
    if (args.has("app")) refuseFlags(args, ["all", "only"], "a restore of one app");
    else refuseFlags(args, ["whole-namespace"], "a restore without --app");
    if (args.has("all")) refuseFlags(args, ["only"], "a restore of everything");
    const part = args.has("all") ? "all" : (parseChoice(args, "only", ["sql", "etcd"]) ?? "sql");
    const untilMs = parseBackupTime(args.operand);
    return untilMs === null ? restoreFile(args, part) : restoreTime(args, part, untilMs);
  },
};

async function restoreTime(args: ParsedArguments, part: Part, untilMs: number): Promise<void> {
  const time = args.operand;
  const app = args.text("app");
  const apis = apisForAdmin(args, await resolveClusterApis(args));
  const backups = backupsUntil(await fetchBackups(apis), untilMs);
  const isWhole = args.has("whole-namespace");
  const apps = app === undefined ? undefined : [app, ...(isWhole ? await fetchNeighbours(apis, app) : [])];
  const owners = isWhole ? `${apps?.join(", ")} and all else in that namespace` : app;
  const warning =
    app === undefined
      ? `${SUBJECTS[part]} will be replaced with ${describeBackup(databaseBackupIn(backups, untilMs))}.`
      : `The volumes of ${owners} will be replaced with their last backups up to ${time}.`;
  if (backups.some(({ isSuspect }) => isSuspect))
    printNote(`Warning: the backup of ${time} arrived after a box was stolen. The thief may have made it.`);
  await confirmWithHooks(warning, apis, args, part, apps);
  const isBackedUp = !args.has("no-backup");
  const query = {
    time,
    backup: `${isBackedUp}`,
    hooks: `${!args.has("no-hooks")}`,
    ...(app === undefined ? { only: part } : { app }),
    ...(isWhole && { "whole-namespace": "true" }),
  };
  const restored = await runBackupJob<Restored>(apis, "POST", "/backups/restore", query);
  const { backup, previous, volumes } = restored;
  const site = args.site ? `--site ${args.site.name} ` : "";
  const flag = { sql: "", etcd: " --only etcd", all: " --all" }[part];
  printResult(args, restored, [
    ...(backup ? [`Restored ${describeBackup(backup)}: ${describeLoaded(restored)}.`] : []),
    ...describeRest(restored),
    ...volumes.map(({ claim, backup }) =>
      backup
        ? `Restored the volume ${claim} from the backup of ${formatBackupTime(backup.arrivedMs)}.`
        : `The volume ${claim} had no backup by then, and is unchanged.`,
    ),
    ...(app !== undefined && volumes.length === 0 ? [`${app} has no volumes. Nothing was changed.`] : []),
    ...(previous
      ? [`To undo this, run: trivet ${site}restore ${formatBackupTime(previous.arrivedMs)}${flag}`]
      : []),
  ]);
}

async function fetchNeighbours(apis: readonly ApiAddress[], app: string): Promise<readonly string[]> {
  const { apps = [] }: { apps?: readonly AppSummary[] } =
    parseJsonObject((await getApi(apis, "/apps")).text) ?? {};
  return apps.find(({ name }) => name === app)?.neighbours ?? [];
}

async function confirmWithHooks(
  warning: string,
  apis: readonly ApiAddress[],
  args: ParsedArguments,
  part: Part,
  apps?: readonly string[],
): Promise<void> {
  const isShown = canAsk(args) || (args.site && !args.has("yes"));
  const runsHooks = part !== "etcd" && !args.has("no-hooks");
  const hooks = isShown && runsHooks ? await describeHooks(apis, apps) : [];
  await confirm([warning, ...hooks].join("\n"), apis, args);
}

/** The server can lie about a backup's arrival, and so pass off an old one as new. It cannot change `takenMs`, which is encrypted. */
function describeBackup({ arrivedMs, takenMs, parts }: Backup): string {
  const moment = arrivedMs - takenMs > UPLOAD_MS ? `, with the data of ${formatBackupTime(takenMs)}` : "";
  return `the backup of ${formatBackupTime(arrivedMs)} (${formatMib(parts[0]?.bytes ?? 0)}${moment})`;
}

async function restoreFile(args: ParsedArguments, part: Part): Promise<void> {
  const path = args.operand;
  await requireFile(path).catch((error: unknown) => {
    const hint = "Pass a file, or a time from trivet backup list, such as 2027-01-04T03:00:12Z";
    throw new UsageError(`cannot read ${path}: ${messageOf(error)}\n${hint}`);
  });
  refuseFlags(args, ["app"], "a file, which holds no volumes");
  // Refuse a database with a non-empty WAL file. The WAL holds the newest writes, and the restore would silently omit them.
  const log = await stat(`${path}-wal`).catch(() => null);
  if (log !== null && log.size > 0) throw new UsageError(unfinished(path));
  const apis = apisForAdmin(args, await resolveClusterApis(args));
  await confirmWithHooks(
    `${SUBJECTS[part]} will be replaced with the contents of ${path}.`,
    apis,
    args,
    part,
  );
  const replaced = join(dirname(path), `replaced-${formatTimeStamp(Date.now())}.db`);
  const isBackedUp = !args.has("no-backup");
  if (isBackedUp) {
    const earlier = replaced.replace(/\.db$/, "-earlier.db");
    if (await takeReplaced(apis, earlier))
      printNote(`The data that an interrupted restore has replaced is saved in ${earlier}.`);
    // This shows that the backup can be made, and it stays if the exact one cannot be fetched.
    await fetchBackup(apis, { hasKeys: part !== "sql" }, replaced);
  }
  const sent = {
    purpose: "replace",
    path,
    only: part === "all" ? undefined : part,
    keeps: isBackedUp,
    skipsHooks: args.has("no-hooks"),
  } as const;
  const loaded = await sendDatabase(apis, sent).catch(async (error: unknown) => {
    const isNotApplied = isTrivetError(error) && error.code !== "outcome-unknown";
    if (isBackedUp && isNotApplied) await rm(replaced, { force: true });
    if (isBackedUp && !isNotApplied)
      await saveReplaced(apis, replaced).catch((why) => printNote(messageOf(why)));
    throw error;
  });
  if (isBackedUp)
    await saveReplaced(apis, replaced).catch((cause: unknown) => {
      throw new TrivetError(
        "backup-failed",
        `Restored ${path}: ${describeLoaded(loaded)}.\n${messageOf(cause)}`,
        { cause },
      );
    });
  const response = { ...loaded, ...(isBackedUp && { replaced }) };
  printResult(args, response, [
    `Restored ${path}: ${describeLoaded(loaded)}.`,
    ...describeRest(loaded),
    ...(isBackedUp ? [`The previous data is saved in ${replaced}.`] : []),
  ]);
}

/** Overwrites the backup at `path` with one that has every write up to the restore. */
async function saveReplaced(apis: readonly ApiAddress[], path: string): Promise<void> {
  const lack = `${path} has the previous data, but may lack the writes that arrived during the restore`;
  const isSaved = await takeReplaced(apis, path).catch((cause: unknown) => {
    const advice = "If the boxes have them, this saves them: trivet backup create --replaced FILE";
    throw new TrivetError("backup-failed", `${lack}: ${messageOf(cause)}\n${advice}`, { cause });
  });
  if (!isSaved)
    printNote(`${lack}, because the agent has kept no copy of them. An older release keeps none.`);
}

function describeRest({ rest }: Partial<Loaded>): readonly string[] {
  if (rest === undefined) return [];
  const tokens =
    rest.tokens.length === 0 ? "no access tokens" : `the access tokens ${rest.tokens.join(", ")}`;
  return [
    `Restored ${count(rest.objects, "object")}, ${count(rest.messages, "retained message")} and ${tokens}.`,
    ...(rest.timeZone ? [`Restored the time zone ${rest.timeZone}.`] : []),
  ];
}

function describeLoaded({ rows, keys }: Partial<Loaded>): string {
  const sql = count(rows ?? 0, "row");
  const etcd = count(keys ?? 0, "etcd key");
  if (rows === null && keys === null) return "it has no etcd keys, so nothing was changed";
  if (rows === null) return `${etcd}. The SQL tables are unchanged`;
  if (keys === null) return `${sql}. The etcd keys are unchanged`;
  return keys === undefined ? sql : `${sql} and ${etcd}`;
}

/** Checks that the file is readable before the upload starts. A read error during the upload would be reported as an unknown outcome. */
async function requireFile(path: string): Promise<void> {
  await using file = await open(path);
  if (!(await file.stat()).isFile()) throw new Error("not a regular file");
}

function unfinished(path: string): string {
  return `${path} is incomplete: its newest data is in ${path}-wal.\nStop the program that uses it, run \`sqlite3 ${path} "PRAGMA wal_checkpoint(TRUNCATE)"\`, then retry.`;
}
