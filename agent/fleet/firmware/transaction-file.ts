import { createWriteStream } from "node:fs";
import { mkdir, rm } from "node:fs/promises";
import { join } from "node:path";
import { pipeline } from "node:stream/promises";
import { readWholeFile, replaceWholeFile } from "../../platform/files/atomic-file.ts";
import { type Directory, isDiskFullError, syncDirectory } from "../../platform/files/directory.ts";
import type { DiskSpace } from "../../platform/files/disk-space.ts";
import type { Logger } from "../../platform/logger.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { OpenArtifact } from "../artifact.ts";
import { isTransaction, type Transaction } from "./transaction.ts";

/** systemd starts the installer while this file exists (`systemd/trivet-firmware.path`). */
const OPEN_FILE = "transaction.json";
const LAST_FILE = "last.json";
const FORMAT = 1;
/** Reserves disk space, so that an installation that has filled the disk can still record its next step and clean up. */
const RESERVE_FILE = "reserve";
const RESERVE = Buffer.alloc(64 * 1024, 1);

/** Stores the current installation and the last one. */
export class TransactionFile {
  readonly #directory: Directory;
  readonly #logger: Logger;

  constructor(directory: Directory, logger: Logger) {
    this.#directory = directory;
    this.#logger = logger;
  }

  /** Returns the current installation, or else the last one, or null. */
  async read(): Promise<Transaction | null> {
    const open = await this.#readFrom(OPEN_FILE);
    // The power failed between the final write and the rename.
    if (open?.step === "end") await this.#close();
    return open ?? (await this.#readFrom(LAST_FILE));
  }

  /** The transaction is durable when the promise resolves. */
  async write(transaction: Transaction): Promise<void> {
    const bytes = Buffer.from(`${JSON.stringify({ format: FORMAT, ...transaction })}\n`);
    try {
      await replaceWholeFile(this.#directory, OPEN_FILE, bytes);
    } catch (error) {
      if (!isDiskFullError(error) || !(await this.#directory.list()).includes(RESERVE_FILE)) throw error;
      await this.#directory.remove(RESERVE_FILE);
      await replaceWholeFile(this.#directory, OPEN_FILE, bytes);
    }
    if (transaction.step === "end") await this.#close();
  }

  /** Creates the reserve file. Call this before an installation starts. Rejects with `no-space` if the disk is full. */
  async reserve(): Promise<void> {
    try {
      await replaceWholeFile(this.#directory, RESERVE_FILE, RESERVE);
    } catch (cause) {
      if (!isDiskFullError(cause)) throw cause;
      throw new TrivetError("no-space", "Disk full. Free some space on this box, then install again.", {
        cause,
      });
    }
  }

  async #close(): Promise<void> {
    await this.#directory.rename(OPEN_FILE, LAST_FILE);
    await this.#directory.sync();
  }

  /** Returns null if the file is missing or corrupt. A corrupt file is quarantined, so that the box does not wait for manual repair. */
  async #readFrom(name: string): Promise<Transaction | null> {
    const bytes = await readWholeFile(this.#directory, name);
    const found = bytes && parse(bytes);
    if (bytes === null || found !== null) return found;
    const aside = `${name}.damaged`;
    await this.#directory.rename(name, aside);
    const path = `${this.#directory.path}/${aside}`;
    this.#logger.log(
      "error",
      "The installation record is corrupt. Check which version this box is running.",
      {
        path,
      },
    );
    return null;
  }
}

function parse(bytes: Buffer): Transaction | null {
  try {
    const { format, ...transaction } = JSON.parse(bytes.toString("utf8"));
    return format === FORMAT && isTransaction(transaction) ? transaction : null;
  } catch (error) {
    if (error instanceof SyntaxError || error instanceof TypeError) return null;
    throw error;
  }
}

/** The space that an installation must leave free. The agent keeps running meanwhile, and stops writing below 64 MiB. */
const LEFT_FREE_BYTES = 128 * 1024 * 1024;

/** The directory in which the hooks find the files of the artifact being installed. */
export class StagedFiles {
  readonly path: string;
  readonly #space: DiskSpace;

  constructor(path: string, space: DiskSpace) {
    this.path = path;
    this.#space = space;
  }

  /** Stores the artifact's files. Resolves when all are verified and durable. Rejects with `no-space` or `artifact-unusable`. */
  async take(artifact: OpenArtifact): Promise<void> {
    await this.remove();
    await this.#checkFreeSpace(artifact.manifest.files.reduce((sum, { bytes }) => sum + bytes, 0));
    await mkdir(this.path, { mode: 0o700 });
    for await (const { file, body } of artifact.files())
      await pipeline(body, createWriteStream(join(this.path, file.name), { mode: 0o600, flush: true }));
    await syncDirectory(this.path);
  }

  async remove(): Promise<void> {
    await rm(this.path, { recursive: true, force: true });
  }

  async #checkFreeSpace(bytes: number): Promise<void> {
    const free = await this.#space.freeBytes();
    if (free - bytes >= LEFT_FREE_BYTES) return;
    throw new TrivetError(
      "no-space",
      `Not enough disk space: the artifact needs ${bytes} bytes plus a reserve of ${LEFT_FREE_BYTES}, but only ${free} are free.`,
    );
  }
}
