import { randomUUID } from "node:crypto";
import { statfs } from "node:fs/promises";
import { Readable } from "node:stream";
import { isDeepStrictEqual } from "node:util";
import type { Bus } from "../../bus/bus.ts";
import type { Timeout } from "../../platform/async/scope.ts";
import { parseJsonObject } from "../../platform/codec.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { ObjectMirror } from "../../replica/object-mirror.ts";
import type { ObjectsService } from "../../replica/objects-service.ts";
import { callHost, type Image, openHost } from "../host-client.ts";
import { STATE_DIRECTORY } from "../installation.ts";
import type { LocalNode } from "./local-node.ts";
import type { LoopContext } from "./reconciler.ts";

/**
 * Distributes images between boxes before they are needed. Each box offers the images from its archives and those that its pods run, as one
 * object in the replicated store. Each box fetches the images that it lacks, one at a time, and keeps them while any box offers them.
 *
 * The receiver calls `kubernetes/image` with a `ChunkRequest`. The source returns the next chunk of an archive, or an empty chunk at the
 * end. The archive has only the layers that the receiver lacks, and is never written to a file. containerd checks each layer's digest.
 */

const KIND = "kubernetes-images";
const METHOD = "kubernetes/image";
const BOXES_MAX = 1_000;
/** The maximum number of images that one box offers. */
const OFFERS_MAX = 150;
/** Each chunk costs a round trip, which on a busy box takes much longer than sending the bytes. */
const CHUNK_BYTES = 1024 * 1024;
const TIMEOUT_MS = 5_000;
/** A pod that has not started after this long may lack an image. */
const STUCK_MS = 30_000;
const TRIES_MAX = 6;
/** The source abandons a transfer that is idle for this long. A slow SD card may need almost as long for one chunk. */
const IDLE_MS = 120_000;
/** How long an image is still offered after its last pod has ended. This is over a day, so that the image of a daily job stays on offer. */
const LINGER_MS = 25 * 3_600_000;
/** Disk usage as a multiple of an image's size, since it is stored both compressed and unpacked. */
const UNPACKED = 4;
/** A fetched image must leave this share of the disk free. The kubelet starts to evict pods below 5 %. */
const FREE_SHARE_MIN = 0.1;

/**
 * Returns the images that a box should fetch. An image from an archive replaces a local image of the same name, unless that is also from an
 * archive. An image from a registry is fetched only if the box has none of that name. So a box never alternates between two versions.
 *
 * The images in `awaited` come first. Those are named as in a pod, where the registry may be left out.
 */
export function missingImages(
  held: readonly Image[],
  offered: readonly Image[],
  awaited: readonly string[],
): readonly Image[] {
  const isAwaited = (name: string): boolean => awaited.some((short) => `/${name}`.endsWith(`/${short}`));
  const names = offered.map(({ name }) => name);
  return [...new Set([...names.filter(isAwaited), ...names])].flatMap((name) => {
    const versions = offered.filter((image) => image.name === name);
    const archived = versions.filter(({ isArchived }) => isArchived);
    const own = held.find((image) => image.name === name);
    if (own === undefined) return archived[0] ?? versions[0] ?? [];
    return own.isArchived || archived.some(({ digest }) => digest === own.digest) ? [] : (archived[0] ?? []);
  });
}

interface ImageShareOptions extends LoopContext {
  readonly clusterId: () => string | null;
  readonly objects: ObjectsService;
  readonly bus: Pick<Bus, "request" | "handle">;
}

interface ChunkRequest extends Pick<Image, "name" | "digest"> {
  readonly transfer: string;
  readonly offset: number;
  /** The blobs that the receiver has. Only the first request of a transfer lists them. */
  readonly omitted: readonly string[];
}

/** An image that is being sent to another box. The last chunk is kept so that it can be resent if the response is lost. */
interface Export {
  readonly transfer: string;
  readonly stream: Promise<Readable>;
  last: { readonly offset: number; readonly chunk: Promise<Buffer> } | null;
  readonly idle: Timeout;
}

export class ImageShare {
  readonly #options: ImageShareOptions;
  readonly #offers: ObjectMirror<readonly Image[]>;
  /** The exports in progress, by the receiver's node id. A receiver fetches one image at a time. */
  readonly #exports = new Map<string, Export>();
  #held: readonly Image[] = [];
  /** The names of the images that other boxes offer. */
  #kept: readonly string[] = [];
  /** When a pod on this box last used each image, by image name. */
  readonly #usedMs = new Map<string, number>();
  /** The backoff for failed imports, by digest. Each attempt wears the SD card. */
  readonly #backoffs = new Map<string, { readonly pauseMs: number; readonly untilMs: number }>();
  /** The last time at which no pod on this box was waiting to start. */
  #lastUnawaitedMs = 0;
  #isFetching = false;
  /** The number of finished archive imports. */
  #imports = 0;

