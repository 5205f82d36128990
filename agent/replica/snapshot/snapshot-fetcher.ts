import { Backoff } from "../../platform/async/retry.ts";
import { type Clock, pause, type Timer } from "../../platform/clock.ts";
import { text } from "../../platform/codec.ts";
import { isDiskFullError } from "../../platform/files/directory.ts";
import type { Logger } from "../../platform/logger.ts";
import type { Random } from "../../platform/random.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import {
  bytesOf,
  type SnapshotManifest,
  type SnapshotReceiver,
  type SnapshotStore,
} from "../../store/data/snapshot.ts";
import type { LogPosition } from "../../store/data/types.ts";
import { isStoreEnded } from "../../store/store.ts";
import { describeLack } from "../disk-state.ts";
import type { Transport } from "../ports.ts";
import { isNeeded, minIndexOf, type RequestingMember, type SnapshotRequest } from "../snapshot-request.ts";
import type { CopyRoom } from "./copy-room.ts";
import { askSource, SnapshotDownload } from "./snapshot-download.ts";
import {
  OPEN_REQUEST,
  OPEN_RESPONSE,
  type OpenedSnapshot,
  SNAPSHOT_CLOSE,
  SNAPSHOT_INSTALLING,
  SNAPSHOT_OPEN,
} from "./snapshot-wire.ts";
import { SourceChoice } from "./source-choice.ts";

/**
 * Opening takes a checkpoint, and one pass over the databases for their checksums: it is waited for as long as the source gets on with
 * it (`SnapshotServer`), and says so. A source that is silent must not hold up the others; who asks again waits for the same opening.
 */
const OPEN_TIMEOUT_MS = 3_600_000;
/** How long a source may be silent while it opens a snapshot, as a multiple of `silenceMs`. */
const OPEN_SILENCES = 1.5;
const TELL_TIMEOUT_MS = 1_000;

/** So long a download waits for its link to come back if nobody else leads now. Its source keeps it open no longer, either. */
const STALL_MS = 30_000;

/** Waits between tries. */
const RETRY_MIN_MS = 100;
const RETRY_MAX_MS = 3_000;

/** How often its source is told that a snapshot is being installed: more than one may get lost before it counts as given up. */
const TELL_MS = 400;

/** Why a try ended: the disk has no room for what comes, or for what has come so far. */
const NO_ROOM = "no-room";

export interface SnapshotProgress {
  /** Node that it comes from. */
  readonly source: string;
  readonly position: LogPosition;
  readonly receivedBytes: number;
  readonly totalBytes: number;
}

interface SnapshotFetcherOptions {
  readonly clusterId: string;
  readonly store: Pick<SnapshotStore, "receiveSnapshot">;
  readonly transport: Transport;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
  readonly room: Pick<CopyRoom, "lackFor">;
  /** How long a source may take to answer a request. */
  readonly silenceMs: () => number;
  /** Where the member stands now. */
  readonly member: () => RequestingMember;
  /** A source has one open, for this want, and there is room for it. Rejects if it must not be installed. */
  readonly onOpened: (want: SnapshotRequest, manifest: SnapshotManifest, source: string) => Promise<void>;
  /** Why a source gave none, or not all of it. */
  readonly onRefused: (error: TrivetError) => Promise<void>;
  /** The try has ended, and nothing is on its way. */
  readonly onIdle: () => void;
  /** All of it is here: replaces the store, or discards it and rejects if it is too old by now. */
  readonly install: (
    receiver: SnapshotReceiver,
    manifest: SnapshotManifest,
    want: SnapshotRequest,
  ) => Promise<void>;
  readonly onFailed: (error: unknown) => void;
}

/**
 * Fetches a snapshot until one is installed: from one source as long as that answers, also when it does not lead any more; then
 * from whoever is best.
 *
 * How large it is shows once a source has it open. Where there is no room for so much, nothing is fetched, and nobody is asked again
 * before there is.
 */
export class SnapshotFetcher {
  readonly #options: SnapshotFetcherOptions;
  readonly #stopping = new AbortController();
  /** Ends what is being tried for the present want. */
  #trying = new AbortController();
  readonly #backoff: Backoff;
  readonly #choice: SourceChoice;
  #want: SnapshotRequest | null = null;
  /** What a source has open for this member: it is told when that is of no use any more. */
  #opened: { readonly source: string; readonly id: string } | null = null;
  /** Of what is open; null until it is begun. */
  #download: SnapshotDownload | null = null;
  /** Of the newest one that was opened for the present want; null if it is not known. */
  #totalBytes: number | null = null;
  #lackBytes = 0;
  #isPaused = false;
  #isRunning = false;

  constructor(options: SnapshotFetcherOptions) {
    this.#options = options;
    this.#backoff = new Backoff(RETRY_MIN_MS, RETRY_MAX_MS, options.random);
    this.#choice = new SourceChoice(options);
  }

  /** True until one is installed, or is not needed any more. */
  get isWanting(): boolean {
    return this.#want !== null;
  }

