import { Backoff } from "../../../platform/async/retry.ts";
import { pause } from "../../../platform/clock.ts";
import { isDiskFullError } from "../../../platform/files/directory.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { MemberId } from "../../raft/types.ts";
import { contradicts, type SnapshotReceiver, snapshotBytes } from "../../store/data/snapshot.ts";
import { isStoreEnded } from "../../store/store.ts";
import { type DiskWatch, describeShortfall, reserveBytes } from "../disk-state.ts";
import { nodeIdOf } from "../member-id.ts";
import {
  chooseSource,
  isNeeded,
  minSnapshotIndex,
  type ReplicaFault,
  type RequestingMember,
  type SnapshotRequest,
  snapshotSources,
} from "../snapshot-request.ts";
import { ReplicaState, type ReplicaStateOptions } from "./replica-state.ts";
import { SnapshotDownload, type SnapshotProgress } from "./snapshot-download.ts";
import {
  IDLE_MS,
  type OpenedSnapshot,
  SnapshotServer,
  type SnapshotServerOptions,
} from "./snapshot-server.ts";

const RETRY_MIN_MS = 100;
const RETRY_MAX_MS = 3_000;
/** How long to retry a chunk when giving up is cheap: a better source exists, or the old replica can go back into service. */
const SHORT_RETRY_MS = 3_000;
/** After a leader change, a download is aborted if its source is silent for this long: the source may be cut off, like the old leader. */
const SILENT_MS = 1_000;
/** After this many failures to replace a corrupt replica, the log level drops to debug. Finding an intact source may take days. */
const LOGGED_FAILURES = 8;

export interface SnapshotManagerOptions
  extends ReplicaStateOptions,
    Pick<SnapshotServerOptions, "clusterId" | "transport" | "learnCommitted"> {
  readonly disk: Pick<DiskWatch, "poll" | "watermarkBytes">;
  /** See `RequestingMember.replicaNodes`. */
  readonly replicaNodes: () => readonly string[];
  /** The size that the log may reach while the replica applies nothing. */
  readonly logBytesMax: number;
  /** Called if the leader's snapshot lacks entries that this member has committed. */
  readonly onForked: () => void;
}

interface Attempt {
  readonly request: SnapshotRequest;
  readonly download: SnapshotDownload;
  /** The node that was the best source when this attempt began. `download` may use a different source after failed attempts. */
  readonly preferred: string | undefined;
}

/**
 * Replaces this member's replica with a snapshot if it is too far behind or cannot be trusted, and sends snapshots to other members.
 *
 * A replica with a corrupt page is never sent to others. It leaves service only while an intact snapshot is being downloaded, and only if
 * that snapshot fits on the disk. The member keeps its vote, because the corrupt page does not affect the log.
 */
export class SnapshotManager {
  readonly state: ReplicaState;
  readonly server: SnapshotServer;
  readonly #options: SnapshotManagerOptions;
  /** The latest request for a snapshot, or null if none is needed. The `#fetch` loop runs for as long as this is set. */
  #request: SnapshotRequest | null = null;
  #attempt: Attempt | null = null;
  /** The size of the last snapshot that a source offered. No new attempt starts until that much fits on the disk. */
  #offeredBytes: number | null = null;
  #lackBytes = 0;
  #hasLoggedDoubt = false;
  #isForked = false;
  #isPaused = false;

