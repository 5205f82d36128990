import {
  type SnapshotFileName,
  type SnapshotManifest,
  type SnapshotReceiver,
  snapshotFailed,
} from "../../../agent/core/store/data/snapshot.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { sha256 } from "./model-snapshot.ts";
import type { SimDiskSpace } from "./sim-disk-space.ts";

export interface ModelReceiverOptions {
  readonly manifest: SnapshotManifest;
  readonly space: Pick<SimDiskSpace, "stage" | "unstage">;
  /** Runs `act` after the store's pending work, or never if the process dies. */
  readonly later: <T>(act: () => T) => Promise<T>;
  readonly install: (images: ReadonlyMap<SnapshotFileName, Buffer>) => Promise<void>;
}

/** Receives a snapshot and verifies it as the store does. */
export class ModelReceiver implements SnapshotReceiver {
  readonly #options: ModelReceiverOptions;
  readonly #images: ReadonlyMap<SnapshotFileName, Buffer>;
  #isDiscarded = false;

  constructor(options: ModelReceiverOptions) {
    this.#options = options;
    this.#images = new Map(options.manifest.files.map(({ name, bytes }) => [name, Buffer.alloc(bytes)]));
  }

  write(name: SnapshotFileName, offset: number, bytes: Uint8Array): Promise<void> {
    const { later, space } = this.#options;
    return later(() => {
      if (this.#isDiscarded) return;
      try {
        space.stage(bytes.length);
      } catch (error) {
        throw snapshotFailed("written", error);
      }
      this.#images.get(name)?.set(bytes, offset);
    });
  }

  async install(): Promise<void> {
    const { later, manifest, space, install } = this.#options;
    try {
      await later(() => {
        for (const { name, sha256: wanted } of manifest.files) {
          if (sha256(this.#images.get(name) ?? Buffer.alloc(0)) === wanted) continue;
          throw new TrivetError("failed", `The model finds ${name} damaged.`);
        }
      });
      await install(this.#images);
    } finally {
      space.unstage();
    }
  }

  async discard(): Promise<void> {
    // The model keeps nothing that a restart would find.
    this.#isDiscarded = true;
    this.#options.space.unstage();
  }
}