  constructor(options: ImageShareOptions) {
    this.#options = options;
    this.#offers = new ObjectMirror({
      ...options,
      kind: KIND,
      limit: BOXES_MAX,
      read: ({ body }) => {
        const { architecture, images } = parseJsonObject(body) ?? {};
        return architecture === process.arch && Array.isArray(images) ? images : [];
      },
    });
    this.#offers.onChanged(options.onChange);
    const { scope, bus } = options;
    scope.defer(
      bus.handle(METHOD, (from, body) => this.#serve(from, JSON.parse(Buffer.from(body).toString()))),
    );
    scope.defer(() => {
      for (const from of this.#exports.keys()) this.#endExport(from);
    });
  }

  /** Returns one message for each image whose archived version on this box differs from the one on another box. */
  get problems(): readonly string[] {
    const archived = [...(this.#offers.all?.values() ?? [])].flat().filter(({ isArchived }) => isArchived);
    return this.#held
      .filter(
        (own) =>
          own.isArchived && archived.some(({ name, digest }) => name === own.name && digest !== own.digest),
      )
      .map(
        ({ name }) =>
          `The image ${name} differs between boxes. Remove the older file from /var/lib/trivet-images.`,
      );
  }

  /**
   * Imports, offers and fetches images. `archives` identifies this box's archive files, and is null while they are changing. `boxes` has
   * the node ids of all boxes in the roster, and `reachable` only the reachable ones.
   */
  reconcile(
    archives: readonly string[] | null,
    { pods }: LocalNode,
    boxes: readonly string[],
    reachable: readonly string[],
  ): void {
    const { nodeId, reconciler, clock } = this.#options;
    const importAll = (): Promise<unknown> => callHost("import-images", null).finally(() => this.#imports++);
    const nowMs = clock.nowMs();
    const awaited = pods?.flatMap((pod) => pod.awaited) ?? [];
    if (awaited.length === 0) this.#lastUnawaitedMs = nowMs;
    // The kubelet may delete even pinned images when the disk fills. So while pods fail to start, look for lost images often.
    const repeatMs = nowMs > this.#lastUnawaitedMs + STUCK_MS ? STUCK_MS : undefined;
    if (archives !== null) reconciler.ensure("import the images", archives, importAll, repeatMs);
    const all = this.#offers.all;
    if (this.#imports === 0 || pods === null || all === null) return;
    const offered = boxes.flatMap((each) => (each === nodeId ? [] : (all.get(each) ?? [])));
    for (const name of pods.flatMap(({ images }) => images)) this.#usedMs.set(name, nowMs);
    for (const [name, ms] of this.#usedMs) if (nowMs > ms + LINGER_MS) this.#usedMs.delete(name);
    const inUse = [...this.#usedMs.keys()].sort();
    this.#kept = [...new Set(offered.map(({ name }) => name))].sort();
    const isListed =
      reconciler.ensure("list the images", [this.#imports, inUse, this.#kept], () => this.#list()) === "done";
    const own = this.#held
      .filter(({ name, isArchived }) => isArchived || inUse.includes(name))
      .slice(0, OFFERS_MAX);
    if (isListed && !isDeepStrictEqual(own, all.get(nodeId) ?? []))
      reconciler.ensure("share images with the other boxes", [own, all.get(nodeId)], () => this.#offer(own));
    const missing = missingImages(this.#held, offered, awaited);
    for (const digest of this.#backoffs.keys())
      if (!missing.some((image) => image.digest === digest)) this.#backoffs.delete(digest);
    for (const image of missing) {
      // Try every reachable box, since a box may have the image without offering it. Boxes that offer it come first.
      const isOffering = (each: string): number =>
        Number(all.get(each)?.some(({ digest }) => digest === image.digest) ?? false);
      const sources = reachable
        .filter((each) => each !== nodeId)
        .sort((a, b) => isOffering(b) - isOffering(a));
      const name = `fetch ${image.name} from another box`;
      const isDue = nowMs >= (this.#backoffs.get(image.digest)?.untilMs ?? 0);
      if (!isListed || !isDue || this.#isFetching || sources.length === 0) reconciler.keep(name);
      else reconciler.ensure(name, image.digest, () => this.#fetch(image, sources));
    }
  }

  async #list(): Promise<void> {
    this.#held = await callHost("keep-images", this.#kept);
  }

  #has(name: string, digest: string): boolean {
    return this.#held.some((image) => image.name === name && image.digest === digest);
  }

  async #offer(images: readonly Image[]): Promise<void> {
    const { nodeId, objects } = this.#options;
    const body = Buffer.from(JSON.stringify({ architecture: process.arch, images }));
    await objects.write([{ kind: "put", key: keyOf(nodeId), body, revision: null }], {
      timeoutMs: TIMEOUT_MS,
    });
  }

  async #fetch(image: Image, sources: readonly string[]): Promise<void> {
    this.#isFetching = true;
    try {
      const { bavail, blocks, bsize } = await statfs(STATE_DIRECTORY);
      if (bavail - (UNPACKED * image.bytes) / bsize < FREE_SHARE_MIN * blocks)
        throw new TrivetError("disk-full", "not enough disk space. Free some space on this box.");
      const failures: unknown[] = [];
      for (const source of sources) {
        if (await this.#fetchFrom(source, image).catch((error: unknown) => void failures.push(error))) return;
      }
      throw failures[0];
    } finally {
      this.#isFetching = false;
    }
  }

  async #fetchFrom(source: string, { name, digest }: Image): Promise<true> {
    const transfer = randomUUID();
    const blobs = await callHost("list-blobs", null);
    const fetchChunk = (offset: number): Promise<Uint8Array> =>
      this.#requestChunk(source, { transfer, name, digest, offset, omitted: offset === 0 ? blobs : [] });
    // Fetch the first chunk up front, so that a source without the image fails before the import starts.
    const first = await fetchChunk(0);
    async function* chunks(): AsyncIterable<Uint8Array> {
      for (let [chunk, offset] = [first, 0]; chunk.length > 0; chunk = await fetchChunk(offset)) {
        yield chunk;
        offset += chunk.length;
      }
    }
    const { clock, logger } = this.#options;
    try {
      await callHost("receive-image", Readable.from(chunks(), { objectMode: false }));
      await this.#list();
      if (!this.#has(name, digest))
        throw new TrivetError("bad-image", "the received image does not match the requested digest.");
    } catch (error) {
      const pauseMs = Math.min(4 * (this.#backoffs.get(digest)?.pauseMs ?? 1_000), LINGER_MS);
      this.#backoffs.set(digest, { pauseMs, untilMs: clock.nowMs() + pauseMs });
      throw error;
    }
    logger.log("info", "Fetched an image from another box.", { name, from: source });
    return true;
  }

  async #requestChunk(source: string, request: ChunkRequest): Promise<Uint8Array> {
    const { bus, scope } = this.#options;
    const body = Buffer.from(JSON.stringify(request));
    for (let tries = 1; ; tries++) {
      try {
        return await bus.request(source, METHOD, body, { timeoutMs: TIMEOUT_MS, signal: scope.signal });
      } catch (error) {
        if (tries === TRIES_MAX || !isTrivetError(error, "request-timeout")) throw error;
      }
    }
  }

  #serve(from: string, { transfer, name, digest, offset, omitted }: ChunkRequest): Promise<Buffer> {
    if (offset === 0 && this.#exports.get(from)?.transfer !== transfer) {
      if (!this.#has(name, digest)) throw new TrivetError("not-found", "no reachable box has the image.");
      this.#endExport(from);
      this.#exports.set(from, {
        transfer,
        stream: openHost("export-image", { name, omitted }),
        last: null,
        idle: this.#options.scope.timeout(),
      });
    }
    const running = this.#exports.get(from);
    if (running?.transfer !== transfer || offset < (running.last?.offset ?? 0))
      throw new TrivetError("not-found", "the other box aborted the transfer.");
    running.idle.set(IDLE_MS, () => this.#endExport(from));
    if (running.last?.offset !== offset) running.last = { offset, chunk: running.stream.then(nextChunk) };
    return running.last.chunk;
  }

  #endExport(from: string): void {
    const running = this.#exports.get(from);
    this.#exports.delete(from);
    running?.idle.cancel();
    // Ignore a failure to open the stream, since that error has already been sent to the receiver.
    running?.stream.then(
      (stream) => stream.destroy(),
      () => undefined,
    );
  }
}

/** Deletes the offers of a box that is being removed. */
export async function withdrawOffers(objects: ObjectsService, nodeId: string): Promise<void> {
  await objects.write([{ kind: "delete", key: keyOf(nodeId), revision: null }], { timeoutMs: TIMEOUT_MS });
}

function keyOf(nodeId: string) {
  return { kind: KIND, namespace: "", name: nodeId };
}

/** Returns an empty buffer at the end of the stream. */
async function nextChunk(stream: Readable): Promise<Buffer> {
  const parts: Buffer[] = [];
  let bytes = 0;
  for await (const part of stream.iterator({ destroyOnReturn: false })) {
    parts.push(part);
    bytes += part.length;
    if (bytes >= CHUNK_BYTES) break;
  }
  return Buffer.concat(parts);
}
