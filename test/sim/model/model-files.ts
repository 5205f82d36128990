import type { StorePositions } from "../../../agent/core/replica/consensus/log-startup.ts";
import type { SnapshotFileName } from "../../../agent/core/store/data/snapshot.ts";
import type { LogPosition } from "../../../agent/core/store/data/types.ts";
import { ModelFile, type PackedContent } from "./model-file.ts";
import type { HistoryLimits } from "./model-objects.ts";
import type { SimRandom } from "./sim-random.ts";

/** The probability that one file keeps everything in a crash, and the other nothing. */
const APART_RATE = 0.3;

/** Models the store's `InstallMarker`. */
interface Marker {
  readonly phase: "swapping" | "swapped";
  readonly position: LogPosition;
}

/** A node's two database files, and the files of a snapshot install. They outlive the node's processes. */
export class ModelFiles {
  readonly app: ModelFile;
  readonly state: ModelFile;
  /** True if the files are no longer valid databases, or a flipped bit has been detected. */
  isDamaged = false;
  readonly #staged = new Map<SnapshotFileName, PackedContent>();
  #marker: Marker | null = null;

  constructor(history: HistoryLimits) {
    this.app = new ModelFile("app", history);
    this.state = new ModelFile("state", history);
  }

  /** The position of an installed snapshot, until the log is based on it. */
  get pendingInstall(): LogPosition | null {
    return this.#marker?.position ?? null;
  }

  /** The positions that the next process will find, taking an interrupted install into account. */
  get positions(): StorePositions {
    const { app, state, pendingInstall } = this;
    if (this.#marker?.phase === "swapping") return { newest: this.#marker.position, pendingInstall };
    const isAppAhead = app.position.index >= state.position.index;
    return { newest: isAppAhead ? app.position : state.position, pendingInstall };
  }

  /** True if a bit has flipped in either file. The page checksums would reveal it. */
  get isFlipped(): boolean {
    return this.app.state.isFlipped || this.state.state.isFlipped;
  }

  /** Makes the current content survive a power cut. */
  makeDurable(): void {
    this.app.checkpoint();
    this.state.checkpoint();
  }

  finishInstall(): void {
    this.#marker = null;
  }

  /** Keeping all or none of the changes since the checkpoint is as likely as keeping a part of them. */
  crash(random: SimRandom): void {
    const app = Math.min(1, Math.max(0, random.between(-0.5, 1.5)));
    const state = Math.min(1, Math.max(0, random.between(-0.5, 1.5)));
    // Each file has its own checkpoints, so one may be arbitrarily far ahead of the other.
    const areApart = random.isTrue(APART_RATE);
    this.app.crash(areApart ? Math.round(app) : app);
    this.state.crash(areApart ? 1 - Math.round(app) : state);
  }

  /** True while the new files are replacing the old ones. They have not been inspected yet. */
  get isSwapping(): boolean {
    return this.#marker?.phase === "swapping";
  }

  /**
   * The steps of a snapshot install. Each is durable, and the last one calls `onInstalled`. A crash leaves the old files until the second
   * step is done, and the new ones after that.
   */
  installSteps(
    position: LogPosition,
    images: ReadonlyMap<SnapshotFileName, Buffer>,
    onInstalled: () => void,
  ): readonly (() => void)[] {
    return [
      () => {
        for (const [name, image] of images) this.#staged.set(name, JSON.parse(String(image)));
      },
      () => {
        this.#marker = { phase: "swapping", position };
      },
      () => this.#swap("app.db", this.app),
      () => this.#swap("state.db", this.state),
      () => {
        this.#marker = { phase: "swapped", position };
        onInstalled();
      },
    ];
  }

  /** Completes, at startup, an install that a crash interrupted. Returns its position, or null if there was none. */
  recoverInstall(): LogPosition | null {
    const marker = this.#marker;
    if (marker?.phase !== "swapping") {
      this.#staged.clear();
      return null;
    }
    this.#swap("app.db", this.app);
    this.#swap("state.db", this.state);
    this.#marker = { ...marker, phase: "swapped" };
    return marker.position;
  }

  /** If the staged file is gone, the swap has already happened. */
  #swap(name: SnapshotFileName, file: ModelFile): void {
    const staged = this.#staged.get(name);
    if (staged !== undefined) file.unpack(staged);
    this.#staged.delete(name);
  }
}
