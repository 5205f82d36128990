import { crc32 } from "node:zlib";
import type { Context } from "../../../platform/async/context.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import { bytes, list, nullable, oneOf, struct, text, uint, where } from "../../../platform/encoding/codec.ts";
import { randomHex } from "../../../platform/random.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { Raft } from "../../raft/raft.ts";
import { POSITION } from "../../store/data/codecs.ts";
import {
  SNAPSHOT_FILES,
  type SnapshotManifest,
  type StoreSnapshot,
  snapshotBytes,
  snapshotGone,
} from "../../store/data/snapshot.ts";
import type { LogPosition, StoredConfiguration } from "../../store/data/types.ts";
import type { Store } from "../../store/store.ts";
import { MEMBERSHIP_RECORD } from "../consensus/membership-record.ts";
import { Deadline } from "../deadline.ts";
import { nodeIdOf } from "../member-id.ts";
import type { Transport } from "../ports.ts";

/** Opens a snapshot for the requesting member. */
export const SNAPSHOT_OPEN = "snapshot/open";
export const SNAPSHOT_READ = "snapshot/read";
/** The receiver repeats this while it installs the snapshot. The body is the transfer's ID, as `text`. */
export const SNAPSHOT_INSTALLING = "snapshot/installing";
/** Notifies the source that the receiver no longer needs the snapshot. The body is the transfer's ID, as `text`. */
export const SNAPSHOT_CLOSE = "snapshot/close";

/** A chunk and its envelope fit in one datagram, so a chunk is never fragmented. */
export const CHUNK_BYTES_MAX = 48 * 1024;

/** Both sides give up a transfer that makes no progress for this long. */
export const IDLE_MS = 30_000;

/** The timeout for one chunk request. It scales with the election timeout, which adapts to slow hardware. */
export function requestTimeoutMs({ electionMs }: { readonly electionMs: number }): number {
  return Math.max(2_000, 2 * electionMs);
}

export interface OpenedSnapshot {
  /** Identifies the transfer in later requests. */
  readonly id: string;
  readonly manifest: SnapshotManifest;
}

const fileName = oneOf(SNAPSHOT_FILES);

/** A bad manifest must be rejected here: once the databases are replaced, the installation cannot be undone. */
const manifest = where(
  struct<SnapshotManifest>({
    position: POSITION,
    configuration: nullable(
      struct<StoredConfiguration>({
        index: uint,
        bytes: where(bytes, "a membership record", (each) => MEMBERSHIP_RECORD.tryDecode(each) !== null),
      }),
    ),
    terms: list(POSITION),
    files: where(
      list(struct({ name: fileName, bytes: uint, sha256: text })),
      "each database file once",
      (files) =>
        files.length === SNAPSHOT_FILES.length &&
        new Set(files.map(({ name }) => name)).size === files.length,
    ),
  }),
  // The receiver's log will end at the snapshot's position, so the configuration must not come from a later entry.
  "a membership that is not newer than the snapshot",
  ({ position, configuration }) => (configuration?.index ?? 0) <= position.index,
);

/**
 * Asks for a snapshot that includes the log entry at `minIndex`. The receiver's log starts after `base`, so that entry is committed. Without
 * a leader, the source may have the entry but no other way to learn this.
 */
export const OPEN_REQUEST = struct({ clusterId: text, minIndex: uint, base: POSITION });
export const OPEN_RESPONSE = struct<OpenedSnapshot>({ id: text, manifest });
export const CHUNK_REQUEST = struct({
  id: text,
  name: fileName,
  offset: uint,
  length: where(uint, "a chunk size that fits in a datagram", (length) => length <= CHUNK_BYTES_MAX),
});
const CHUNK_RESPONSE = struct({ checksum: uint, data: bytes });

export function encodeChunk(data: Uint8Array): Uint8Array {
  return CHUNK_RESPONSE.encode({ checksum: crc32(data), data });
}

