import type { Clock } from "../../../platform/clock.ts";
import { invariant } from "../../../platform/invariant.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { Deadline } from "../../replica/deadline.ts";
import { type DiskWatch, reserveBytes } from "../../replica/disk-state.ts";
import { hasItems } from "../../store/backup/read-kept.ts";
import { fileTimeoutMs, LOAD_CHUNK_BYTES_MAX } from "../../store/data/limits.ts";
import type { CommandResult } from "../../store/data/types.ts";
import {
  bytesToLoad,
  cleanUpLoad,
  type FreeSpace,
  loadRefused,
  ownFreeSpace,
  prepareLoad,
  readParts,
  requireFreeSpace,
} from "../../store/worker/prepare-load.ts";
import type { Datastore, StoreFiles } from "../datastore.ts";
import { markRestore } from "../restore-mark.ts";
import type { DatabaseService, Loaded, LoadRequest, QueryOptions } from "../sql-service.ts";
import { ClusterReplacedData } from "./replaced-data.ts";
import { clusterKv, createServices, openSession } from "./services.ts";

export function clusterDatabase(parts: LoadParts): DatabaseService {
  const { datastore, clock, disk, directory, ownKinds } = parts;
  const { objects, stream } = createServices(datastore, clock);
  const restoreObjects: DatabaseService["restoreObjects"] = async (request) =>
    (await import("./restore-objects.ts")).restoreObjects(
      { objects, stream, ownKinds, wallMs: () => clock.wallMs() },
      request,
    );
  const withFiles = <T>(
    { level, timeoutMs }: QueryOptions,
    act: (store: StoreFiles) => Promise<T>,
  ): Promise<T> =>
    new Promise((resolve, reject) => {
      const request = { kind: "files", use: (store: StoreFiles) => act(store).then(resolve) } as const;
      datastore.read(request, { level, deadline: new Deadline(clock, timeoutMs) }).catch(reject);
    });
  const finishLoad = async (path: string, request: LoadRequest, loaded: Loaded): Promise<Loaded> => {
    const { objects: wanted, runsHooks } = request;
    const rest =
      wanted && hasItems(path)
        ? await restoreObjects({
            path,
            tokensPath: wanted.mayAddTokens ? path : null,
            keptAfter: wanted.keptAfter,
          })
        : null;
    if (runsHooks !== undefined && loaded.rows !== null) await markRestore(objects, null, runsHooks);
    return { ...loaded, ...(rest && { rest }) };
  };
  return {
    async backUp(path, request) {
      const hasTokens = request.objects === "with-tokens";
      if (hasTokens && request.level !== "none")
        await (await import("./restore-objects.ts")).requireLineage({ objects });
      const options = { ...request, objects: request.objects && { hasTokens, ownKinds } };
      // A backup must leave `watermarkBytes` free, or writes would be blocked. If space is already low, only the reserve must stay free.
      const leaveBytes = disk.state === "ok" ? disk.watermarkBytes : reserveBytes(disk.watermarkBytes);
      return withFiles(request, (store) => store.backUp(path, { ...options, leaveBytes }));
    },
    openSnapshot: (options) => withFiles(options, (store) => store.openCurrentSnapshot()),
    async vacuum({ timeoutMs }) {
      if (await withFiles({ level: "none", timeoutMs }, (store) => store.vacuum())) return;
      throw new TrivetError("store-busy", "A snapshot or a backup is reading the database. Try again later.");
    },
    async load(path, request) {
      try {
        const loaded = await loadDatabase(parts, path, request);
        return await finishLoad(path, request, loaded).catch(partlyRestored);
      } finally {
        await cleanUpLoad(path);
      }
    },
    restoreObjects,
    replaced: new ClusterReplacedData(objects, directory),
  };
}

function partlyRestored(cause: unknown): never {
  const message = `The backup was only partly restored. Restore it again. ${messageOf(cause)}`;
  throw new TrivetError("outcome-unknown", message, { cause });
}

/** The timeout for each chunk. Long enough for an election, or for writes that are waiting for a slow disk. */
const CHUNK_MS = 60_000;

interface LoadParts {
  readonly datastore: Datastore;
  readonly clock: Clock;
  /** The directory of this node's databases. */
  readonly directory: string;
  /** The kinds of Trivet's own objects, which are in no backup. */
  readonly ownKinds: readonly string[];
  readonly disk: Pick<DiskWatch, "state" | "watermarkBytes">;
  /** Returns the free space of the other nodes that have a replica. */
  readonly others: () => readonly FreeSpace[];
}

/** See `DatabaseService.load`. */
async function loadDatabase(
  { datastore, clock, disk, others }: LoadParts,
  path: string,
  { isAdded, only, admitKeys, keptKeys }: LoadRequest,
): Promise<Loaded> {
  // The purpose of a restore may be to free disk space, so a restore may take the free space below the watermark.
  const leaveBytes = isAdded ? disk.watermarkBytes : reserveBytes(disk.watermarkBytes);
  const parts = await prepareLoad(path, clock, { leaveBytes, only: isAdded ? "sql" : only });
  const neededBytes = leaveBytes + (await bytesToLoad(path, parts, isAdded));
  const nodes = [await ownFreeSpace(path), ...others()];
  if (parts.includes("etcd")) admitKeys();
  const listKept = async () => {
    const { findBoundClaims, toRange } = await import("./bound-claims.ts");
    const keys = [...(await keptKeys()), ...(await findBoundClaims(clusterKv(datastore, clock)))];
    return [...new Set(keys)].map(toRange);
  };
  const id = await openSession(datastore, "node", new Deadline(clock, CHUNK_MS));
  let sequence = 0;
  let counts: readonly number[] = [];
  for await (const chunks of readParts(path, parts)) {
    sequence += 1;
    const isEnd = chunks.chunk === null;
    const adds = isEnd && isAdded && { adds: true as const };
    const kept = chunks.keysChunk === null && { keptKeys: await listKept() };
    const proposal = { kind: "load", session: { id, sequence }, ...chunks, ...adds, ...kept } as const;
    const timeoutMs = isEnd ? fileTimeoutMs(sequence * LOAD_CHUNK_BYTES_MAX) : CHUNK_MS;
    counts = readCounts(await datastore.write(proposal, new Deadline(clock, timeoutMs)), isEnd);
    if (sequence > 1) continue;
    // The first entry has dropped the chunks of any interrupted load, so the reclaimed space is now known. Check the free space before
    // sending the last entry, because a node without enough space to apply that entry would be stuck.
    const droppedBytes = counts.reduce((sum, bytes) => sum + bytes, 0);
    for (const node of nodes) requireFreeSpace(node, neededBytes - droppedBytes);
  }
  const [rows = null, keys = null] = counts;
  return { rows: parts.includes("sql") ? rows : null, keys };
}

/** Returns the count that each database file reported (see `DatabaseLoader.run`). Throws if either file rejected the entry. */
function readCounts(results: CommandResult, isEnd: boolean): readonly number[] {
  return results.map((result) => {
    if (result.kind === "changed") return result.rowsAffected;
    invariant(result.kind === "error", "a load has a result of another kind");
    if (!isEnd || results.every(({ kind }) => kind === "error")) throw loadRefused(result);
    // This should not happen, because both parts passed a dry run. But each file commits independently, so one can fail alone.
    return partlyRestored(result.message);
  });
}
