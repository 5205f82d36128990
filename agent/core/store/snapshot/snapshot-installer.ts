import { join } from "node:path";
import type { Directory, DiskFile } from "../../../platform/files/directory.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { PAGE_BYTES } from "../data/limits.ts";
import {
  SNAPSHOT_FILES,
  type SnapshotFileName,
  type SnapshotManifest,
  type SnapshotReceiver,
  snapshotCorrupt,
  snapshotFailed,
  snapshotGone,
  sumsName,
} from "../data/snapshot.ts";
import type { LogPosition } from "../data/types.ts";
import type { FileCheckResult } from "../engine/database-check.ts";
import { encodeSums } from "../engine/page-sums.ts";
import { hashFile } from "./snapshot-source.ts";
import { installStaged, removeInstallMarker, removeStaged, stagedName } from "./swap-databases.ts";

interface SnapshotInstallerOptions {
  readonly directory: Directory;
  /** Runs `checkFiles` in another thread. */
  readonly check: (paths: readonly string[]) => Promise<FileCheckResult>;
  /** Runs `swap` while the databases are closed. If `swap` rejects, the store fails permanently. */
  readonly replaceFiles: (swap: () => Promise<void>, keepsOld: boolean) => Promise<void>;
  /** The result of `recoverInstall`. */
  readonly pendingInstall: LogPosition | null;
}

/**
 * Installs snapshots from other nodes, one at a time. A snapshot is staged, synced, checked against its hash and verified by
 * SQLite before it replaces this node's databases. A failure before the replacement changes nothing.
 */
export class SnapshotInstaller {
  /** See `SnapshotStore.pendingInstall`. */
  pendingInstall: LogPosition | null;
  readonly #options: SnapshotInstallerOptions;
  /** Set from `receive` until that snapshot is installed or discarded. */
  #staged: StagedFiles | null = null;
  #isClosed = false;
  #isReplacing = false;
  #finishing: Promise<void> = Promise.resolve();

  constructor(options: SnapshotInstallerOptions) {
    this.#options = options;
    this.pendingInstall = options.pendingInstall;
  }