  constructor(options: SnapshotManagerOptions) {
    this.#options = options;
    this.state = new ReplicaState(options);
    this.server = new SnapshotServer({ ...options, assertIntact: () => this.state.assertIntact() });
    options.scope.defer(() => this.#attempt?.download.abort(options.scope.signal.reason));
  }

  get progress(): SnapshotProgress | null {
    return this.#attempt?.download.progress ?? null;
  }

  /** The additional free space that the needed snapshot requires; 0 if free space is not the obstacle. */
  get lackBytes(): number {
    return this.#lackBytes;
  }

  /** Call this when the leader reports that its log starts after this member's last entry. Every heartbeat repeats the report. */
  needed(leader: MemberId): void {
    if (this.state.fault !== null) return;
    this.#setRequest({ reason: "behind", leader, commitIndex: this.#options.raft.commitIndex });
  }

  /** Call this after each step of consensus. */
  progressed(): void {
    this.server.followReceiver();
    const hasCorruptPage = this.state.isSettled && !this.state.isIntact;
    if (hasCorruptPage && this.#request === null) this.#setRequest({ reason: "doubtful" });
    else this.#maybeAbortAttempt();
  }

  /** Takes the replica out of service and fetches a snapshot. Idempotent. For `reference`, see `SnapshotRequest`. */
  quarantine(fault: "empty" | "diverged", reference: MemberId | null = null): void {
    if ((this.state.fault !== null && this.state.fault !== "doubtful") || this.#options.scope.isClosed)
      return;
    this.#replace(fault === "empty" ? { reason: fault } : { reason: fault, reference });
  }

  /** Keeps the replica out of service while its history conflicts with the leader's. An operator must decide which history to keep. */
  setForked(isForked: boolean): void {
    this.#isForked = isForked;
    if (isForked === (this.state.fault === "forked") || this.#options.scope.isClosed) return;
    if (!isForked) {
      void this.#rejoinHistory();
      return;
    }
    // mark: replica: a member has committed what the leader does not have
    this.#options.logger.log(
      "error",
      "The leader lacks entries that were committed on this node: a disk lost acknowledged writes. Run `trivet recover` on this node for instructions.",
    );
    void this.#leaveService("forked");
  }

  /** Pauses fetching. Discards a partial download, which may have filled the disk, but installs a complete one, which frees space. */
  pauseFetching(): void {
    this.#isPaused = true;
    this.#attempt?.download.abort(
      new TrivetError("no-space", "Disk full: the snapshot download will restart when there is free space."),
    );
  }

  resumeFetching(): void {
    this.#isPaused = false;
  }

  #setRequest(request: SnapshotRequest): void {
    const isFetching = this.#request !== null;
    this.#request = request;
    if (isFetching) this.#maybeAbortAttempt();
    else this.#options.scope.spawn(this.#fetch());
  }

  /** Tries one source after another, until a snapshot is installed or none is needed any more. */
  async #fetch(): Promise<void> {
    const { clock, random } = this.#options;
    const { signal } = this.#options.scope;
    const backoff = new Backoff(RETRY_MIN_MS, RETRY_MAX_MS, random);
    let failures = 0;
    while (this.#request !== null && isNeeded(this.#request, this.#member())) {
      const fits = this.#offeredBytes === null || (await this.#fits(this.#offeredBytes));
      signal.throwIfAborted();
      const request = this.#request;
      const sources = snapshotSources(request, this.#member());
      const source = chooseSource(sources, failures);
      if (fits && !this.#isPaused && source !== undefined) {
        const download = new SnapshotDownload(source, this.#options);
        try {
          await this.#fetchFrom({ request, download, preferred: sources[0] });
          // Stop, unless a new fault was found during the installation. That fault needs another snapshot.
          if (this.state.fault === null) break;
        } catch (error) {
          if (signal.aborted || !isTrivetError(error) || isStoreEnded(error)) throw error;
          this.#logFailure(error, source, failures);
          if (error.code === "replica-damaged") await this.#restoreDiverged();
          failures = error.code === "snapshot-superseded" ? 0 : failures + 1;
          if (failures === 0) backoff.reset();
        }
      }
      await pause(clock, backoff.nextMs(), signal);
    }
    this.#request = null;
    this.#offeredBytes = null;
    this.#lackBytes = 0;
  }

  /** Resolves once a snapshot is installed. If it rejects, nothing of the download is left on the disk. */
  async #fetchFrom(attempt: Attempt): Promise<void> {
    const { store, logger } = this.#options;
    const { request, download, preferred } = attempt;
    let receiver: SnapshotReceiver | undefined;
    this.#attempt = attempt;
    try {
      let opened = await this.#open(attempt);
      if (request.reason === "doubtful") await this.#suspendCorrupt();
      // Ask for a newer snapshot if this member has meanwhile applied entries that the opened one lacks. Clients may have read them.
      if (opened.manifest.position.index < minSnapshotIndex(request, this.#member())) {
        await download.close();
        opened = await this.#open(attempt);
      }
      const { manifest } = opened;
      logger.log("info", "Fetching a snapshot.", { from: download.source, index: manifest.position.index });
      receiver = await store.receiveSnapshot(manifest);
      const hasAlternative = request.reason === "doubtful" || download.source !== preferred;
      await download.receive(opened, receiver, hasAlternative ? SHORT_RETRY_MS : IDLE_MS);
      this.#attempt = null;
      await download.whileInstalling(this.state.install(receiver, manifest, request));
      this.#hasLoggedDoubt = false;
    } finally {
      this.#attempt = null;
      if (!this.#options.scope.isClosed) void download.close();
      // If the download failed, put the old replica back into service: a replica with a corrupt page is better than none.
      if (this.state.fault === "doubtful") this.state.returnToService();
      await receiver?.discard();
    }
  }

  /** Opens a snapshot at the source. Rejects if the snapshot does not fit on the disk, or contradicts this member's committed entries. */
  async #open({ request, download }: Attempt): Promise<OpenedSnapshot> {
    const { raft, onForked } = this.#options;
    const opened = await download.open(minSnapshotIndex(request, this.#member()), raft.base);
    this.#offeredBytes = snapshotBytes(opened.manifest);
    if (!(await this.#fits(this.#offeredBytes))) {
      // mark: replica: a snapshot does not fit on the disk
      const lack = describeShortfall(this.#lackBytes);
      throw new TrivetError("no-space", `The snapshot needs ${lack} in the data directory.`);
    }
    const { leader, committed } = raft;
    if (!contradicts(opened.manifest, committed)) return opened;
    // Keep this replica, because it may be the only one with the committed entries that the snapshot contradicts.
    if (leader !== null && nodeIdOf(leader) === download.source) onForked();
    throw new TrivetError("failed", "Snapshot rejected: it conflicts with entries committed on this node.");
  }

  /**
   * Returns true if a snapshot of `bytes` fits, or if the disk does not respond. Updates `lackBytes`. The download must leave room for the
   * disk's watermark, or for `reserveBytes` plus `logBytesMax` if that is more. The log's current size counts towards that room.
   */
  async #fits(bytes: number): Promise<boolean> {
    const { disk, raft, logBytesMax } = this.#options;
    const freeBytes = (await disk.poll()) ?? Number.POSITIVE_INFINITY;
    const leftBytes = Math.max(disk.watermarkBytes, reserveBytes(disk.watermarkBytes) + logBytesMax);
    this.#lackBytes = Math.max(0, bytes + leftBytes - freeBytes - Math.min(raft.logBytes, logBytesMax));
    return this.#lackBytes === 0;
  }

  #maybeAbortAttempt(): void {
    if (this.#attempt === null || this.#request === null) return;
    const { request, download, preferred } = this.#attempt;
    const abort = (why: string): void => download.abort(new TrivetError("snapshot-superseded", why));
    const member = this.#member();
    const [best = preferred] = snapshotSources(this.#request, member);
    if (!isNeeded(this.#request, member)) {
      // mark: replica: the log overtakes a snapshot on its way
      abort("The snapshot is no longer needed.");
    } else if (this.#request.reason !== request.reason) {
      abort("The replica now needs a snapshot for a different reason.");
    } else if (best !== preferred && best !== download.source && download.silentMs >= SILENT_MS) {
      // mark: replica: a silent snapshot source is abandoned for a new leader
      abort("The leader changed, and the current source is not responding.");
    }
  }

  #logFailure({ code, cause, message: reason }: TrivetError, from: string, failures: number): void {
    const isFull = code === "no-space" || isDiskFullError(cause);
    const isNews = this.#request?.reason !== "doubtful" || failures < LOGGED_FAILURES;
    const level = isFull ? "warn" : isNews ? "info" : "debug";
    const message =
      code === "snapshot-superseded"
        ? "Cancelled a snapshot download."
        : "Failed to fetch a snapshot. Will retry.";
    this.#options.logger.log(level, message, { from, reason });
  }

  /** Takes a replica with a corrupt page out of service during the download, which may be long. Other members then serve and lead. */
  async #suspendCorrupt(): Promise<void> {
    if (!this.state.isSettled) return;
    // mark: replica: a replica with a corrupt page is replaced
    const message = "This node's replica has a corrupt page. Fetching a snapshot to replace it.";
    this.#options.logger.log(this.#hasLoggedDoubt ? "debug" : "warn", message);
    this.#hasLoggedDoubt = true;
    await this.#leaveService("doubtful");
  }

  /** Puts a diverged replica back into service. Called when the replica that it differed from proves corrupt, so this one may be right. */
  async #restoreDiverged(): Promise<void> {
    const { raft, applier, scope, logger } = this.#options;
    // The store may still be applying its last batch.
    if (this.state.fault === "diverged") await applier.hold("snapshot");
    if (this.state.fault !== "diverged" || scope.isClosed || raft.base.index > applier.appliedIndex) return;
    // mark: replica: a diverged replica returns to service, because the other one is corrupt
    logger.log(
      "warn",
      "This node's replica is back in service: the mismatch was with another node's corrupt replica.",
    );
    this.state.returnToService();
  }

  async #rejoinHistory(): Promise<void> {
    const { raft, applier, scope, logger } = this.#options;
    // The store may still be applying its last batch.
    await applier.hold("snapshot");
    if (this.state.fault !== "forked" || this.#isForked || scope.isClosed) return;
    logger.log(
      "warn",
      "The leader now has all of this node's committed entries. The replica is back in service.",
    );
    if (raft.base.index <= applier.appliedIndex) this.state.returnToService();
    else this.#replace({ reason: "empty" });
  }

  #replace(request: Extract<SnapshotRequest, { readonly reason: "empty" | "diverged" }>): void {
    // mark: replica: a replica is taken out of service
    const message = "This node's replica is out of service. Fetching a snapshot to replace it.";
    this.#options.logger.log("warn", message, { fault: request.reason });
    void this.#leaveService(request.reason);
    this.#setRequest(request);
  }

  #leaveService(fault: ReplicaFault): Promise<void> {
    this.server.end("the source node's replica is out of service");
    return this.state.leaveService(fault);
  }

  #member(): RequestingMember {
    const { raft, applier, store, replicaNodes } = this.#options;
    const { id, leader, configuration, base, commitIndex } = raft;
    return {
      id,
      leader,
      configuration,
      commitIndex,
      replicaNodes: replicaNodes(),
      baseIndex: base.index,
      appliedIndex: applier.appliedIndex,
      fault: this.state.fault,
      hasDamage: store.toleratedDamage !== null,
    };
  }
}
