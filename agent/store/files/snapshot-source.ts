import type { Clock } from "../../platform/clock.ts";
import type { Directory } from "../../platform/files/directory.ts";
import { SNAPSHOT_REFUSAL_MS } from "../data/limits.ts";
import { type StoreSnapshot, snapshotFailed, snapshotGone } from "../data/snapshot.ts";
import { type DatabasePin, SharedSnapshot } from "./shared-snapshot.ts";

interface SnapshotSourceOptions {
  readonly directory: Directory;
  readonly pin: DatabasePin;
  readonly clock: Clock;
  /** Called if a database file is corrupt. */
  readonly reportDamage: (found: string) => void;
}

interface Sharing {
  readonly snapshot: Promise<SharedSnapshot>;
  readonly ending: AbortController;
  /** The progress callbacks of the callers that are waiting for the snapshot to open. */
  readonly listeners: Set<() => void>;
  readers: number;
}

/**
 * Serves snapshots to other nodes. Concurrent readers share one snapshot, because there is only one pair of files. The first reader pins
 * the files and the last one releases them. A later reader may therefore get an older position, and must check it.
 */
export class SnapshotSource {
  readonly #options: SnapshotSourceOptions;
  #sharing: Sharing | undefined;
  /** Remembers corruption that a snapshot found, so that each new request does not reread the files. */
  #refusal: { readonly found: string; readonly untilMs: number } | undefined;

  constructor(options: SnapshotSourceOptions) {
    this.#options = options;
  }

  /**
   * Rejects with `snapshot-gone` if the snapshot ends while it is opening, and with `snapshot-failed` if the files are unreadable or
   * corrupt.
   * Calls `onProgress` while the files are read.
   */
  async open(onProgress: () => void): Promise<StoreSnapshot> {
    this.#requireIntact();
    this.#sharing ??= this.#share();
    const sharing = this.#sharing;
    sharing.readers += 1;
    sharing.listeners.add(onProgress);
    try {
      return createReader(await sharing.snapshot, () => this.#leave(sharing));
    } catch (error) {
      this.#end(sharing, "the files could not be opened");
      throw snapshotFailed("opened", error);
    } finally {
      sharing.listeners.delete(onProgress);
    }
  }

  /** Ends the snapshot for all readers immediately. Also forgets any known corruption, so the next `open` verifies the files again. */
  end(reason: string): void {
    this.#refusal = undefined;
    if (this.#sharing !== undefined) this.#end(this.#sharing, reason);
  }

  #leave(sharing: Sharing): void {
    sharing.readers -= 1;
    if (sharing.readers === 0) this.#end(sharing, "closed by the last reader");
  }

  #end(sharing: Sharing, reason: string): void {
    if (this.#sharing === sharing) this.#sharing = undefined;
    sharing.ending.abort(snapshotGone(reason));
  }

  #share(): Sharing {
    const ending = new AbortController();
    const listeners = new Set<() => void>();
    const onProgress = (): void => {
      for (const listener of listeners) listener();
    };
    const { directory, pin } = this.#options;
    const watch = { signal: ending.signal, onProgress, onDamage: (found: string) => this.#refuse(found) };
    const snapshot = SharedSnapshot.open(directory, pin, watch);
    return { snapshot, ending, listeners, readers: 0 };
  }

  #refuse(found: string): void {
    const { clock, reportDamage } = this.#options;
    this.#refusal = { found, untilMs: clock.nowMs() + SNAPSHOT_REFUSAL_MS };
    reportDamage(found);
  }

  #requireIntact(): void {
    if (this.#refusal === undefined) return;
    const { found, untilMs } = this.#refusal;
    // mark: store: a snapshot was refused for damage that is known
    if (this.#options.clock.nowMs() < untilMs) throw snapshotFailed("opened", found);
    this.#refusal = undefined;
  }
}

function createReader(snapshot: SharedSnapshot, leave: () => void): StoreSnapshot {
  let isOpen = true;
  return {
    ...snapshot.manifest,
    async read(name, offset, length) {
      if (!isOpen) throw snapshotGone("closed by the reader");
      return await snapshot.read(name, offset, length);
    },
    async close() {
      if (!isOpen) return;
      isOpen = false;
      leave();
    },
  };
}
