import { join } from "node:path";
import type { Directory } from "../../platform/files/directory.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import {
  SNAPSHOT_FILES,
  type SnapshotManifest,
  type SnapshotReceiver,
  snapshotCorrupt,
  snapshotFailed,
  snapshotGone,
} from "../data/snapshot.ts";
import type { LogPosition } from "../data/types.ts";
import type { FileChecker } from "./file-thread.ts";
import { SnapshotStaging, stagedName } from "./snapshot-staging.ts";
import { installStaged, removeInstallMarker } from "./swap-databases.ts";

interface SnapshotInstallerOptions {
  readonly directory: Directory;
  readonly check: FileChecker;
  /** Runs `swap` while the databases are closed. If `swap` rejects, the store fails permanently. */
  readonly replaceFiles: (swap: () => Promise<void>) => Promise<void>;
  /** The result of `recoverInstall`. */
  readonly pendingInstall: LogPosition | null;
}

/**
 * Installs snapshots from other nodes, one at a time. A snapshot is staged, sealed (synced and checked against its hash) and verified by
 * SQLite before it replaces this node's databases. A failure before the replacement changes nothing.
 */
export class SnapshotInstaller {
  readonly #options: SnapshotInstallerOptions;
  /** True from `receive` until that snapshot is installed or discarded. */
  #isReceiving = false;
  /** The receiver of the snapshot in progress. */
  #receiver: SnapshotReceiver | undefined;
  #isClosed = false;
  #isReplacing = false;
  #pendingInstall: LogPosition | null;
  #finishing: Promise<void> = Promise.resolve();

  constructor(options: SnapshotInstallerOptions) {
    this.#options = options;
    this.#pendingInstall = options.pendingInstall;
  }

  /** See `SnapshotStore`. */
  get pendingInstall(): LogPosition | null {
    return this.#pendingInstall;
  }

  /** Rejects with `store-busy` while another snapshot is being received. */
  async receive(manifest: SnapshotManifest): Promise<SnapshotReceiver> {
    if (this.#isReceiving) {
      throw new TrivetError("store-busy", "Another snapshot is being received. Discard it first.");
    }
    this.#isReceiving = true;
    try {
      const staging = await SnapshotStaging.begin(this.#options.directory, manifest);
      const receiver = this.#createReceiver(manifest, staging);
      this.#receiver = receiver;
      if (this.#isClosed) {
        await receiver.discard();
        throw snapshotGone("the database was closed");
      }
      return receiver;
    } catch (error) {
      this.#isReceiving = false;
      throw snapshotFailed("received", error);
    }
  }

  /** Idempotent. Has no effect while another snapshot is replacing the databases, because that snapshot's marker must stay. */
  async finishInstall(): Promise<void> {
    if (this.#isReplacing) return;
    this.#finishing = this.#finish();
    await this.#finishing;
  }

  /** Discards any snapshot that is being received, and rejects if its files cannot be removed. An install in progress continues. */
  async close(): Promise<void> {
    this.#isClosed = true;
    await this.#receiver?.discard();
  }

  async #finish(): Promise<void> {
    await removeInstallMarker(this.#options.directory);
    this.#pendingInstall = null;
  }

  #createReceiver(manifest: SnapshotManifest, staging: SnapshotStaging): SnapshotReceiver {
    let state: "open" | "installing" | "closed" = "open";
    const discard = async (): Promise<void> => {
      state = "closed";
      this.#receiver = undefined;
      try {
        await staging.discard();
      } finally {
        this.#isReceiving = false;
      }
    };
    return {
      write: async (name, offset, bytes) => {
        try {
          await staging.write(name, offset, bytes);
        } catch (error) {
          throw snapshotFailed("written", error);
        }
      },
      discard: async () => {
        if (state === "open") await discard();
      },
      install: async () => {
        if (state !== "open") throw snapshotGone("already installed or discarded");
        state = "installing";
        try {
          await this.#verify(manifest, staging);
        } catch (error) {
          await discard();
          throw snapshotFailed("installed", error);
        }
        await this.#replace(manifest.position);
        state = "closed";
        this.#receiver = undefined;
      },
    };
  }

  async #verify({ position }: SnapshotManifest, staging: SnapshotStaging): Promise<void> {
    await staging.seal();
    const answer = await this.#options.check(
      SNAPSHOT_FILES.map((name) => join(this.#options.directory.path, stagedName(name))),
    );
    if (answer.kind === "unsound") throw snapshotCorrupt(answer.problem);
    const { index, term } = answer.position;
    if (index === position.index && term === position.term) return;
    throw snapshotCorrupt(
      `the data is at log entry ${index} of term ${term}, but the manifest says entry ${position.index} of term ${position.term}`,
    );
  }

  /** This step cannot be undone. A failure stops the store, and the next start recovers from the state on disk. */
  async #replace(position: LogPosition): Promise<void> {
    this.#isReplacing = true;
    // Wait for a pending `finishInstall`, which could otherwise remove the new marker.
    await Promise.allSettled([this.#finishing]);
    await this.#options.replaceFiles(() => installStaged(this.#options.directory, position));
    this.#pendingInstall = position;
    this.#isReplacing = false;
    this.#isReceiving = false;
  }
}