  /** Null while no snapshot is on its way. */
  get progress(): SnapshotProgress | null {
    const download = this.#download;
    if (download === null) return null;
    const { source, receivedBytes, totalBytes } = download;
    const { position } = download.opened.manifest;
    return { source, position, receivedBytes, totalBytes };
  }

  /** How much more room the disk must have before one is fetched; 0 if that is not what is waited for. */
  get lackBytes(): number {
    return this.#lackBytes;
  }

  /** Idempotent while one is wanted: only the newest want counts. */
  want(want: SnapshotRequest): void {
    this.#want = want;
    if (this.#stopping.signal.aborted) return;
    if (this.#isRunning) this.#maybeLeaveSource(want);
    else void this.#run();
  }

  /**
   * To be called when consensus has moved, and that is often: what the log has brought need not travel any further, and another
   * node may lead.
   */
  reconsider(): void {
    if (this.#want === null) return;
    if (this.#isNeeded(this.#want)) {
      this.#maybeLeaveSource(this.#want);
      return;
    }
    this.#trying.abort(
      new TrivetError("snapshot-not-needed", "Snapshot no longer needed: this node caught up from the log."),
    );
  }

  /**
   * The disk is full: fetches nothing until `resume`, and lets go of what is on its way, which may be what fills it. What is all here is
   * installed yet: that makes room, too.
   */
  pause(): void {
    this.#isPaused = true;
    this.#trying.abort(
      new TrivetError(NO_ROOM, "Disk full: the snapshot download will restart when there is free space."),
    );
  }

  resume(): void {
    this.#isPaused = false;
  }

  stop(): void {
    const reason = new Error("The replica is stopping.");
    this.#stopping.abort(reason);
    this.#trying.abort(reason);
  }

  async #run(): Promise<void> {
    const { clock, logger, onFailed } = this.#options;
    const { signal } = this.#stopping;
    this.#isRunning = true;
    try {
      while (this.#want !== null) {
        signal.throwIfAborted();
        this.#trying = new AbortController();
        const met = this.#isNeeded(this.#want) ? await this.#tryOnce(this.#want) : this.#want;
        if (met !== null) await this.#discard();
        if (this.#download === null) this.#options.onIdle();
        if (met === null) {
          await pause(clock, this.#backoff.nextMs(), signal);
          continue;
        }
        // One that came meanwhile is not met by that.
        if (this.#want === met) this.#want = null;
      }
    } catch (error) {
      if (!signal.aborted) onFailed(error);
      else
        await this.#discard().catch((reason: unknown) => {
          logger.log("debug", "Failed to discard a partial snapshot.", { reason });
        });
    } finally {
      this.#isRunning = false;
      this.#choice.reset();
      this.#totalBytes = null;
      this.#lackBytes = 0;
      this.#backoff.reset();
    }
  }

  /** False while the disk has no room for as much as was opened last. What is on its way has its room, until the disk is full. */
  async #hasRoom(): Promise<boolean> {
    if (this.#isPaused) await this.#discard();
    if (this.#download !== null) return true;
    if (this.#totalBytes !== null) this.#lackBytes = await this.#options.room.lackFor(this.#totalBytes);
    return !this.#isPaused && this.#lackBytes === 0;
  }

  /** The want that is met: its snapshot is installed, or not needed any more. Null: not yet. */
  async #tryOnce(want: SnapshotRequest): Promise<SnapshotRequest | null> {
    this.#choice.rest();
    if (!(await this.#hasRoom())) return null;
    const current = this.#download?.source;
    const chosen = this.#choice.choose(want, current);
    if (chosen === null) return null;
    const { source, isBest } = chosen;
    try {
      return await this.#fetchFrom(source, want);
    } catch (error) {
      if (this.#stopping.signal.aborted || !isTrivetError(error) || isStoreEnded(error)) throw error;
      await this.#options.onRefused(error);
      const newest = this.#want ?? want;
      if (!this.#isNeeded(newest)) {
        // mark: replica: the log overtakes a snapshot on its way
        this.#options.logger.log("info", "Snapshot no longer needed.", { from: source });
        return newest;
      }
      // What was given up may end with any error.
      const { reason: left } = this.#trying.signal;
      const reason = isTrivetError(left) ? left : error;
      // One that goes on badly is given up for the best.
      await this.#failed(reason, { source, want: newest, mayGoOn: isBest || source !== current });
      return null;
    }
  }

  /** Says why, and keeps what is on its way only if it may go on. */
  async #failed(
    error: TrivetError,
    tried: { readonly source: string; readonly want: SnapshotRequest; readonly mayGoOn: boolean },
  ): Promise<void> {
    const { source: from, want, mayGoOn } = tried;
    const { code, cause, message: reason } = error;
    const isFull = code === NO_ROOM || isDiskFullError(cause);
    // What is only doubtful may have to wait for days: until another node is mended.
    const isNews = want.reason !== "doubtful" || this.#choice.isNews;
    const level = isFull ? "warn" : isNews ? "info" : "debug";
    this.#options.logger.log(level, "Failed to fetch a snapshot. Will retry.", { from, reason });
    if (this.#choice.failed(error)) {
      await this.#discard();
      this.#backoff.reset();
      return;
    }
    // A link that was lost may come back: then the download goes on. A copy that is only doubtful is served again before that.
    const patienceMs = want.reason === "doubtful" ? 0 : STALL_MS;
    const stalledMs = this.#download?.stalledMs ?? Number.POSITIVE_INFINITY;
    if (!mayGoOn || isFull || stalledMs > patienceMs || code === "snapshot-gone") await this.#discard();
  }

  #maybeLeaveSource(want: SnapshotRequest): void {
    const why = this.#choice.whyLeave(want, this.#download?.stalledMs ?? Number.POSITIVE_INFINITY);
    if (why !== null) this.#trying.abort(why);
  }

  async #fetchFrom(source: string, want: SnapshotRequest): Promise<SnapshotRequest> {
    const { member, onOpened, install } = this.#options;
    const { signal } = this.#trying;
    let opened = await this.#open(source, want);
    await onOpened(want, opened.manifest, source);
    // What was applied while it was opened, reads may have seen.
    if (opened.manifest.position.index < minIndexOf(want, member())) opened = await this.#open(source, want);
    const download = this.#download ?? (await this.#begin(source, opened));
    await download.run(signal);
    // It may have been left while the last piece was written.
    signal.throwIfAborted();
    this.#choice.rest();
    // What it holds is the receiver's from here on: installed or discarded there.
    this.#download = null;
    // Meanwhile another reason may have come.
    const newest = this.#want ?? want;
    const stopTelling = this.#keepTellingInstalling(source, opened.id);
    try {
      await install(download.receiver, opened.manifest, newest);
    } finally {
      stopTelling();
    }
    await this.#discard();
    return newest;
  }

  /** Of what was on its way, only that goes on which the source has open still. Rejects with `no-room` if there is none for it. */
  async #open(source: string, want: SnapshotRequest): Promise<OpenedSnapshot> {
    const { clusterId, transport, logger, room, member } = this.#options;
    const { signal } = this.#trying;
    const onWorking = (): void => this.#choice.heard();
    const patience = {
      timeoutMs: OPEN_TIMEOUT_MS,
      silenceMs: OPEN_SILENCES * this.#options.silenceMs(),
      onWorking,
    };
    const body = OPEN_REQUEST.encode({ clusterId, minIndex: minIndexOf(want, member()) });
    const opened = OPEN_RESPONSE.decode(
      await askSource(transport, source, SNAPSHOT_OPEN, body, { ...patience, signal }),
    );
    const { id, manifest } = opened;
    const isSame = this.#opened?.source === source && this.#opened.id === id;
    if (isSame && this.#download !== null) {
      // mark: replica: a snapshot is fetched on from where the link was lost
      const { receivedBytes: received } = this.#download;
      logger.log("info", "Resuming a snapshot download.", { from: source, received });
      return opened;
    }
    if (!isSame) await this.#discard();
    this.#opened = { source, id };
    const totalBytes = bytesOf(manifest);
    this.#totalBytes = totalBytes;
    this.#lackBytes = await room.lackFor(totalBytes);
    if (this.#lackBytes === 0) return opened;
    // mark: replica: there is no room for a snapshot
    const lack = describeLack(this.#lackBytes);
    throw new TrivetError(NO_ROOM, `The snapshot needs ${lack} in the data directory.`);
  }

  async #begin(source: string, opened: OpenedSnapshot): Promise<SnapshotDownload> {
    const { store, logger } = this.#options;
    const { manifest } = opened;
    logger.log("info", "Fetching a snapshot.", { from: source, index: manifest.position.index });
    const receiver = await store.receiveSnapshot(manifest);
    this.#download = new SnapshotDownload({ ...this.#options, source, opened, receiver });
    return this.#download;
  }

  #isNeeded(want: SnapshotRequest): boolean {
    return isNeeded(want, this.#options.member());
  }

  /** Nothing is on its way any more, and its source knows. */
  async #discard(): Promise<void> {
    const [opened, download] = [this.#opened, this.#download];
    this.#opened = null;
    this.#download = null;
    if (opened !== null) this.#tell(SNAPSHOT_CLOSE, opened.source, opened.id);
    await download?.receiver.discard();
  }

  /** Until it is stopped: writes are slowed for who gets on, and an installation may take long. */
  #keepTellingInstalling(source: string, id: string): () => void {
    const { clock } = this.#options;
    let timer: Timer;
    const tell = (): void => {
      this.#tell(SNAPSHOT_INSTALLING, source, id);
      timer = clock.setTimer(TELL_MS, tell);
    };
    tell();
    return () => timer.cancel();
  }

  /** What the source finds out by itself, if it is not told. */
  #tell(method: string, source: string, id: string): void {
    const { transport, logger } = this.#options;
    const options = { timeoutMs: TELL_TIMEOUT_MS, signal: this.#stopping.signal };
    transport.request(source, method, text.encode(id), options).catch((reason: unknown) => {
      logger.log("debug", "Failed to notify the node sending the snapshot.", {
        from: source,
        method,
        reason,
      });
    });
  }
}
