import { mkdir, open, readdir, rename, rm, stat, statfs } from "node:fs/promises";
import { join } from "node:path";
import type { Bus } from "../../core/bus/bus.ts";
import { Transfers } from "../../core/bus/requests/transfer.ts";
import type { Settings } from "../../core/config/settings.ts";
import type { Context } from "../../platform/async/context.ts";
import { AGAIN, Backoff, retry } from "../../platform/async/retry.ts";
import { pause } from "../../platform/clock.ts";
import { unlessMissing } from "../../platform/files/directory.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { hashFile } from "../../protocol/artifacts/artifact.ts";
import type { SoftwareEntry } from "../../protocol/documents/fleet-document.ts";
import {
  downloadFailed,
  openUrl,
  PROGRESS_BYTES,
  showUrl,
  type WebOptions,
} from "../../protocol/link/web.ts";
import type { DownloadLimits, Reservation } from "./download-limits.ts";
import { LEFT_FREE_BYTES } from "./transaction.ts";

/** What a box announces about one artifact. `queued` means that the box wants the artifact and offers to download it. */
export interface CachedFile {
  readonly sha256: string;
  readonly bytes: number;
  readonly state: "partial" | "queued" | "downloading" | "complete";
}

type RemoteFile = Pick<SoftwareEntry, "from" | "sha256" | "bytes">;

export interface CacheOptions extends Context {
  /** The name under which the boxes ask each other for this cache's files. */
  readonly method: string;
  readonly nodeId: string;
  readonly directory: string;
  readonly settings: Pick<Settings, "updateBytesPerS">;
  readonly downloadLimits: DownloadLimits;
  readonly bus: Pick<Bus, "request" | "handle">;
  /** What the other reachable boxes announce, by node id. */
  readonly peers: () => ReadonlyMap<string, { readonly files: readonly CachedFile[] }>;
}

const PARTIAL = ".part";
/** How long a box stays `queued` before it downloads, so that it has time to learn which other boxes want the file. */
const QUEUE_MS = 3_000;
const POLL_MS = 500;
/** A download fails after this many consecutive attempts with almost no progress. Another box can then take it over. */
const TRIES_MAX = 5;
const RESUME_MS = { min: 1_000, max: 30_000 };

/**
 * Keeps artifacts on disk, named by their SHA-256. One box of the site downloads an artifact, and the others copy it from that box. A box
 * that takes over a download first copies the bytes that the previous box received.
 */
export class ArtifactCache {
  readonly #options: CacheOptions;
  readonly #transfers: Transfers<{ readonly sha256: string; readonly offset: number }>;
  readonly #files = new Map<string, CachedFile>();
  /** The hashes of unverified artifacts that this box has tried to copy from another box. A retry uses only the web server. */
  readonly #suspect = new Set<string>();

  constructor(options: CacheOptions) {
    this.#options = options;
    this.#transfers = new Transfers(options, options.method, async ({ sha256, offset }) => {
      const file = this.#files.get(sha256);
      if (file === undefined)
        throw new TrivetError("download-failed", "the other box no longer has the artifact");
      return (await open(this.#pathOf(file))).createReadStream({ start: offset });
    });
  }

  get files(): readonly CachedFile[] {
    return [...this.#files.values()];
  }

  /** Deletes all artifacts except `hashes`, or none for null, and registers the kept files that are already on disk. Do not call it during a `fetch`. */
  async keep(hashes: readonly string[] | null): Promise<void> {
    const { directory } = this.#options;
    for (const sha256 of this.#files.keys())
      if (hashes?.includes(sha256) === false) this.#files.delete(sha256);
    for (const name of (await unlessMissing(readdir(directory))) ?? []) {
      const sha256 = name.replace(PARTIAL, "");
      const path = join(directory, name);
      if (hashes?.includes(sha256) ?? true)
        this.#change(sha256, {
          state: sha256 === name ? "complete" : "partial",
          bytes: (await stat(path)).size,
        });
      else await rm(path, { force: true });
    }
  }

