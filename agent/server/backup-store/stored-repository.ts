import { createHash, randomUUID } from "node:crypto";
import { link, mkdir, open, opendir, readFile, rm, stat, statfs, unlink, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { syncDirectory, unlessMissing, unlessSystemError } from "../../platform/files/directory.ts";
import { type BackupPath, FILE_TYPES, type FileType } from "../gate/backup-path.ts";

/** Uploads wait here until they are complete. No site's id starts with a dot. */
export const INCOMING = ".incoming";
/** A smaller file counts as this size, so that the quota also limits the number of files. */
const CHARGE_BYTES_MIN = 64 * 1024;
/** restic reads a whole file into memory. Packs and indexes have some megabytes, and the others a few hundred bytes. */
const LARGE_FILE_BYTES_MAX = 128 * 1024 * 1024;
const SMALL_FILE_BYTES_MAX = 256 * 1024;
/** Encryption adds this much to every file. restic 0.14 crashes on a shorter one. */
const FILE_BYTES_MIN = 32;
/** The sites must leave this much of the disk, or a tenth of a small one, for the broker and for pruning. */
const RESERVE_BYTES = 4e9;
/** `restic init` writes a key and then the config. If the config has not followed within this time, the box has been interrupted. */
const INIT_MS = 60_000;

type FilePath = Pick<BackupPath, "name"> & { readonly type: FileType | "config" };

export interface StoredFile {
  readonly name: string;
  readonly size: number;
  readonly arrivedMs: number;
}

interface Upload {
  readonly body: AsyncIterable<Buffer>;
  /** The exact length of `body`. */
  readonly bytes: number;
  /** Null for head office, which has no quota, since it must write in order to prune. */
  readonly quotaBytes: number | null;
}

/** An HTTP status, with a reason for the client. */
export class Refusal extends Error {
  readonly status: number;

  constructor(status: number, reason: string) {
    super(reason);
    this.status = status;
  }
}

/**
 * One repository on the server's disk, in restic's own layout. A file appears only once it is complete and durable, and it never changes.
 * Its modification time is its time of arrival. The packs and indexes that head office writes when it prunes have the time 0, because
 * they replace older ones.
 */
export class StoredRepository {
  readonly #root: string;
  readonly #directory: string;
  /** Changes to the names take turns, so that the count of bytes is exact. */
  readonly #turn = new Semaphore(1);
  #storedBytes: number | null = null;
  #incomingBytes = 0;

  constructor(root: string, { site, repository }: BackupPath) {
    this.#root = root;
    this.#directory = join(root, site, repository);
  }

  pathOf({ type, name }: FilePath): string {
    return join(this.#directory, type, type === "data" ? (name?.slice(0, 2) ?? "") : "", name ?? "");
  }

  list(type: FileType): AsyncGenerator<StoredFile> {
    return filesBelow(join(this.#directory, type));
  }

  /** Resolves with the bytes that the site may still add, within its quota and on the disk. Either may be negative. */
  async room(quotaBytes: number): Promise<{ readonly quota: number; readonly disk: number }> {
    const { bavail, blocks, bsize } = await statfs(this.#root);
    const disk = bavail * bsize - Math.min(RESERVE_BYTES, Math.floor((blocks * bsize) / 10));
    const stored = await this.#change(async () => 0);
    return { quota: quotaBytes - stored - this.#incomingBytes, disk };
  }

  async markPruned(): Promise<void> {
    await writeFile(this.#prunedPath, new Date().toISOString());
  }

  /** Resolves with the time since the repository was pruned. If it never was, the time counts from the first call after its creation. */
  async unprunedMs(): Promise<number> {
    const mark = await unlessMissing(stat(this.#prunedPath));
    if (mark !== null) return Math.max(0, Math.round(Date.now() - mark.mtimeMs));
    // A full disk must not keep a site from restoring.
    if (await this.#hasConfig()) await unlessSystemError(this.markPruned());
    return 0;
  }

  get #prunedPath(): string {
    return `${this.#directory}.pruned`;
  }

  /** Prepares for `restic init`, by removing the key that an interrupted one has left. Directories appear with their files. */
  async create(): Promise<void> {
    const key = await this.#findFile("keys");
    if (key === null || Math.abs(Date.now() - key.arrivedMs) < INIT_MS) return;
    if ((await this.#hasConfig()) || (await this.#findFile("data"))) return;
    await this.remove({ type: "keys", name: key.name });
  }

  /** Stores a file durably. A client may repeat an upload whose response it has missed. Rejects with a `Refusal` or a system error. */
  async add(file: FilePath, upload: Upload): Promise<void> {
    const isLarge = file.type === "data" || file.type === "index";
    if (upload.bytes > (isLarge ? LARGE_FILE_BYTES_MAX : SMALL_FILE_BYTES_MAX))
      throw new Refusal(413, "File Too Large");
    if (upload.bytes < FILE_BYTES_MIN) throw new Refusal(400, "File Too Small");
    const charge = chargeFor(upload.bytes);
    const incoming = join(this.#root, INCOMING, randomUUID());
    const isDated = upload.quotaBytes !== null || file.type === "locks" || file.type === "snapshots";
    this.#incomingBytes += charge;
    try {
      const room = upload.quotaBytes === null ? null : await this.room(upload.quotaBytes);
      if (room && room.quota < 0) throw new Refusal(507, "Quota Used Up");
      if (room && room.disk < charge) throw new Refusal(507, "Disk Full");
      const hash = await receive(incoming, upload.body, isDated ? Date.now : () => 0);
      if (file.type !== "config" && file.name !== hash) throw new Refusal(400, "Wrong Hash");
      await this.#change(async () => ((await this.#publish(incoming, file)) ? charge : 0));
    } finally {
      this.#incomingBytes -= charge;
      await rm(incoming, { force: true });
    }
    // This also runs for a repeated upload, since the first may have failed before this point.
    for (let path = this.pathOf(file); path !== this.#root; path = dirname(path))
      await syncDirectory(dirname(path));
  }

  /** Does nothing if there is no such file. */
  async remove(file: FilePath): Promise<void> {
    const path = this.pathOf(file);
    await this.#change(async () => {
      const found = await unlessMissing(stat(path));
      if (found === null) return 0;
      await unlink(path);
      return -chargeFor(found.size);
    });
    // Pruning relies on the order of its deletions: after a power cut, no index may list a deleted pack.
    await unlessMissing(syncDirectory(dirname(path)));
  }

  /** Gives an upload its name. Resolves with false if the file was there already. */
  async #publish(incoming: string, file: FilePath): Promise<boolean> {
    const path = this.pathOf(file);
    if (await unlessMissing(stat(path))) {
      if (file.type !== "config" || (await readFile(path)).equals(await readFile(incoming))) return false;
      throw new Refusal(403, "File Exists");
    }
    // restic cannot open a repository if it tries a junk key first.
    if (file.type === "keys" && (await this.#findFile("keys"))) throw new Refusal(403, "Key Exists");
    await mkdir(dirname(path), { recursive: true });
    await link(incoming, path);
    return true;
  }

  async #findFile(type: FileType): Promise<StoredFile | null> {
    for await (const file of this.list(type)) return file;
    return null;
  }

  async #hasConfig(): Promise<boolean> {
    return (await unlessMissing(stat(this.pathOf({ type: "config", name: null })))) !== null;
  }

  /** Runs `work`, which resolves with the bytes that it has added. Resolves with the new total. */
  #change(work: () => Promise<number>): Promise<number> {
    return this.#turn.run(async () => {
      this.#storedBytes ??= await this.#count();
      this.#storedBytes += await work();
      return this.#storedBytes;
    });
  }

  async #count(): Promise<number> {
    let bytes = (await this.#hasConfig()) ? CHARGE_BYTES_MIN : 0;
    for (const type of FILE_TYPES) for await (const { size } of this.list(type)) bytes += chargeFor(size);
    return bytes;
  }
}

function chargeFor(bytes: number): number {
  return Math.max(bytes, CHARGE_BYTES_MIN);
}

/** Writes an upload to a new file, durably. Resolves with its SHA-256 in hex. */
async function receive(path: string, body: Upload["body"], arrivalMs: () => number): Promise<string> {
  await using file = await open(path, "wx", 0o600);
  const hash = createHash("sha256");
  for await (const piece of body) {
    hash.update(piece);
    await file.appendFile(piece);
  }
  const arrived = new Date(arrivalMs());
  await file.utimes(arrived, arrived);
  await file.sync();
  return hash.digest("hex");
}

async function* filesBelow(directory: string): AsyncGenerator<StoredFile> {
  for await (const { name } of (await unlessMissing(opendir(directory))) ?? []) {
    const found = await unlessMissing(stat(join(directory, name)));
    if (found?.isDirectory()) yield* filesBelow(join(directory, name));
    else if (found) yield { name, size: found.size, arrivedMs: Math.round(found.mtimeMs) };
  }
}
