import { randomUUID } from "node:crypto";
import { statfs } from "node:fs/promises";
import { Readable } from "node:stream";
import { isDeepStrictEqual } from "node:util";
import type { Bus } from "../../bus/bus.ts";
import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { parseJsonObject } from "../../platform/text.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { ObjectMirror } from "../../replica/object-mirror.ts";
import type { ObjectsService } from "../../replica/objects-service.ts";
import { askHost, type Image, openHost } from "../host-client.ts";
import { STATE_DIRECTORY } from "../installation.ts";
import type { Chores } from "./chores.ts";

/**
 * Hands images from box to box, before anybody needs them. Each box offers those of its archives and those that its pods run, as one object
 * in the replicated store. Each box fetches what it lacks, one image at a time, and keeps it as long as somebody offers it.
 *
 *     box                                                    a box that has the image
 *     kubernetes/image {transfer, name, digest, offset}  ->  the next piece of `ctr images export`; empty at the end
 *
 * No piece touches a disk on its way. containerd checks each layer against its digest.
 */

const KIND = "kubernetes-images";
const METHOD = "kubernetes/image";
const BOXES_MAX = 1_000;
/** Of one box. */
const OFFERS_MAX = 150;
const TIMEOUT_MS = 5_000;
const TRIES_MAX = 6;
/** A slow card may take this long for a piece. After that, its source gives the transfer up. */
const IDLE_MS = 120_000;
/** An image is offered for so long after its last pod: a daily job needs it again. */
const LINGER_MS = 25 * 3_600_000;
/** An image lies on the disk packed and unpacked. */
const UNPACKED = 4;
/** The kubelet evicts pods below 5 %. */
const FREE_SHARE_MIN = 0.1;

/**
 * What a box should fetch, given what it has. An archive's image replaces another one of its name, unless that is from an archive, too.
 * Pulled images only fill gaps. So no order of events can make a box go back and forth.
 */
export function missingImages(held: readonly Image[], offered: readonly Image[]): readonly Image[] {
  const names = new Set(offered.map(({ name }) => name));
  return [...names].flatMap((name) => {
    const versions = offered.filter((image) => image.name === name);
    const archived = versions.filter(({ isArchived }) => isArchived);
    const own = held.find((image) => image.name === name);
    if (own === undefined) return archived[0] ?? versions[0] ?? [];
    return own.isArchived || archived.some(({ digest }) => digest === own.digest) ? [] : (archived[0] ?? []);
  });
}

interface ImageShareOptions {
  readonly nodeId: string;
  readonly clusterId: () => string | null;
  readonly objects: ObjectsService;
  readonly bus: Pick<Bus, "request" | "handle">;
  readonly chores: Chores;
  readonly onChange: () => void;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
}

interface Question extends Pick<Image, "name" | "digest"> {
  readonly transfer: string;
  readonly offset: number;
}

/** An export under way. The last piece is kept, since its answer may be lost. */
interface Export {
  readonly transfer: string;
  readonly stream: Promise<Readable>;
  last: { readonly offset: number; readonly piece: Promise<Buffer> } | null;
  readonly idle: Timeout;
}

export class ImageShare {
  readonly #options: ImageShareOptions;
  readonly #offers: ObjectMirror<readonly Image[]>;
  /** By the node id of the receiver, which fetches one at a time. */
  readonly #exports = new Map<string, Export>();
  #held: readonly Image[] = [];
  /** The names that other boxes offer. */
  #kept: readonly string[] = [];
  /** When a pod of this box last had an image, by its name. */
  readonly #usedMs = new Map<string, number>();
  /** By digest: each import writes to the card, so one that fails is tried more and more seldom. */
  readonly #setbacks = new Map<string, { readonly pauseMs: number; readonly untilMs: number }>();
  #isFetching = false;

