import { copyFile, cp, link, mkdir, open, readdir, realpath, rm } from "node:fs/promises";
import { join } from "node:path";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { readWholeFile, replaceWholeFile } from "../../platform/files/atomic-file.ts";
import { type Directory, isDiskFullError } from "../../platform/files/directory.ts";
import type { Logger } from "../../platform/logger.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { isTransaction, type Transaction } from "../../services/update/transaction.ts";

/** systemd starts the installer while this file exists (`systemd/trivet-firmware.path`). */
const OPEN_FILE = "transaction.json";
const LAST_FILE = "last.json";
const FORMAT = 1;
/** Reserves disk space, so that an installation that has filled the disk can still record its next step and clean up. */
const RESERVE_FILE = "reserve";
const RESERVE = Buffer.alloc(64 * 1024, 1);

/** Returns the current installation, or else the last one, or null. */
export async function readTransaction(directory: Directory, logger: Logger): Promise<Transaction | null> {
  const open = await readRecord(directory, OPEN_FILE, logger);
  // A power cut may have come after the last step but before `OPEN_FILE` was renamed to `LAST_FILE`. If so, rename it now.
  if (open?.step === "end") await closeRecord(directory);
  return open ?? (await readRecord(directory, LAST_FILE, logger));
}

/** Durably records an installation's progress. On a full disk, it deletes the reserve file to make room. */
export async function writeTransaction(directory: Directory, transaction: Transaction): Promise<void> {
  const bytes = Buffer.from(`${JSON.stringify({ format: FORMAT, ...transaction })}\n`);
  try {
    await replaceWholeFile(directory, OPEN_FILE, bytes);
  } catch (error) {
    if (!isDiskFullError(error) || !(await directory.list()).includes(RESERVE_FILE)) throw error;
    await directory.remove(RESERVE_FILE);
    await replaceWholeFile(directory, OPEN_FILE, bytes);
  }
  if (transaction.step === "end") await closeRecord(directory);
}

/** Creates the reserve file. Call this before an installation starts. Rejects with `no-space` if the disk is full. */
export function reserveSpace(directory: Directory): Promise<void> {
  return replaceWholeFile(directory, RESERVE_FILE, RESERVE).catch(explainDiskFull);
}

/** Directory names for the installer's copy (`trivet-firmware.service` uses this name too) and for the program's built-in hooks. */
export const PROGRAM_COPY = "program";
export const SHIPPED_HOOKS = "firmware-hooks";

/**
 * Durably copies the installer, its built-in hooks and the Node that runs it from the directory `program`. systemd runs the copy during an
 * update, so the update can be rolled back after a power cut even if it has broken the installer or Node. Rejects with `no-space` if the
 * disk is full.
 */
export async function saveProgram(directory: Directory, program: string): Promise<void> {
  const copy = join(directory.path, PROGRAM_COPY);
  await rm(copy, { recursive: true, force: true });
  await mkdir(copy).catch(explainDiskFull);
  for (const name of await readdir(program)) {
    const from = join(program, name);
    const to = join(copy, name);
    if (name === "node") await saveNode(from, to).catch(explainDiskFull);
    else if (name.endsWith(".mjs") || name === SHIPPED_HOOKS)
      await cp(from, to, { recursive: true, verbatimSymlinks: true }).catch(explainDiskFull);
  }
  for (const name of [...(await readdir(copy, { recursive: true })), "."]) {
    const file = await open(join(copy, name));
    await file.sync().finally(() => file.close());
  }
}

/** dpkg never writes into an installed file, so a hard link is as good as a copy, and spares the card 150 MB. It cannot leave its file system. */
async function saveNode(from: string, to: string): Promise<void> {
  const binary = await realpath(from);
  await link(binary, to).catch(() => copyFile(binary, to));
}

function explainDiskFull(cause: unknown): never {
  if (!isDiskFullError(cause)) throw cause;
  throw new TrivetError("no-space", "Disk full. Free some space on this box, then install again.", { cause });
}

async function closeRecord(directory: Directory): Promise<void> {
  await directory.rename(OPEN_FILE, LAST_FILE);
  await directory.sync();
}

/** Returns null if the file is missing or corrupt. A corrupt file is renamed to `*.damaged`, so that the box needs no manual repair. */
async function readRecord(directory: Directory, name: string, logger: Logger): Promise<Transaction | null> {
  const bytes = await readWholeFile(directory, name);
  if (bytes === null) return null;
  const { format, ...transaction } = parseJsonObject(bytes) ?? {};
  if (format === FORMAT && isTransaction(transaction)) return transaction;
  await directory.rename(name, `${name}.damaged`);
  const path = `${directory.path}/${name}.damaged`;
  logger.log("error", "The installation record is corrupt. Check which version this box is running.", {
    path,
  });
  return null;
}