/** Throws `chunk-damaged` unless the chunk is intact and has `length` bytes. The caller can then request it again. */
export function decodeChunk(body: Uint8Array, length: number): Uint8Array {
  const { checksum, data } = CHUNK_RESPONSE.decode(body);
  if (data.byteLength === length && crc32(data) === checksum) return data;
  throw new TrivetError(
    "chunk-damaged",
    `A snapshot chunk has the wrong size or checksum (received ${data.byteLength} of ${length} bytes). Retrying.`,
  );
}

/** A receiver counts as stalled after this many request timeouts without progress (5 s on a LAN), which allows for two lost attempts. */
const STALL_TIMEOUTS = 2.5;
/** A receiver's `SNAPSHOT_INSTALLING` notices count as progress, but only for this long after the first one. */
const INSTALL_MS_MAX = 120_000;
const ID_BYTES = 8;

export interface SnapshotServerOptions extends Context {
  readonly clusterId: string;
  readonly store: Pick<Store, "openSnapshot" | "applied">;
  readonly transport: Transport;
  readonly raft: Pick<Raft, "base" | "commitIndex" | "peers" | "timing">;
  readonly learnCommitted: (position: LogPosition) => void;
  /** Throws if this member's replica must not be sent to others. */
  readonly assertIntact: () => void;
}

/** One snapshot for one receiver. */
interface Transfer {
  readonly id: string;
  readonly receiver: string;
  readonly ended: AbortController;
  /** In `following`, the snapshot is closed, and the receiver is fetching the log entries after it. */
  phase: "opening" | "sending" | "following";
  /** The index of the snapshot's last entry. In `opening`, this is only a lower bound. In `following`, it is the receiver's last index. */
  index: number;
  /**
   * The commit index when the `following` phase began, or 0 before that. The receiver's progress counts only up to this index. Otherwise a
   * slow receiver could throttle writes forever.
   */
  catchUpIndex: number;
  /** The open snapshot. Null except in the `sending` phase. */
  snapshot: StoreSnapshot | null;
  /** The furthest offset that the receiver has read, as if the files were concatenated. Rereading a chunk does not count as progress. */
  sentBytes: number;
  installingSinceMs: number | null;
  progressMs: number;
}

/**
 * Sends snapshots to other members, one receiver at a time. Other receivers get `busy`, and retry or use another source.
 *
 * A snapshot is useless without the log entries after it, so the log keeps them (`heldIndex`). If the log nears its size limit, the leader
 * delays writes for the receiver, but only while the receiver makes progress (`isActive`). A stalled transfer ends when the log fills up,
 * when another receiver arrives, or after `IDLE_MS`.
 */
export class SnapshotServer {
  readonly #options: SnapshotServerOptions;
  readonly #idle: Timeout;
  #transfer: Transfer | null = null;
  /** Resolves with the snapshot of `#transfer`. */
  #opening: Promise<StoreSnapshot> | null = null;