  constructor(options: ImageShareOptions) {
    this.#options = options;
    this.#offers = new ObjectMirror({
      ...{ ...options, kind: KIND, limit: BOXES_MAX },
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

  /** This box's archives that have another image under a name than another box's, a sentence each. */
  get troubles(): readonly string[] {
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
   * `imported`: anything that changes with each import of this box's archives. `used`: the names of its pods' images. `boxes`: the node ids
   * of the roster. `present`: those of the other boxes that are there.
   */
  look(
    imported: unknown,
    used: readonly string[],
    boxes: readonly string[],
    present: readonly string[],
  ): void {
    const { nodeId, chores, clock } = this.#options;
    const all = this.#offers.all;
    if (all === null) return;
    const offered = boxes.flatMap((each) => (each === nodeId ? [] : (all.get(each) ?? [])));
    const nowMs = clock.nowMs();
    for (const name of used) this.#usedMs.set(name, nowMs);
    for (const [name, ms] of this.#usedMs) if (nowMs > ms + LINGER_MS) this.#usedMs.delete(name);
    const inUse = [...this.#usedMs.keys()].sort();
    this.#kept = [...new Set(offered.map(({ name }) => name))].sort();
    const isListed =
      chores.ensure("list the images", [imported, inUse, this.#kept], () => this.#list()) === "done";
    const own = this.#held
      .filter(({ name, isArchived }) => isArchived || inUse.includes(name))
      .slice(0, OFFERS_MAX);
    if (isListed && !isDeepStrictEqual(own, all.get(nodeId) ?? []))
      chores.ensure("share images with the other boxes", [own, all.get(nodeId)], () => this.#offer(own));
    const missing = missingImages(this.#held, offered);
    for (const digest of this.#setbacks.keys())
      if (!missing.some((image) => image.digest === digest)) this.#setbacks.delete(digest);
    for (const image of missing) {
      // A box that does not offer it may have it all the same.
      const isOffering = (each: string): number =>
        Number(all.get(each)?.some(({ digest }) => digest === image.digest) ?? false);
      const sources = present.toSorted((a, b) => isOffering(b) - isOffering(a));
      const name = `fetch ${image.name} from another box`;
      const isDue = nowMs >= (this.#setbacks.get(image.digest)?.untilMs ?? 0);
      if (!isListed || !isDue || this.#isFetching || sources.length === 0) chores.keep(name);
      else chores.ensure(name, image.digest, () => this.#fetch(image, sources));
    }
  }

  async #list(): Promise<void> {
    this.#held = await askHost("keep-images", this.#kept);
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
    const ask = (offset: number): Promise<Uint8Array> =>
      this.#ask(source, { transfer, name, digest, offset });
    // A box that lacks the image says so before anything is imported.
    const first = await ask(0);
    async function* pieces(): AsyncIterable<Uint8Array> {
      for (let [piece, offset] = [first, 0]; piece.length > 0; piece = await ask(offset)) {
        yield piece;
        offset += piece.length;
      }
    }
    const { clock, logger } = this.#options;
    try {
      await askHost("receive-image", Readable.from(pieces(), { objectMode: false }));
      await this.#list();
      if (!this.#has(name, digest))
        throw new TrivetError("bad-image", "the received image does not match the requested digest.");
    } catch (error) {
      const pauseMs = Math.min(4 * (this.#setbacks.get(digest)?.pauseMs ?? 1_000), LINGER_MS);
      this.#setbacks.set(digest, { pauseMs, untilMs: clock.nowMs() + pauseMs });
      throw error;
    }
    logger.log("info", "Fetched an image from another box.", { name, from: source });
    return true;
  }

  async #ask(source: string, question: Question): Promise<Uint8Array> {
    const options = { timeoutMs: TIMEOUT_MS, signal: this.#options.scope.signal };
    for (let tries = 1; ; tries++) {
      try {
        return await this.#options.bus.request(
          source,
          METHOD,
          Buffer.from(JSON.stringify(question)),
          options,
        );
      } catch (error) {
        if (tries === TRIES_MAX || !isTrivetError(error, "request-timeout")) throw error;
      }
    }
  }

  #serve(from: string, { transfer, name, digest, offset }: Question): Promise<Buffer> {
    if (offset === 0 && this.#exports.get(from)?.transfer !== transfer) {
      if (!this.#has(name, digest)) throw new TrivetError("not-found", "no reachable box has the image.");
      this.#endExport(from);
      this.#exports.set(from, {
        transfer,
        stream: openHost("export-image", name),
        last: null,
        idle: this.#options.scope.timeout(),
      });
    }
    const running = this.#exports.get(from);
    if (running?.transfer !== transfer || offset < (running.last?.offset ?? 0))
      throw new TrivetError("not-found", "the other box aborted the transfer.");
    running.idle.set(IDLE_MS, () => this.#endExport(from));
    if (running.last?.offset !== offset) running.last = { offset, piece: running.stream.then(nextPiece) };
    return running.last.piece;
  }

  #endExport(from: string): void {
    const running = this.#exports.get(from);
    this.#exports.delete(from);
    running?.idle.cancel();
    // If it has failed, the receiver was told.
    running?.stream.then(
      (stream) => stream.destroy(),
      () => undefined,
    );
  }
}

/** For a box that is taken out. */
export async function withdrawOffers(objects: ObjectsService, nodeId: string): Promise<void> {
  await objects.write([{ kind: "delete", key: keyOf(nodeId), revision: null }], { timeoutMs: TIMEOUT_MS });
}

function keyOf(nodeId: string) {
  return { kind: KIND, namespace: "", name: nodeId };
}

/** Empty at the end. */
async function nextPiece(stream: Readable): Promise<Buffer> {
  for await (const piece of stream.iterator({ destroyOnReturn: false })) return piece;
  return Buffer.alloc(0);
}
