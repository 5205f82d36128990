import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, Backoff, retry } from "../../../platform/async/retry.ts";
import type { Timer } from "../../../platform/clock.ts";
import { text } from "../../../platform/encoding/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { RequestOptions } from "../../bus/requests/request-client.ts";
import type { Raft } from "../../raft/raft.ts";
import {
  type SnapshotFileName,
  type SnapshotManifest,
  type SnapshotReceiver,
  snapshotBytes,
} from "../../store/data/snapshot.ts";
import type { LogPosition } from "../../store/data/types.ts";
import { isStoreEnded } from "../../store/store.ts";
import type { Transport } from "../ports.ts";
import { isOverloaded, isResponseLost } from "../sql-errors.ts";
import {
  CHUNK_BYTES_MAX,
  CHUNK_REQUEST,
  decodeChunk,
  OPEN_REQUEST,
  OPEN_RESPONSE,
  type OpenedSnapshot,
  requestTimeoutMs,
  SNAPSHOT_CLOSE,
  SNAPSHOT_INSTALLING,
  SNAPSHOT_OPEN,
  SNAPSHOT_READ,
} from "./snapshot-server.ts";

/** The number of chunks in flight: enough to saturate a link, but few enough not to delay heartbeats. */
const WINDOW_CHUNKS = 4;
const RETRY_MIN_MS = 50;
const RETRY_MAX_MS = 1_000;

/** The overall timeout for opening a snapshot. It is long because the source first checksums both databases. */
const OPEN_TIMEOUT_MS = 3_600_000;
/** Opening fails before `OPEN_TIMEOUT_MS` if the source sends nothing for this multiple of `requestTimeoutMs`. */
const OPEN_SILENT_TIMEOUTS = 1.5;

const NOTICE_TIMEOUT_MS = 1_000;
/** How often the receiver notifies the source that it is still installing. The source tolerates several lost notices. */
const INSTALLING_MS = 1_000;

export interface SnapshotProgress {
  /** The sender's node ID. */
  readonly source: string;
  readonly position: LogPosition;
  readonly receivedBytes: number;
  readonly totalBytes: number;
}

interface SnapshotDownloadOptions extends Context {
  readonly clusterId: string;
  readonly transport: Transport;
  readonly raft: Pick<Raft, "timing">;
}

interface Chunk {
  readonly name: SnapshotFileName;
  readonly offset: number;
  readonly length: number;
}

/** One attempt to download a snapshot from one node. Call `open`, `receive` and `whileInstalling` in order, and always call `close`. */
export class SnapshotDownload {
  readonly source: string;
  readonly #options: SnapshotDownloadOptions;
  readonly #aborted = new AbortController();
  #opened: OpenedSnapshot | null = null;
  #progress: SnapshotProgress | null = null;
  #heardMs: number;

  constructor(source: string, options: SnapshotDownloadOptions) {
    this.source = source;
    this.#options = options;
    this.#heardMs = options.clock.nowMs();
  }

  /** The download's progress while chunks are being received. Null at all other times. */
  get progress(): SnapshotProgress | null {
    return this.#progress;
  }

  /** Milliseconds since the source last sent a chunk or reported that it is working. */
  get silentMs(): number {
    return this.#options.clock.nowMs() - this.#heardMs;
  }

  /** Makes `open` and `receive` reject with `reason`. */
  abort(reason: unknown): void {
    this.#aborted.abort(reason);
  }