  constructor(options: SnapshotServerOptions) {
    this.#options = options;
    this.#idle = options.scope.timeout();
    const { scope, transport } = options;
    const onNotice = (method: string, handle: (transfer: Transfer) => void): (() => void) =>
      transport.handle(method, async (from, body) => {
        const transfer = this.#find(from, text.decode(body));
        if (transfer !== null) handle(transfer);
        return new Uint8Array(0);
      });
    scope.defer(() => this.end("the source node is stopping"));
    scope.defer(
      transport.handle(SNAPSHOT_OPEN, (from, body, { deadlineMs }) => this.#open(from, body, deadlineMs)),
    );
    scope.defer(transport.handle(SNAPSHOT_READ, (from, body) => this.#read(from, body)));
    scope.defer(onNotice(SNAPSHOT_INSTALLING, (transfer) => this.#installing(transfer)));
    scope.defer(onNotice(SNAPSHOT_CLOSE, (transfer) => this.#close(transfer)));
  }

  /** True while a receiver makes progress and has not caught up. */
  get isActive(): boolean {
    const transfer = this.#transfer;
    if (transfer === null) return false;
    if (transfer.phase === "opening") return true;
    const { raft, clock } = this.#options;
    const { timing, peers, commitIndex } = raft;
    if (clock.nowMs() - transfer.progressMs >= STALL_TIMEOUTS * requestTimeoutMs(timing)) return false;
    return transfer.phase === "sending" || (peers !== null && this.#reachedIndex(transfer) < commitIndex);
  }

  /** The share of the snapshot that the receiver has read, from 0 to 1. */
  get sentShare(): number {
    const { phase, snapshot = null, sentBytes = 0 } = this.#transfer ?? {};
    if (phase === "opening") return 0;
    return snapshot === null ? 1 : sentBytes / snapshotBytes(snapshot);
  }

  /** The log must keep the entries after this index for the receiver. Null without a receiver, or once it has stopped catching up. */
  get heldIndex(): number | null {
    const transfer = this.#transfer;
    if (transfer === null || (transfer.phase === "following" && !this.isActive)) return null;
    return this.#reachedIndex(transfer);
  }

  /** Call this after each step of consensus. Records progress if the receiver has fetched more of the entries that follow its snapshot. */
  followReceiver(): void {
    const transfer = this.#transfer;
    if (transfer === null || transfer.index >= transfer.catchUpIndex) return;
    const index = this.#reachedIndex(transfer);
    if (index > transfer.index) this.#progressed(transfer);
    transfer.index = index;
  }

  /** Ends the current transfer, if any. Its receiver gets `snapshot-gone` with `reason`, and must start again. */
  end(reason: string): void {
    const transfer = this.#transfer;
    if (transfer === null) return;
    this.#transfer = null;
    this.#opening = null;
    this.#idle.cancel();
    transfer.ended.abort(snapshotGone(reason));
    this.#release(transfer);
  }

  async #open(from: string, body: Uint8Array, deadlineMs: number): Promise<Uint8Array> {
    const { raft, store, clock, assertIntact, learnCommitted } = this.#options;
    const { clusterId, minIndex, base } = OPEN_REQUEST.decode(body);
    if (clusterId !== this.#options.clusterId)
      throw new TrivetError(
        "other-cluster",
        "Snapshot refused: the source node belongs to a different cluster.",
      );
    assertIntact();
    learnCommitted(base);
    // Check this first, because opening a snapshot reads both databases, and the receiver may go on asking for days.
    if (store.applied.index < minIndex) throw tooOld(store.applied.index, minIndex);
    // A receiver that missed the response asks again. Reuse its transfer, so that the databases are not checksummed a second time.
    const isRepeated = this.#transfer?.receiver === from && this.#transfer.sentBytes === 0;
    const transfer = (isRepeated ? this.#transfer : null) ?? this.#begin(from);
    try {
      this.#opening ??= this.#openSnapshot(transfer);
      const tooSlow = (): TrivetError => snapshotGone("it took too long to prepare");
      const snapshot = await Deadline.at(clock, deadlineMs).race(
        this.#opening,
        tooSlow,
        transfer.ended.signal,
      );
      assertIntact();
      // The snapshot must not be older than the start of this member's log, or the receiver could not fetch the entries that follow it.
      const usefulIndex = Math.max(minIndex, raft.base.index);
      if (transfer.index >= usefulIndex) return OPEN_RESPONSE.encode({ id: transfer.id, manifest: snapshot });
      throw tooOld(transfer.index, usefulIndex);
    } catch (error) {
      if (this.#transfer === transfer) this.end("it could not be opened");
      throw error;
    }
  }

  #begin(receiver: string): Transfer {
    const { store, random, clock } = this.#options;
    if (this.isActive) {
      // mark: replica: a second receiver waits for a snapshot
      throw new TrivetError("busy", "The source node is busy sending another snapshot. Try again later.");
    }
    this.end("the download stalled, and another node needs a snapshot");
    this.#transfer = {
      id: randomHex(random, ID_BYTES),
      receiver,
      ended: new AbortController(),
      phase: "opening",
      index: store.applied.index,
      catchUpIndex: 0,
      snapshot: null,
      sentBytes: 0,
      installingSinceMs: null,
      progressMs: clock.nowMs(),
    };
    this.#progressed(this.#transfer);
    return this.#transfer;
  }

  async #openSnapshot(transfer: Transfer): Promise<StoreSnapshot> {
    const { store, logger } = this.#options;
    const snapshot = await store.openSnapshot(() => this.#progressed(transfer));
    transfer.snapshot = snapshot;
    if (this.#transfer !== transfer) this.#release(transfer);
    transfer.ended.signal.throwIfAborted();
    transfer.phase = "sending";
    transfer.index = snapshot.position.index;
    this.#progressed(transfer);
    logger.log("info", "Sending a snapshot.", {
      to: transfer.receiver,
      index: transfer.index,
      bytes: snapshotBytes(snapshot),
    });
    return snapshot;
  }

  async #read(from: string, body: Uint8Array): Promise<Uint8Array> {
    const { id, name, offset, length } = CHUNK_REQUEST.decode(body);
    const transfer = this.#find(from, id);
    if (transfer?.snapshot == null) throw snapshotGone("the source node has closed it");
    const { snapshot } = transfer;
    const before = snapshot.files.slice(
      0,
      snapshot.files.findIndex((file) => file.name === name),
    );
    const endBytes = Math.min(snapshotBytes({ files: before }) + offset + length, snapshotBytes(snapshot));
    if (endBytes > transfer.sentBytes) {
      transfer.sentBytes = endBytes;
      this.#progressed(transfer);
    }
    try {
      return encodeChunk(await snapshot.read(name, offset, length));
    } catch (error) {
      if (isTrivetError(error, "snapshot-gone") && transfer.snapshot !== null) this.end("the store ended it");
      throw error;
    }
  }

  #installing(transfer: Transfer): void {
    const nowMs = this.#options.clock.nowMs();
    transfer.installingSinceMs ??= nowMs;
    if (nowMs - transfer.installingSinceMs < INSTALL_MS_MAX) this.#progressed(transfer);
  }

  #close(transfer: Transfer): void {
    if (transfer.snapshot === null || transfer.sentBytes < snapshotBytes(transfer.snapshot)) {
      this.end("the receiver cancelled the download");
      return;
    }
    transfer.phase = "following";
    transfer.catchUpIndex = this.#options.raft.commitIndex;
    this.#release(transfer);
    this.#progressed(transfer);
  }

  /** Returns the current transfer if it has this ID and receiver and is in the `sending` phase. Otherwise returns null. */
  #find(receiver: string, id: string): Transfer | null {
    const transfer = this.#transfer;
    return transfer?.id === id && transfer.receiver === receiver && transfer.phase === "sending"
      ? transfer
      : null;
  }

  /** The last entry that the receiver has, from the snapshot or from this leader's log. */
  #reachedIndex({ receiver, index }: Transfer): number {
    const peers = (this.#options.raft.peers ?? []).filter(({ member }) => nodeIdOf(member) === receiver);
    return Math.max(index, ...peers.map(({ match }) => match));
  }

  #progressed(transfer: Transfer): void {
    if (this.#transfer !== transfer) return;
    const { clock } = this.#options;
    transfer.progressMs = clock.nowMs();
    this.#idle.set(IDLE_MS, () => this.end(`it made no progress for ${IDLE_MS} ms`));
  }

  /** Closes the transfer's snapshot, so that the store can checkpoint again. */
  #release(transfer: Transfer): void {
    transfer.snapshot?.close().catch((reason: unknown) => {
      this.#options.logger.log("warn", "Failed to close a snapshot.", { reason });
    });
    transfer.snapshot = null;
  }
}

function tooOld(index: number, minIndex: number): TrivetError {
  return new TrivetError(
    "failed",
    `The source node is at log entry ${index}, but the snapshot must include entry ${minIndex}. Try the leader.`,
  );
}