  /** Rejects with `store-busy` while another snapshot is being received. */
  async receive(manifest: SnapshotManifest): Promise<SnapshotReceiver> {
    if (this.#staged !== null)
      throw new TrivetError("store-busy", "Another snapshot is being received. Discard it first.");
    const staged = new StagedFiles(this.#options.directory);
    this.#staged = staged;
    try {
      await staged.create(manifest);
      if (this.#isClosed) {
        await staged.discard();
        throw snapshotGone("the database was closed");
      }
    } catch (error) {
      this.#staged = null;
      throw snapshotFailed("received", error);
    }
    return {
      write: (name, offset, bytes) => staged.write(name, offset, bytes),
      install: ({ keepsOld = false } = {}) => this.#install(staged, manifest.position, keepsOld),
      discard: async () => {
        if (staged.isOpen) await this.#discard(staged);
      },
    };
  }

  /** Removes the install marker. Idempotent. Does nothing while a later install, which needs the marker, is replacing the databases. */
  async finishInstall(): Promise<void> {
    if (this.#isReplacing) return;
    this.#finishing = removeInstallMarker(this.#options.directory).then(() => {
      this.pendingInstall = null;
    });
    await this.#finishing;
  }

  /** Discards any snapshot that is being received, and rejects if its files cannot be removed. An install in progress continues. */
  async close(): Promise<void> {
    this.#isClosed = true;
    if (this.#staged?.isOpen) await this.#discard(this.#staged);
  }

  async #discard(staged: StagedFiles): Promise<void> {
    await staged.discard().finally(() => {
      this.#staged = null;
    });
  }

  async #install(staged: StagedFiles, position: LogPosition, keepsOld: boolean): Promise<void> {
    if (!staged.isOpen) throw snapshotGone("already installed or discarded");
    try {
      await staged.finish();
      await this.#verify(position);
    } catch (error) {
      await this.#discard(staged);
      throw snapshotFailed("installed", error);
    }
    this.#isReplacing = true;
    // Wait for any running `finishInstall`. Otherwise it could remove the marker that `installStaged` is about to write.
    await Promise.allSettled([this.#finishing]);
    // This step cannot be undone. A failure stops the store, and the next start recovers from the state on disk.
    await this.#options.replaceFiles(() => installStaged(this.#options.directory, position), keepsOld);
    this.pendingInstall = position;
    this.#isReplacing = false;
    this.#staged = null;
  }

  async #verify(position: LogPosition): Promise<void> {
    const checked = await this.#options.check(
      SNAPSHOT_FILES.map((name) => join(this.#options.directory.path, stagedName(name))),
    );
    if (checked.kind === "corrupt") throw snapshotCorrupt(checked.problem);
    const { index, term } = checked.position;
    if (index === position.index && term === position.term) return;
    throw snapshotCorrupt(
      `the data is at log entry ${index} of term ${term}, but the manifest says entry ${position.index} of term ${position.term}`,
    );
  }
}

interface StagedFile {
  readonly file: DiskFile;
  readonly bytes: number;
  readonly sha256: string;
}

class StagedFiles {
  /** True from the end of `create` until `finish` or `discard` begins. */
  isOpen = false;
  readonly #directory: Directory;
  readonly #files = new Map<SnapshotFileName, StagedFile>();
  readonly #writes = new Set<Promise<void>>();

  constructor(directory: Directory) {
    this.#directory = directory;
  }

  /** Creates empty staged files, replacing any earlier ones. Rejects with `failed` if the manifest is invalid. */
  async create({ files }: SnapshotManifest): Promise<void> {
    const hasAll = SNAPSHOT_FILES.every((name) => files.some((file) => file.name === name));
    if (!hasAll || files.length !== SNAPSHOT_FILES.length)
      throw snapshotCorrupt("the manifest must list each database exactly once");
    await removeStaged(this.#directory);
    try {
      for (const { name, bytes, sha256 } of files)
        this.#files.set(name, { file: await this.#directory.open(stagedName(name)), bytes, sha256 });
      this.isOpen = true;
    } catch (error) {
      await this.#close();
      throw error;
    }
  }

  /** See `SnapshotReceiver.write`. */
  async write(name: SnapshotFileName, offset: number, bytes: Uint8Array): Promise<void> {
    if (!this.isOpen) throw snapshotGone("the download has ended");
    const staged = this.#files.get(name);
    if (staged === undefined) throw snapshotCorrupt(`the manifest does not list ${name}`);
    if (!Number.isSafeInteger(offset) || offset < 0 || offset + bytes.byteLength > staged.bytes)
      throw snapshotCorrupt(`the chunk at offset ${offset} is outside ${name} (${staged.bytes} bytes)`);
    const write = staged.file.write(offset, bytes);
    this.#writes.add(write);
    try {
      await write;
    } catch (error) {
      throw snapshotFailed("written", error);
    } finally {
      this.#writes.delete(write);
    }
  }

  /** Syncs the files, reads them back and saves their page checksums. Rejects with `failed` if they do not match the manifest. */
  async finish(): Promise<void> {
    this.isOpen = false;
    try {
      await Promise.allSettled(this.#writes);
      for (const [name, staged] of this.#files) {
        const sums = await verifyStaged(name, staged);
        await writeDurably(this.#directory, sumsName(stagedName(name)), encodeSums(sums));
      }
      await this.#directory.sync();
    } finally {
      await this.#close();
    }
  }

  /** Removes the staged files. This may be called after `finish`, but not once the files have been installed. */
  async discard(): Promise<void> {
    if (this.isOpen) {
      this.isOpen = false;
      await Promise.allSettled(this.#writes);
      await this.#close();
    }
    await removeStaged(this.#directory);
  }

  async #close(): Promise<void> {
    for (const { file } of this.#files.values()) await file.close();
  }
}

/** Verifies a staged file against the manifest, and returns its page checksums. */
async function verifyStaged(
  name: SnapshotFileName,
  { file, bytes, sha256 }: StagedFile,
): Promise<Uint32Array> {
  const size = await file.size();
  if (size !== bytes) throw snapshotCorrupt(`${name} has ${size} bytes instead of ${bytes}`);
  await file.sync();
  const sums = new Uint32Array(Math.ceil(bytes / PAGE_BYTES));
  const onPage = (page: number, sum: number): void => {
    sums[page - 1] = sum;
  };
  if ((await hashFile(file, bytes, { onPage })) === sha256) return sums;
  // mark: store: a received snapshot does not match its hash
  throw snapshotCorrupt(`the SHA-256 of ${name} does not match the manifest`);
}

/** Syncs the file's contents, but not its directory entry. */
async function writeDurably(directory: Directory, name: string, chunks: Iterable<Uint8Array>): Promise<void> {
  const file = await directory.open(name);
  let offset = 0;
  try {
    for (const chunk of chunks) {
      await file.write(offset, chunk);
      offset += chunk.byteLength;
    }
    await file.sync();
  } finally {
    await file.close();
  }
}
