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
import type { Datastore } from "../datastore.ts";
import { markRestore } from "../restore-mark.ts";
import type { Loaded, LoadRequest } from "../sql-service.ts";
import { findBoundClaims, toRange } from "./bound-claims.ts";
import { restoreObjects } from "./restore-objects.ts";
import { clusterKv, createServices, openSession } from "./services.ts";

/** The timeout for each chunk. Long enough for an election, or for writes that are waiting for a slow disk. */
const CHUNK_MS = 60_000;

const NOT_YET_VERBATIM =
  "A site adds such rows once all its boxes have run this release for the time in `upgrade-delay`. To replace all tables now, run: sqlite3 new.db < DUMP; trivet restore new.db";

export interface LoadParts {
  readonly datastore: Datastore;
  readonly clock: Clock;
  /** The kinds of Trivet's own objects, which are in no backup. */
  readonly ownKinds: readonly string[];
  readonly disk: Pick<DiskWatch, "state" | "watermarkBytes">;
  /** Returns the free space of the other nodes that have a replica. */
  readonly others: () => readonly FreeSpace[];
}

/** See `DatabaseService.load`. */
export async function loadDatabase(parts: LoadParts, path: string, request: LoadRequest): Promise<Loaded> {
  try {
    const loaded = await sendThroughLog(parts, path, request);
    return await finish(parts, path, request, loaded).catch(partlyRestored);
  } finally {
    await cleanUpLoad(path);
  }
}

async function sendThroughLog(
  { datastore, clock, disk, others }: LoadParts,
  path: string,
  { isAdded, only, admitKeys, keptKeys }: LoadRequest,
): Promise<Loaded> {
  // The purpose of a restore may be to free disk space, so a restore may take the free space below the watermark.
  const leaveBytes = isAdded ? disk.watermarkBytes : reserveBytes(disk.watermarkBytes);
  const { parts, isOwn } = await prepareLoad(path, clock, { leaveBytes, only: isAdded ? "sql" : only });
  const neededBytes = leaveBytes + (await bytesToLoad(path, parts, isAdded));
  const nodes = [await ownFreeSpace(path), ...others()];
  if (parts.includes("etcd")) admitKeys();
  const listKept = async () => {
    const keys = [...(await keptKeys()), ...(await findBoundClaims(clusterKv(datastore, clock)))];
    return [...new Set(keys)].map(toRange);
  };
  const id = await openSession(datastore, "node", new Deadline(clock, CHUNK_MS));
  let sequence = 0;
  let counts: readonly number[] = [];
  for await (const chunks of readParts(path, parts)) {
    sequence += 1;
    const isEnd = chunks.chunk === null;
    const adds = isEnd && isAdded && { adds: true as const, isVerbatim: isOwn };
    const kept = chunks.keysChunk === null && { keptKeys: await listKept() };
    const proposal = { kind: "load", session: { id, sequence }, ...chunks, ...adds, ...kept } as const;
    const timeoutMs = isEnd ? fileTimeoutMs(sequence * LOAD_CHUNK_BYTES_MAX) : CHUNK_MS;
    const results = await datastore.write(proposal, new Deadline(clock, timeoutMs));
    const [first] = results;
    if (isAdded && isOwn && first?.kind === "error" && /foreign key/i.test(first.message))
      throw loadRefused({ code: "not-loadable", message: `${first.message} ${NOT_YET_VERBATIM}` });
    counts = readCounts(results, isEnd);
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

async function finish(parts: LoadParts, path: string, request: LoadRequest, loaded: Loaded): Promise<Loaded> {
  const { objects: wanted, runsHooks } = request;
  const services = createServices(parts.datastore, parts.clock);
  const tokensPath = wanted?.mayAddTokens ? path : null;
  const rest =
    wanted && hasItems(path)
      ? await restoreObjects({ ...parts, ...services }, { path, tokensPath, keptAfter: wanted.keptAfter })
      : null;
  if (runsHooks !== undefined && loaded.rows !== null) await markRestore(services.objects, null, runsHooks);
  return { ...loaded, ...(rest && { rest }) };
}

function partlyRestored(cause: unknown): never {
  const message = `The backup was only partly restored. Restore it again. ${messageOf(cause)}`;
  throw new TrivetError("outcome-unknown", message, { cause });
}
