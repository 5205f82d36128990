import { link, mkdir, readdir, rm, stat, writeFile } from "node:fs/promises";
import { join } from "node:path";
import type { Settings } from "../../../core/config/settings.ts";
import type { DatabaseService } from "../../../core/datastore/sql-service.ts";
import { describeShortfall } from "../../../core/replica/disk-state.ts";
import type { AgentStatus } from "../../../core/status/agent-status.ts";
import type { ReplacedPaths } from "../../../core/store/data/replaced.ts";
import type { Context } from "../../../platform/async/context.ts";
import { diskSpaceAt } from "../../../platform/files/disk-space.ts";
import type { Scratch } from "../../../platform/files/scratch-directory.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import {
  type BackedUpKubernetes,
  type BackupDestination,
  backupArguments,
  DATABASE,
} from "../../../protocol/backups/backup.ts";
import { atMost, FILES, MANIFEST } from "../../../protocol/backups/database-files.ts";
import { runRestic } from "../../../protocol/backups/restic.ts";

const CURRENT = { level: "linearizable", timeoutMs: 60_000 } as const;
const PIECE_BYTES = 256 * 1024;
/** restic's temporary files and the growth of its cache fit into this. */
const RESTIC_BYTES = 32 * 1024 * 1024;

export interface DatabaseBackupOptions extends Pick<Context, "clock"> {
  readonly settings: Pick<Settings, "diskWatermarkBytes">;
  readonly database: Pick<DatabaseService, "backUp" | "openSnapshot">;
  readonly scratch: Scratch;
  readonly status: () => AgentStatus;
  readonly resticPath: string;
  /** Returns null if this box does not run Kubernetes. */
  readonly kubernetes: () => BackedUpKubernetes | null;
}

/** Copies this box's replica, and uploads the copy. See `BackupSource.backUp`. The files in `replaced` take the place of the live ones. */
export async function backUpDatabase(
  options: DatabaseBackupOptions,
  { access, cluster, signal }: BackupDestination,
  replaced: ReplacedPaths = {},
): Promise<{ readonly takenMs: number }> {
  const { database, scratch, status, kubernetes, resticPath, clock } = options;
  const cwd = await scratch.nextPath();
  const pathOf = (name: string): string => join(cwd, DATABASE, name);
  try {
    await mkdir(join(cwd, DATABASE), { recursive: true });
    const takenMs = clock.wallMs();
    const exportPart = (only: "etcd" | "objects", objects?: "with-tokens") =>
      database.backUp(pathOf(FILES[only]), { format: "database", only, objects, replaced, ...CURRENT });
    if (replaced.sql === undefined) await copyTables(options, pathOf(FILES.sql), signal);
    else await link(replaced.sql, pathOf(FILES.sql));
    const hasEtcd = replaced.etcd !== undefined || status().etcd.bytes > 0;
    if (hasEtcd) await exportPart("etcd");
    await exportPart("objects", "with-tokens");
    const bytes = await sizeOfFiles(join(cwd, DATABASE));
    // The keys for Secrets are saved last, so that they include every key that the objects need.
    const manifest = { hasEtcd, hasObjects: true, kubernetes: (await kubernetes()?.save()) ?? null };
    await writeFile(pathOf(FILES.manifest), MANIFEST.encode(manifest));
    const parts = [{ name: DATABASE, bytes, claim: null }];
    const isReplaced = (replaced.sql ?? replaced.etcd) !== undefined;
    const args = backupArguments({ cluster, takenMs, parts, ...(isReplaced && { isReplaced }) });
    await runRestic(access, args, { directory: resticPath, cwd, signal });
    return { takenMs };
  } finally {
    await rm(cwd, { recursive: true, force: true });
  }
}

async function sizeOfFiles(directory: string): Promise<number> {
  let bytes = 0;
  for (const name of await readdir(directory)) bytes += (await stat(join(directory, name))).size;
  return bytes;
}

/** Resolves with the size of the copy. restic cannot read the replica itself, because checkpoints would have to wait for the whole upload. */
async function copyTables(
  options: DatabaseBackupOptions,
  path: string,
  signal: AbortSignal,
): Promise<number> {
  await using snapshot = await options.database.openSnapshot(CURRENT);
  const bytes = snapshot.files.find(({ name }) => name === "app.db")?.bytes ?? 0;
  async function* pieces(): AsyncGenerator<Uint8Array> {
    for (let at = 0; at < bytes; at += PIECE_BYTES) yield await snapshot.read("app.db", at, PIECE_BYTES);
  }
  return await writeScratch(options, path, { bytes, pieces: pieces(), signal });
}

/**
 * Writes at most `bytes` to a scratch file, and resolves with its size. Rejects with `no-backup-space` if that would take the disk below
 * its watermark, where the node stops accepting writes.
 */
export async function writeScratch(
  { scratch, settings }: Pick<DatabaseBackupOptions, "scratch" | "settings">,
  path: string,
  { bytes, pieces, signal }: { bytes: number; pieces: AsyncIterable<Uint8Array>; signal: AbortSignal },
): Promise<number> {
  const freeBytes = await diskSpaceAt(join(path, "..")).freeBytes();
  const missingBytes = bytes + RESTIC_BYTES + settings.diskWatermarkBytes - freeBytes;
  if (missingBytes > 0)
    throw new TrivetError(
      "no-backup-space",
      `The box needs ${describeShortfall(missingBytes)} for a copy of the database.`,
    );
  async function* untilAborted(): AsyncGenerator<Uint8Array> {
    for await (const piece of atMost(bytes, pieces)) {
      signal.throwIfAborted();
      yield piece;
    }
  }
  return scratch.write(path, untilAborted());
}
