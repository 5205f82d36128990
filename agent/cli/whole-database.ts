import { createReadStream, createWriteStream, rmSync } from "node:fs";
import { mkdtemp, realpath, rename, rm, stat } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { createInterface } from "node:readline";
import { pipeline as pipe, type Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import type { Loaded, LoadRequest } from "../core/datastore/sql-service.ts";
import { writeBackup } from "../core/store/backup/write-backup.ts";
import { runFileThread, storeWorkerUrl } from "../core/store/worker/worker-thread.ts";
import { systemClock } from "../platform/clock.ts";
import { systemErrorCode } from "../platform/files/directory.ts";
import { isTrivetError, messageOf, TrivetError } from "../platform/trivet-error.ts";
import {
  callAgent,
  errorForFailover,
  firstApi,
  parseResponse,
  readResponse,
  sendRequest,
} from "./api-client.ts";
import type { ApiAddress } from "./api-flags.ts";
import { printData } from "./command.ts";
import { Progress, showWhile, uploadFile, withStallTimeout } from "./transfer.ts";

/** These HTTP statuses mean that an agent has no data or cannot serve it now, so the next agent is tried. */
const UNAVAILABLE_STATUSES = [502, 503, 504];

interface WantedBackup {
  /** Produce an SQL dump instead of a database file. */
  readonly isSql?: boolean;
  /** Back up the agent's local replica, which works without a quorum. */
  readonly isOwn?: boolean;
  /** Include the etcd keys. A warning is printed if the agent omits them. */
  readonly hasKeys?: boolean;
  /** Back up the data that the last restore has replaced. */
  readonly isReplaced?: boolean;
}

const KEYS_LEFT_OUT =
  "Warning: this backup does not include the etcd keys. To include them, omit --sql and run as an admin:\nwith an admin token, or as root or the agent's user (add --data DIR if the agent has no socket).\n";

/**
 * Writes a backup to `path`, or to stdout for `-`, and resolves with its size in bytes. An interrupted download leaves no partial
 * file and does not touch an existing one.
 */
export async function fetchBackup(
  apis: readonly ApiAddress[],
  wanted: WantedBackup,
  path: string,
): Promise<number> {
  return (await downloadFromAny(apis, wanted, path)).bytes;
}

function downloadFromAny(
  apis: readonly ApiAddress[],
  wanted: WantedBackup,
  path: string,
): Promise<Downloaded> {
  const { isSql, hasKeys, isReplaced } = wanted;
  const query = isSql ? "fmt=sql" : `only=${hasKeys || isReplaced ? "all" : "sql"}`;
  return firstApi(apis, async (api) => {
    const downloaded = await download(api, wanted, query, path).catch((error: unknown) => {
      if (!isTrivetError(error, "no-backup-space")) throw error;
      return makeBackupHere(api, wanted, path);
    });
    if (hasKeys && downloaded.lacksKeys) process.stderr.write(KEYS_LEFT_OUT);
    return downloaded;
  });
}

/** Moves the data that a restore has replaced from the boxes to `path`. Resolves with false if the agent has none. */
export async function takeReplaced(apis: readonly ApiAddress[], path: string): Promise<boolean> {
  const downloaded = await downloadFromAny(apis, { isReplaced: true }, path).catch((error: unknown) => {
    if (isTrivetError(error, "not-found")) return null;
    throw error;
  });
  if (downloaded === null) return false;
  // Another restore may have replaced more data meanwhile.
  await callAgent(apis, `/db/replaced?revision=${downloaded.revision}`, "DELETE");
  return true;
}

/** Requests `/db/backup?QUERY` and saves the response to the file `to`, or to stdout if `to` is `-`. */
function download(
  api: ApiAddress,
  { isOwn, isReplaced }: WantedBackup,
  query: string,
  to: string,
): Promise<Downloaded> {
  const path = `/db/${isReplaced ? "replaced" : "backup"}?${query}${isOwn ? "&noleader" : ""}`;
  // Hide the progress line if the backup itself is written to the terminal, where the two would be mixed.
  const progress = new Progress("received", to !== "-" || !process.stdout.isTTY);
  return withStallTimeout(api, { progress }, async (meter, signal) => {
    try {
      const response = sendRequest(api, {
        method: "GET",
        path,
        headers: {},
        body: "",
        signal,
        responseBytesMax: Infinity,
      });
      const incoming = await showWhile(() => "the agent is making the backup", response);
      if (isReplaced && incoming.statusCode === 404) {
        incoming.destroy();
        throw new TrivetError("not-found", `${api.url} has no copy of it.`);
      }
      if (incoming.statusCode !== 200)
        throw errorForFailover(await readResponse(api, incoming), UNAVAILABLE_STATUSES);
      // The callback can ignore errors, because an error destroys both streams and `saveAs` then throws it.
      const content = pipe(incoming, meter, () => undefined);
      await saveAs(to, content);
      const { "trivet-left-out": leftOut, "trivet-revision": revision } = incoming.headers;
      return { bytes: progress.bytes, lacksKeys: leftOut === "etcd", revision: Number(revision ?? 0) };
    } catch (error) {
      const isBroken = signal.aborted || systemErrorCode(error) === "ECONNRESET";
      const reason = signal.aborted ? signal.reason : error;
      // Try the next agent after a broken transfer, but not if part of the backup has already been written to stdout.
      if (!isBroken || (to === "-" && progress.bytes > 0)) throw reason;
      throw new TrivetError("try-next-agent", messageOf(reason), { cause: error });
    }
  });
}

async function saveAs(path: string, content: Readable): Promise<void> {
  // A site's data must not control the terminal.
  if (path === "-" && process.stdout.isTTY) {
    for await (const line of createInterface({ input: content })) printData([line]);
    return;
  }
  if (path === "-") return pipeline(content, process.stdout, { end: false });
  const partial = `${path}.part`;
  const cancelRemoval = removeOnSignal(partial);
  try {
    // Create the file exclusively, so that a planted symlink is not followed. Root may run this in a directory that the agent can write to.
    await rm(partial, { force: true });
    await pipeline(content, createWriteStream(partial, { flags: "wx", mode: 0o600, flush: true }));
    await rename(partial, path);
  } catch (error) {
    await rm(partial, { force: true });
    throw error;
  } finally {
    cancelRemoval();
  }
}

/** Whether an uploaded database replaces all data or adds its tables to the existing data. */
type Purpose = "replace" | "add";
const PATHS: Readonly<Record<Purpose, string>> = { replace: "/boot", add: "/db/add" };
const IN_DOUBT: Readonly<Record<Purpose, string>> = {
  replace: "Check whether the data was restored before you retry.",
  add: "Either all of the data was added, or none. You can safely retry: the retry fails if the tables already exist.",
};

interface Upload extends Pick<LoadRequest, "only"> {
  readonly purpose: Purpose;
  readonly path: string;
  /** Has the boxes keep the data that is replaced, for `takeReplaced`. */
  readonly keeps?: boolean;
  readonly skipsHooks?: boolean;
}

/** Uploads an SQLite file, which is loaded atomically. The result has no `keys` field if etcd keys are not involved. */
export async function sendDatabase(
  apis: readonly ApiAddress[],
  { purpose, path, only, keeps, skipsHooks }: Upload,
): Promise<Partial<Loaded>> {
  const { size } = await stat(path);
  const query = new URLSearchParams({
    ...(only && { only }),
    ...(keeps && { keep: "true" }),
    ...(skipsHooks && { hooks: "false" }),
  });
  const target = query.size === 0 ? PATHS[purpose] : `${PATHS[purpose]}?${query}`;
  const upload = { target, path, size, whenSent: "upload complete; the nodes are loading the data" };
  return firstApi(apis, async (api) => {
    const response = await uploadFile(api, upload).catch((error: unknown) => {
      if (error instanceof TrivetError) throw error;
      const message = `Outcome unknown: no result from ${api.url} (${messageOf(error)}).\n${IN_DOUBT[purpose]}`;
      throw new TrivetError("outcome-unknown", message);
    });
    if (response.status !== 200) throw errorForFailover(response);
    const { results, loaded } = parseResponse(response) as {
      readonly loaded?: Loaded;
      readonly results?: readonly { readonly rows_affected?: number }[];
    };
    return loaded ?? { rows: results?.[0]?.rows_affected ?? 0 };
  });
}

interface Downloaded {
  readonly bytes: number;
  /** True if the cluster has etcd keys that the file does not include. */
  readonly lacksKeys: boolean;
  /** Identifies the replaced data, if that was wanted. */
  readonly revision: number;
}

/**
 * Builds a backup locally, because the agent has no disk space to build it. Downloads the raw database and converts it in a temporary
 * directory next to `path`. If other users could tamper with that location, the system's temporary directory is used instead.
 */
async function makeBackupHere(api: ApiAddress, wanted: WantedBackup, path: string): Promise<Downloaded> {
  const { isSql, hasKeys } = wanted;
  const beside = await realpath(dirname(path));
  const parent = path !== "-" && (await isPrivateDirectory(beside)) ? beside : tmpdir();
  await using temporary = await createTemporaryDirectory(join(parent, ".trivet-"));
  const { directory } = temporary;
  const sqlPath = join(directory, "app.db");
  const backupPath = join(directory, "backup");
  const raw = await download(api, wanted, "fmt=raw", sqlPath);
  // This download has the objects too, and only those that the client may read.
  const restPath = join(directory, "rest.db");
  if (!isSql) await download(api, wanted, "only=etcd", restPath);
  const keysPath = raw.lacksKeys && (hasKeys || wanted.isReplaced) && !isSql ? restPath : null;
  const objects = isSql
    ? null
    : { objectsPath: restPath, messagesPath: restPath, tokensPath: restPath, ownKinds: [] };
  const format = isSql ? "sql" : "database";
  await writeBackup(
    { sqlPath, keysPath, objects, path: backupPath, format, bytes: raw.bytes, leaveBytes: 0 },
    (job) => runFileThread(storeWorkerUrl(), systemClock, job),
  );
  const { size: bytes } = await stat(backupPath);
  await rm(sqlPath);
  await saveAs(path, createReadStream(backupPath));
  return { ...raw, bytes, lacksKeys: raw.lacksKeys && keysPath === null };
}

/** Whether `directory` is safe from other users, such as the agent's user. SQLite would follow a symlink that they planted there. */
async function isPrivateDirectory(directory: string): Promise<boolean> {
  const { uid, mode } = await stat(directory);
  const isShared = (mode & 0o022) !== 0 && (mode & 0o1000) === 0;
  if (isShared || (uid !== 0 && uid !== process.geteuid?.())) return false;
  return dirname(directory) === directory || isPrivateDirectory(dirname(directory));
}

export interface TemporaryDirectory extends AsyncDisposable {
  readonly directory: string;
}

/** Creates a temporary directory that is removed even if a signal terminates the process. */
export async function createTemporaryDirectory(
  prefix = join(tmpdir(), "trivet-"),
): Promise<TemporaryDirectory> {
  const directory = await mkdtemp(prefix);
  const cancel = removeOnSignal(directory);
  const remove = (): Promise<void> => {
    cancel();
    return rm(directory, { recursive: true, force: true });
  };
  return { directory, [Symbol.asyncDispose]: remove };
}

/** The signals for Ctrl-C, `kill` and a closed terminal. */
const EXIT_SIGNALS = ["SIGINT", "SIGTERM", "SIGHUP"] as const;

/** Arranges for `path` to be deleted recursively if a signal terminates the process. Returns a function that cancels the deletion. */
function removeOnSignal(path: string): () => void {
  const onSignal = (signal: NodeJS.Signals): void => {
    rmSync(path, { recursive: true, force: true });
    // Raise the signal again. This handler has been removed, so the signal now terminates the process.
    process.kill(process.pid, signal);
  };
  for (const signal of EXIT_SIGNALS) process.once(signal, onSignal);
  return () => {
    for (const signal of EXIT_SIGNALS) process.off(signal, onSignal);
  };
}
