import { Backoff } from "../../platform/async/retry.ts";
import { type Clock, pause } from "../../platform/clock.ts";
import type { Random } from "../../platform/random.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import {
  bytesOf,
  type SnapshotFileName,
  type SnapshotManifest,
  type SnapshotReceiver,
} from "../../store/data/snapshot.ts";
import { isStoreEnded } from "../../store/store.ts";
import type { Transport } from "../ports.ts";
import { isAnswerLost, isOverloaded } from "../sql-errors.ts";
import {
  decodePiece,
  type OpenedSnapshot,
  PIECE_BYTES_MAX,
  PIECE_REQUEST,
  SNAPSHOT_READ,
} from "./snapshot-wire.ts";

/** Pieces on their way at once: enough to fill a link, and little enough that a heartbeat never waits long behind them. */
const WINDOW_PIECES = 4;

/** How long one piece is asked for before the download is interrupted. */
const PATIENCE_MS = 3_000;
const RETRY_MIN_MS = 50;
const RETRY_MAX_MS = 1_000;

interface SnapshotDownloadOptions {
  readonly source: string;
  readonly opened: OpenedSnapshot;
  readonly receiver: SnapshotReceiver;
  readonly transport: Transport;
  readonly clock: Clock;
  readonly random: Random;
  /** The timeout of the request for one piece. */
  readonly silenceMs: () => number;
}

interface Piece {
  readonly name: SnapshotFileName;
  readonly offset: number;
  readonly length: number;
}

/**
 * One snapshot of one source on its way here, piece by piece. What fails is asked for again; a download that was interrupted goes on
 * where it ended while the source keeps the snapshot open.
 */
export class SnapshotDownload {
  readonly #options: SnapshotDownloadOptions;
  readonly #pieces: Iterator<Piece>;
  /** Taken, and not received. */
  readonly #returned: Piece[] = [];
  readonly totalBytes: number;
  #receivedBytes = 0;
  #receivedMs: number;

  constructor(options: SnapshotDownloadOptions) {
    this.#options = options;
    this.#receivedMs = options.clock.nowMs();
    this.#pieces = piecesOf(options.opened.manifest);
    this.totalBytes = bytesOf(options.opened.manifest);
  }

  get source(): string {
    return this.#options.source;
  }

  get opened(): OpenedSnapshot {
    return this.#options.opened;
  }

  get receiver(): SnapshotReceiver {
    return this.#options.receiver;
  }

  get receivedBytes(): number {
    return this.#receivedBytes;
  }

  /** Since the last piece came. */
  get stalledMs(): number {
    return this.#options.clock.nowMs() - this.#receivedMs;
  }

  /**
   * Resolves once every piece is written. Rejects with what ended it: `snapshot-gone` and the like of the source, what the
   * receiver's disk says, or the reason of `signal`.
   */
  async run(signal: AbortSignal): Promise<void> {
    const ended = new AbortController();
    const end = (): void => ended.abort(signal.reason);
    if (signal.aborted) end();
    signal.addEventListener("abort", end, { once: true });
    try {
      const workers = Array.from({ length: WINDOW_PIECES }, () =>
        this.#work(ended.signal).catch((error: unknown) => {
          // The first failure ends all; those that it ends say no more than that.
          ended.abort(error);
        }),
      );
      await Promise.all(workers);
    } finally {
      signal.removeEventListener("abort", end);
    }
    ended.signal.throwIfAborted();
  }

  async #work(signal: AbortSignal): Promise<void> {
    for (let piece = this.#take(); piece !== null; piece = this.#take()) {
      try {
        const bytes = await this.#fetch(piece, signal);
        await this.#options.receiver.write(piece.name, piece.offset, bytes);
        this.#receivedBytes += piece.length;
        this.#receivedMs = this.#options.clock.nowMs();
      } catch (error) {
        this.#returned.push(piece);
        throw error;
      }
    }
  }

  #take(): Piece | null {
    const returned = this.#returned.pop();
    if (returned !== undefined) return returned;
    const { value, done } = this.#pieces.next();
    return done === true ? null : value;
  }

  async #fetch(piece: Piece, signal: AbortSignal): Promise<Uint8Array> {
    const { source, opened, transport, clock, random, silenceMs } = this.#options;
    const body = PIECE_REQUEST.encode({ id: opened.id, ...piece });
    const backoff = new Backoff(RETRY_MIN_MS, RETRY_MAX_MS, random);
    const giveUpMs = clock.nowMs() + PATIENCE_MS;
    for (;;) {
      signal.throwIfAborted();
      try {
        const options = { timeoutMs: silenceMs(), signal };
        return decodePiece(await askSource(transport, source, SNAPSHOT_READ, body, options), piece.length);
      } catch (error) {
        if (!isTransient(error) || signal.aborted || clock.nowMs() >= giveUpMs) throw error;
        // mark: replica: a piece of a snapshot is asked for again
        await pause(clock, backoff.nextMs(), signal);
      }
    }
  }
}

/** True if the same source may deliver the chunk on the next attempt: the link was down or busy, or the chunk was lost or damaged. */
function isTransient(error: unknown): boolean {
  return (
    isAnswerLost(error) ||
    isOverloaded(error) ||
    isTrivetError(error, "no-route", "piece-damaged", "malformed-message")
  );
}

function* piecesOf({ files }: SnapshotManifest): Generator<Piece, undefined> {
  for (const { name, bytes } of files) {
    for (let offset = 0; offset < bytes; offset += PIECE_BYTES_MAX) {
      yield { name, offset, length: Math.min(PIECE_BYTES_MAX, bytes - offset) };
    }
  }
}

/**
 * Asks the source of a snapshot. That its store has ended says nothing of this node's, which must not end with it: then it rejects with
 * `source-failed`.
 */
export async function askSource(
  transport: Pick<Transport, "request">,
  ...question: Parameters<Transport["request"]>
): Promise<Uint8Array> {
  try {
    return await transport.request(...question);
  } catch (error) {
    if (!isStoreEnded(error)) throw error;
    // mark: replica: the store of a snapshot's source has ended
    throw new TrivetError(
      "source-failed",
      `The source node's database stopped during the snapshot transfer: ${error.message}`,
      {
        cause: error,
      },
    );
  }
}
