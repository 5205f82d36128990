import type { ObjectChange, ObjectsService } from "../../../agent/core/datastore/objects-service.ts";
import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import type { ObjectWatch } from "../checks/object-watch.ts";
import { endOfRead } from "../checks/request-end.ts";
import type { Tally } from "../checks/tally.ts";
import { check } from "../checks/violation.ts";
import type { ObjectMix } from "../faults/object-mix.ts";
import { OBJECT_KIND } from "./object-kind.ts";
import type { SimNode } from "./sim-node.ts";
import type { SimProcess } from "./sim-process.ts";
import type { SimRandom } from "./sim-random.ts";
import { NOBODY, type World } from "./world.ts";

const RETRY_MS = 50;
const PROGRESS_MS = 10_000;
/** The probability that a watcher long-polls a new node right away, without first asking for the existing changes. */
const TRUSTING_RATE = 0.5;
/** In the recovery phase, a watcher stays with each node long enough to make progress. */
const RECOVERY_STAY_MS = 20_000;
/** More than the number of objects. */
const LIST_MAX = 1_000;

export interface ObjectWatcherOptions {
  readonly name: string;
  readonly world: World;
  readonly random: SimRandom;
  /** Decides how the watcher moves from node to node. */
  readonly roamRandom: SimRandom;
  readonly mix: ObjectMix;
  readonly nodes: readonly SimNode[];
  readonly watch: ObjectWatch;
  readonly tally: Tally;
}

/** Watches all objects, through one node after another. It must receive every change exactly once, in order. */
export class ObjectWatcher {
  readonly #options: ObjectWatcherOptions;
  /** The watcher has seen everything up to this revision. */
  #place = 0;
  #nodes: () => readonly SimNode[];
  #ending = new AbortController();
  #isRecovering = false;

  constructor(options: ObjectWatcherOptions) {
    this.#options = options;
    this.#nodes = () => options.nodes;
  }

  get place(): number {
    return this.#place;
  }

  /** Restricts the watcher to these nodes, because the others may never learn of new changes. */
  stayWith(nodes: () => readonly SimNode[]): void {
    this.#nodes = nodes;
    this.#isRecovering = true;
    this.#ending.abort();
  }

  start(): void {
    this.#goOn().catch((error: unknown) => this.#options.world.end({ kind: "violation", error }));
  }

  async #goOn(): Promise<never> {
    const { random } = this.#options;
    for (;;) {
      const nodes = this.#nodes();
      const process = nodes.length > 0 ? random.pick(nodes).process : null;
      if (process?.objects != null) await this.#follow(process, process.objects);
      await this.#goAway();
    }
  }

  /** During the fault phase, sometimes stays away long enough for a node to restart or to drop the changes that were missed. */
  async #goAway(): Promise<void> {
    const { world, roamRandom, mix } = this.#options;
    const ms = this.#isRecovering ? RETRY_MS : RETRY_MS + mix.awayMs * roamRandom.float();
    await new Promise<void>((resolve) => world.at(ms, NOBODY, resolve));
  }

  /** Watches through one node until either side ends the watch. */
  async #follow(process: SimProcess, objects: ObjectsService): Promise<void> {
    const { world, random, mix, name, watch, tally } = this.#options;
    const ending = new AbortController();
    this.#ending = ending;
    const stayMs = this.#isRecovering ? RECOVERY_STAY_MS : mix.stayMs;
    world.at(stayMs * random.between(0.1, 1), NOBODY, () => ending.abort());
    const { signal } = ending;
    const filter = { kind: OBJECT_KIND };
    const deliver = (change: ObjectChange): void => {
      watch.received(name, this.#place, change);
      this.#place = change.revision;
    };
    try {
      const options = { from: this.#place, timeoutMs: mix.timeoutMs };
      await process.whileAlive(objects.watchFrom(options));
      for (let waitMs = this.#firstWaitMs(); !signal.aborted; waitMs = PROGRESS_MS) {
        await this.#digest();
        const wanted = { after: this.#place, filter, waitMs, signal };
        const page = process.whileAlive(objects.changes(wanted));
        const { changes, revision } = await tally.count("page of object changes", page);
        for (const change of changes) deliver(change);
        deliver({ revision, events: [] });
      }
    } catch (error) {
      // The revision came from the cluster itself, so it cannot be unknown.
      check(!isTrivetError(error, "revision-unknown"), () => `${name} is at ${this.#place}: ${error}`);
      if (isTrivetError(error, "revision-compacted")) await this.#list(process, objects);
      else endOfRead(error);
    }
  }

  /** The API's first request does not wait. Other callers may wait, and must not miss anything either. */
  #firstWaitMs(): number {
    const { roamRandom } = this.#options;
    return !this.#isRecovering && roamRandom.isTrue(TRUSTING_RATE) ? PROGRESS_MS : 0;
  }

  /** During the fault phase, is sometimes slow enough to fall behind the agent's buffer. */
  async #digest(): Promise<void> {
    const { world, random, mix } = this.#options;
    if (mix.pageDelayMs === 0 || this.#isRecovering) return;
    await new Promise<void>((resolve) => world.at(mix.pageDelayMs * random.float(), NOBODY, resolve));
  }

  /** The missed changes have been compacted, so the watcher starts over with a full list. */
  async #list(process: SimProcess, objects: ObjectsService): Promise<void> {
    const { name, watch, mix } = this.#options;
    const options = { level: "none", kind: OBJECT_KIND, limit: LIST_MAX, timeoutMs: mix.timeoutMs } as const;
    try {
      const list = await process.whileAlive(objects.list(options));
      if (list.revision < this.#place) return;
      watch.listed(name, list);
      this.#place = list.revision;
    } catch (error) {
      endOfRead(error);
    }
  }
}