  /** Asks for a snapshot (see `OPEN_REQUEST`). Rejects with `busy` or `failed`, among others. */
  async open(minIndex: number, base: LogPosition): Promise<OpenedSnapshot> {
    const { clusterId, raft } = this.#options;
    const response = await this.#request(SNAPSHOT_OPEN, OPEN_REQUEST.encode({ clusterId, minIndex, base }), {
      timeoutMs: OPEN_TIMEOUT_MS,
      silenceMs: OPEN_SILENT_TIMEOUTS * requestTimeoutMs(raft.timing),
      onWorking: () => this.#heard(),
    });
    this.#opened = OPEN_RESPONSE.decode(response);
    return this.#opened;
  }

  /** Writes every chunk to `receiver`. A lost or corrupt chunk is retried for `retryMs`, to survive a brief link failure. */
  async receive(
    { id, manifest }: OpenedSnapshot,
    receiver: SnapshotReceiver,
    retryMs: number,
  ): Promise<void> {
    const { source } = this;
    const { position } = manifest;
    const totalBytes = snapshotBytes(manifest);
    let receivedBytes = 0;
    this.#progress = { source, position, receivedBytes, totalBytes };
    // The workers share one iterator, so each chunk is taken once.
    const chunks = splitIntoChunks(manifest);
    const work = async (): Promise<void> => {
      for (const chunk of chunks) {
        await receiver.write(chunk.name, chunk.offset, await this.#read(id, chunk, retryMs));
        receivedBytes += chunk.length;
        this.#progress = { source, position, receivedBytes, totalBytes };
      }
    };
    // The first failure aborts all workers. Wait for all of them even then, so that none is writing when the caller discards `receiver`.
    await Promise.all(
      Array.from({ length: WINDOW_CHUNKS }, () => work().catch((error) => this.abort(error))),
    );
    this.#progress = null;
    this.#aborted.signal.throwIfAborted();
  }

  /** Waits for `installation`, and meanwhile keeps the source from dropping the log entries after the snapshot. */
  async whileInstalling(installation: Promise<void>): Promise<void> {
    let timer: Timer | undefined;
    const announce = (): void => {
      void this.#notify(SNAPSHOT_INSTALLING);
      timer = this.#options.clock.setTimer(INSTALLING_MS, announce);
    };
    announce();
    await installation.finally(() => timer?.cancel());
  }

  /** Frees the source for other receivers. Never rejects. */
  close(): Promise<void> {
    const closed = this.#notify(SNAPSHOT_CLOSE);
    this.#opened = null;
    return closed;
  }

  async #read(id: string, chunk: Chunk, retryMs: number): Promise<Uint8Array> {
    const { clock, random, raft } = this.#options;
    const body = CHUNK_REQUEST.encode({ id, ...chunk });
    const backoff = new Backoff(RETRY_MIN_MS, RETRY_MAX_MS, random);
    const giveUpMs = clock.nowMs() + retryMs;
    return retry({ clock, signal: this.#aborted.signal }, backoff, async () => {
      try {
        const timeoutMs = requestTimeoutMs(raft.timing);
        return decodeChunk(await this.#request(SNAPSHOT_READ, body, { timeoutMs }), chunk.length);
      } catch (error) {
        if (!isTransient(error) || clock.nowMs() >= giveUpMs) throw error;
        // mark: replica: a chunk of a snapshot is requested again
        return AGAIN;
      }
    });
  }

  async #request(
    method: string,
    body: Uint8Array,
    options: Omit<RequestOptions, "signal">,
  ): Promise<Uint8Array> {
    const { transport } = this.#options;
    const { signal } = this.#aborted;
    try {
      const response = await transport.request(this.source, method, body, { signal, ...options });
      this.#heard();
      return response;
    } catch (error) {
      signal.throwIfAborted();
      if (!isStoreEnded(error)) throw error;
      // Only the source's store has failed. Change the error code, because the original would stop this node too.
      // mark: replica: the store of a snapshot's source has ended
      const message = `The source node's database stopped during the snapshot transfer: ${error.message}`;
      throw new TrivetError("failed", message, { cause: error });
    }
  }

  /** Sends a notice to the source. Failures are only logged, because the source times out if a notice is lost. */
  async #notify(method: string): Promise<void> {
    if (this.#opened === null) return;
    const { transport, logger } = this.#options;
    // An aborted download must still be closed, so this request takes no signal.
    const options = { timeoutMs: NOTICE_TIMEOUT_MS };
    const from = this.source;
    await transport.request(from, method, text.encode(this.#opened.id), options).catch((reason: unknown) => {
      logger.log("debug", "Failed to notify the node sending the snapshot.", { from, method, reason });
    });
  }

  #heard(): void {
    this.#heardMs = this.#options.clock.nowMs();
  }
}

/** True if the same source may deliver the chunk on the next attempt: the link was down or busy, or the chunk was lost or damaged. */
function isTransient(error: unknown): boolean {
  return (
    isResponseLost(error) ||
    isOverloaded(error) ||
    isTrivetError(error, "no-route", "chunk-damaged", "malformed-message")
  );
}

function* splitIntoChunks({ files }: SnapshotManifest): Generator<Chunk, undefined> {
  for (const { name, bytes } of files) {
    for (let offset = 0; offset < bytes; offset += CHUNK_BYTES_MAX) {
      yield { name, offset, length: Math.min(CHUNK_BYTES_MAX, bytes - offset) };
    }
  }
}
