import { existsSync, statfsSync } from "node:fs";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { VOLUMES_DIRECTORY } from "../../../services/kubernetes/box-layout.ts";
import { runTool } from "../run-tool.ts";

/** The file system that holds the volumes. */

/** The kubelet evicts pods once less than 5 % of the space or of the inodes is free. A backup or a restore stays clear of that. */
const RESERVE = { share: 0.06, bytes: 256 * 2 ** 20 };
const DISK_MS = 3_600_000;

/** `roomBytes` is what may still be written. It is negative if the disk is too full already. */
export function measureDisk(): { readonly roomBytes: number; readonly sizeBytes: number } {
  const { bavail, blocks, bsize, ffree, files } = statfsSync(VOLUMES_DIRECTORY);
  const roomBytes = Math.floor((bavail - RESERVE.share * blocks) * bsize - RESERVE.bytes);
  return { roomBytes: ffree < RESERVE.share * files ? -1 : roomBytes, sizeBytes: blocks * bsize };
}

/** Resolves with the bytes that deleting these trees would free. They must not change meanwhile. */
export async function measureUse(paths: readonly string[]): Promise<number> {
  let bytes = 0;
  for (const path of paths.filter((each) => existsSync(each)))
    bytes += Number.parseInt(await runTool("du", ["-sx", "--block-size=1", path], undefined, DISK_MS), 10);
  return bytes;
}

export function noRoom(neededBytes: number, roomBytes: number): TrivetError {
  const needed = Math.ceil(neededBytes / 1e6);
  const room = Math.floor(Math.max(0, roomBytes) / 1e6);
  const message = `the box's disk has no room for a copy of it, which needs ${needed} MB with any holes in its files, and can have ${room} MB. Free some space on the box`;
  return new TrivetError("no-backup-space", message);
}

export function diskFilled(): TrivetError {
  const message =
    "the box's disk has filled up, and has no room for a copy of it. Free some space on the box";
  return new TrivetError("no-backup-space", message);
}

export async function syncDisk(): Promise<void> {
  await runTool("sync", ["--file-system", VOLUMES_DIRECTORY], undefined, DISK_MS);
}

/** Unlike Node's function, `rm` copes with any name and any depth, and cannot be led out of the tree. */
export async function remove(path: string): Promise<void> {
  if (existsSync(path)) await runTool("rm", ["-rf", "--one-file-system", path], undefined, DISK_MS);
}