  /**
   * Keeps the box's other downloads from taking the disk space that these files still need, until the result is disposed. Rejects with
   * `no-space` unless all of them fit. `fetch` does this for its own file.
   */
  async reserve(files: readonly Pick<RemoteFile, "sha256" | "bytes">[]): Promise<Disposable> {
    const { directory, downloadLimits } = this.#options;
    const own: Reservation = () =>
      files.map(({ sha256, bytes }) => [join(directory, sha256), bytes - this.#get(sha256).bytes]);
    await mkdir(directory, { recursive: true });
    // Do not use `diskSpaceAt`, because it may count the file system's reserved blocks, which are for the cluster's data.
    const { bavail, bsize } = await statfs(directory);
    // A file counts once, however many reservations have it.
    const unwritten = new Map([...downloadLimits.disk, own].flatMap((reservation) => reservation()));
    const needed = unwritten.values().reduce((sum, bytes) => sum + bytes, LEFT_FREE_BYTES);
    if (files.length > 0 && bavail * bsize < needed)
      throw new TrivetError(
        "no-space",
        `not enough disk space: ${needed} bytes are needed, and ${bavail * bsize} are free`,
      );
    downloadLimits.disk.add(own);
    return { [Symbol.dispose]: () => downloadLimits.disk.delete(own) };
  }

  /**
   * Resolves with the path of the artifact, once its hash has been checked. Rejects with `refused`, `no-space` or another error. Pass
   * `isAlone` if no other box will want the file, so that the download starts at once.
   */
  async fetch(entry: RemoteFile, web: WebOptions, { isAlone = false } = {}): Promise<string> {
    const { sha256, from } = entry;
    const before = this.#get(sha256);
    if (before.state !== "complete")
      await this.#receive(entry, web, isAlone ? 0 : QUEUE_MS).finally(() =>
        this.#change(sha256, { state: "partial" }),
      );
    const path = this.#pathOf(before);
    if ((await unlessMissing(hashFile(path))) !== sha256) {
      this.#files.delete(sha256);
      await rm(path, { force: true });
      // Report a mismatch only if this attempt got every byte from the server. Otherwise a power cut or another box may be the cause.
      if (before.bytes > 0 || this.#suspect.has(sha256))
        throw new TrivetError("download-failed", "the file was damaged, and is fetched again");
      throw new TrivetError("refused", `the SHA-256 of ${showUrl(from)} is not the one in the document`);
    }
    const complete = this.#pathOf({ sha256, state: "complete" });
    await rename(path, complete);
    this.#suspect.delete(sha256);
    this.#change(sha256, { state: "complete" });
    return complete;
  }

  async #receive(entry: RemoteFile, web: WebOptions, queueMs: number): Promise<void> {
    const { clock } = this.#options;
    const { sha256, bytes } = entry;
    using _space = await this.reserve([entry]);
    this.#change(sha256, { state: "queued" });
    const trustsPeers = !this.#suspect.delete(sha256);
    const queuedMs = clock.nowMs();
    const peer = await retry({ clock, signal: web.signal }, POLL_MS, async () => {
      const rivals = this.#peersWith(sha256).filter(({ state }) => trustsPeers || state !== "complete");
      const [best] = rivals;
      if (best?.state === "complete") return best;
      const isChosen = clock.nowMs() >= queuedMs + queueMs && !rivals.some((rival) => this.#goesFirst(rival));
      return isChosen ? best : AGAIN;
    });
    const state = peer?.state === "complete" ? "partial" : "downloading";
    const { bytes: offset } = this.#change(sha256, { state });
    if (trustsPeers && peer !== undefined && peer.bytes > offset) {
      this.#suspect.add(sha256);
      const append = (chunks: AsyncIterable<Uint8Array>) => this.#append(entry, chunks);
      await this.#transfers.fetch(peer.nodeId, { sha256, offset }, append, web.signal);
    }
    if (this.#get(sha256).bytes < bytes) await this.#download(entry, web);
  }

  /** Returns the other boxes' copies of an artifact, the most complete first. */
  #peersWith(sha256: string) {
    const all = [...this.#options.peers()].flatMap(([nodeId, { files }]) =>
      files.map((file) => ({ ...file, nodeId })),
    );
    const rank = ({ bytes, state }: CachedFile): number => bytes + Number(state === "complete");
    return all.filter((file) => file.sha256 === sha256).sort((one, other) => rank(other) - rank(one));
  }

  #goesFirst({ nodeId, state }: CachedFile & { readonly nodeId: string }): boolean {
    return state === "downloading" || (state === "queued" && nodeId < this.#options.nodeId);
  }

  async #download(entry: RemoteFile, web: WebOptions): Promise<void> {
    const { clock, random } = this.#options;
    const backoff = new Backoff(RESUME_MS.min, RESUME_MS.max, random);
    let triesLeft = TRIES_MAX;
    let most = 0;
    await retry({ clock, signal: web.signal }, backoff, () =>
      this.#append(entry, this.#readFromWeb(entry, web)).catch((error: unknown) => {
        const { bytes } = this.#get(entry.sha256);
        if (bytes > most + PROGRESS_BYTES) {
          triesLeft = TRIES_MAX;
          most = bytes;
        }
        if (--triesLeft === 0 || !isTrivetError(error, "download-failed")) throw error;
        return AGAIN;
      }),
    );
  }

  /** Yields the bytes that this box still lacks, at the rate that the box's other downloads leave. */
  async *#readFromWeb({ from, sha256, bytes }: RemoteFile, web: WebOptions): AsyncIterable<Uint8Array> {
    const { clock, settings, downloadLimits } = this.#options;
    const offset = this.#get(sha256).bytes;
    const response = await openUrl(from, offset, web);
    // A server that does not support ranges sends the whole file again.
    let at = response.statusCode === 206 ? offset : 0;
    const length = at + Number(response.headers["content-length"] ?? bytes - at);
    try {
      if (length > bytes) throw wrongLength(from, bytes);
      // A file that is too short causes a retry, because its upload to the server may still be in progress.
      if (length < bytes) throw new Error(`the server has only ${length} of ${bytes} bytes`);
      for await (const chunk of response) {
        if (at + chunk.length > offset) yield chunk.subarray(Math.max(0, offset - at));
        at += chunk.length;
        const costMs = (1_000 * chunk.length) / settings.updateBytesPerS;
        await pause(clock, downloadLimits.link.take(costMs), web.signal);
      }
      if (at < bytes) throw new Error("the connection closed early");
    } catch (error) {
      throw isTrivetError(error) ? error : downloadFailed(from, error);
    } finally {
      response.destroy();
    }
  }

  /** Appends to the partial file. It does not sync, because the hash check detects any damage from a power cut. */
  async #append({ from, sha256, bytes }: RemoteFile, chunks: AsyncIterable<Uint8Array>): Promise<void> {
    const file = await open(this.#pathOf({ sha256, state: "partial" }), "a");
    try {
      await file.truncate(this.#get(sha256).bytes);
      for await (const chunk of chunks) {
        const length = this.#get(sha256).bytes + chunk.length;
        if (length > bytes) throw wrongLength(from, bytes);
        await file.appendFile(chunk);
        this.#change(sha256, { bytes: length });
      }
    } finally {
      await file.close();
    }
  }

  #get(sha256: string): CachedFile {
    return this.#files.get(sha256) ?? { sha256, bytes: 0, state: "partial" };
  }

  #change(sha256: string, change: Partial<CachedFile>): CachedFile {
    this.#files.set(sha256, { ...this.#get(sha256), ...change });
    return this.#get(sha256);
  }

  #pathOf({ sha256, state }: Pick<CachedFile, "sha256" | "state">): string {
    return join(this.#options.directory, state === "complete" ? sha256 : sha256 + PARTIAL);
  }
}

function wrongLength(url: string, bytes: number): TrivetError {
  return new TrivetError("refused", `${showUrl(url)} does not have the ${bytes} bytes announced`);
}
