import { randomBytes } from "node:crypto";
import { linkSync, mkdirSync, readdirSync, statSync, watch } from "node:fs";
import { rm, statfs, utimes } from "node:fs/promises";
import { join } from "node:path";
import { UNIT_MS } from "../../core/config/duration.ts";
import type { Context } from "../../platform/async/context.ts";
import { systemErrorCode } from "../../platform/files/directory.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import {
  KEPT_FILE_BYTES_MAX,
  KEPT_LOGS,
  type KeptFile,
  listKeptFiles,
  listNamespaces,
} from "../kubernetes-host/kept-logs.ts";
import { LOG_FILE_BYTES } from "../kubernetes-host/programs.ts";
import { runTool } from "../kubernetes-host/run-tool.ts";

const POD_LOGS = "/var/log/pods";
/** The kubelet adds a symbolic link here whenever a container starts. Unlike the logs' own directories, it has no event for each line. */
const CONTAINER_LOGS = "/var/log/containers";

export const KEPT_MS = 7 * UNIT_MS.d;
export const APP_BYTES_MAX = 64 * 1024 * 1024;
/** The share of the file system that all apps may take together. */
const DISK_SHARE = 0.05;
/** A file counts at least this much, which bounds the number of files. */
const FILE_BYTES_MIN = 16 * 1024;
/** A rotation causes no event either. The faster rate applies while one is due, since the pod might end just after it. */
const SCAN_MS = { steady: 10_000, busy: 1_000 };
const PRUNE_MS = 600_000;

/** Keeps the logs of this box's containers in `KEPT_LOGS`. Returns a function that lists what keeps it from that. */
export function keepLogs({ scope, clock }: Pick<Context, "scope" | "clock">): () => readonly string[] {
  let problems: readonly string[] = [];
  let prunedMs = -Infinity;
  let isWatching = false;
  const prune = async (): Promise<void> => {
    const { blocks, bsize } = await statfs(KEPT_LOGS);
    await pruneLogs(KEPT_LOGS, DISK_SHARE * blocks * bsize, clock.wallMs());
    prunedMs = clock.nowMs();
  };
  const rounds = scope.every(
    SCAN_MS.steady,
    async () => {
      try {
        mkdirSync(KEPT_LOGS, { recursive: true, mode: 0o700 });
        mkdirSync(CONTAINER_LOGS, { recursive: true });
        if (!isWatching) watch(CONTAINER_LOGS, () => rounds.wake());
        isWatching = true;
        // On a full disk, a link may fail until there is room.
        if (problems.length > 0) await prune();
        const { hasLinked, largestBytes } = linkLogs(POD_LOGS, KEPT_LOGS);
        if (hasLinked || clock.nowMs() >= prunedMs + PRUNE_MS) await prune();
        problems = [];
        return largestBytes > LOG_FILE_BYTES / 2 ? SCAN_MS.busy : SCAN_MS.steady;
      } catch (error) {
        const isApart = systemErrorCode(error) === "EXDEV";
        const reason = isApart ? `${POD_LOGS} must be on the same mount as ${KEPT_LOGS}` : messageOf(error);
        problems = [`Cannot keep the logs of ended pods: ${reason}.`];
        return SCAN_MS.steady;
      }
    },
    "now",
  );
  return () => problems;
}

/**
 * Links the kubelet's files, `NAMESPACE_POD_UID/CONTAINER/RESTARTS.log[.TIME]`, that have no second name yet. `largestBytes` is the size
 * of the largest file that a container has just written to.
 */
export function linkLogs(from: string, to: string): { hasLinked: boolean; largestBytes: number } {
  let hasLinked = false;
  let largestBytes = 0;
  for (const path of listFiles(from, 3)) {
    const [directory = "", container, name = ""] = path.split("/").slice(-3);
    const [namespace = "", pod] = directory.split("_");
    unlessGone(() => {
      const { nlink, size, mtimeMs } = statSync(path);
      if (name.endsWith(".log") && Date.now() - mtimeMs < UNIT_MS.m)
        largestBytes = Math.max(largestBytes, size);
      if (nlink > 1 || !/\.log(?:\.[\d-]+)?$/.test(name)) return;
      mkdirSync(join(to, namespace), { recursive: true });
      linkSync(path, join(to, namespace, `${container}_${pod}_${randomBytes(4).toString("hex")}.log`));
      hasLinked = true;
    });
  }
  return { hasLinked, largestBytes };
}

function listFiles(path: string, depth: number): readonly string[] {
  if (depth === 0) return [path];
  return (unlessGone(() => readdirSync(path)) ?? []).flatMap((name) =>
    listFiles(join(path, name), depth - 1),
  );
}

/** The kubelet deletes its files at any time. */
function unlessGone<T>(use: () => T): T | undefined {
  try {
    return use();
  } catch (error) {
    if (!["ENOENT", "ENOTDIR"].includes(systemErrorCode(error) ?? "")) throw error;
    return undefined;
  }
}

/** Deletes the files that are too old, or exceed their app's limit or `totalBytesMax`. Those that the kubelet has too take no extra room. */
export async function pruneLogs(directory: string, totalBytesMax: number, wallMs: number): Promise<void> {
  const apps: KeptFile[][][] = [];
  for (const namespace of await listNamespaces(directory)) {
    const containers = new Map<string, KeptFile[]>();
    for (const found of (await listKeptFiles(join(directory, namespace))) ?? []) {
      if (found.isLive) continue;
      const file = await dropStart(found);
      if (file.modifiedMs < wallMs - KEPT_MS) await rm(file.path, { force: true });
      else if (containers.has(file.container)) containers.get(file.container)?.push(file);
      else containers.set(file.container, [file]);
    }
    apps.push([...containers.values()]);
  }
  for (const containers of apps) await shrink([containers], APP_BYTES_MAX);
  await shrink(apps, totalBytesMax);
}

/** Frees all but the end of a very large file, which says most about a crash. A hole takes no copy of the rest. */
async function dropStart(file: KeptFile): Promise<KeptFile> {
  const { path, size, bytes, modifiedMs } = file;
  if (bytes <= KEPT_FILE_BYTES_MAX + FILE_BYTES_MIN) return file;
  const hole = ["--punch-hole", `--length=${size - KEPT_FILE_BYTES_MAX}`, path];
  // If the file system has no holes, the file counts in full.
  if ((await runTool("fallocate", hole).catch(() => null)) === null) return file;
  await utimes(path, new Date(modifiedMs), new Date(modifiedMs));
  return { ...file, bytes: KEPT_FILE_BYTES_MAX };
}

/** Deletes the oldest file of the largest app's largest container until all fit. So a noisy one pushes out only its own lines. */
async function shrink(apps: readonly KeptFile[][][], bytesMax: number): Promise<void> {
  while (bytesOf(apps.flat(2)) > bytesMax) {
    const app = largestOf(apps, (containers) => bytesOf(containers.flat()));
    await rm(largestOf(app, bytesOf).shift()?.path ?? "", { force: true });
  }
}

function largestOf<T>(all: readonly T[], sizeOf: (each: T) => number): T {
  return all.reduce((largest, each) => (sizeOf(each) > sizeOf(largest) ? each : largest));
}

function bytesOf(files: readonly KeptFile[]): number {
  return files.reduce((sum, { bytes }) => sum + Math.max(bytes, FILE_BYTES_MIN), 0);
}
