import { type Clock, pause, pauseAtMost } from "../../../platform/clock.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { findReplacedPaths, openFile } from "../../store/backup/read-kept.ts";
import type { StoredObject } from "../../store/data/objects.ts";
import { LOADED, LOADING_KEY, REPLACED_KEY } from "../../store/data/replaced.ts";
import type { ObjectsService } from "../objects-service.ts";
import type { Kept, Replaced, ReplacedData } from "../sql-service.ts";

const TIMEOUT = { timeoutMs: 60_000 } as const;
const CURRENT = { level: "linearizable", ...TIMEOUT } as const;
const RENEW_MS = 2_000;
/** A restore that has not renewed `LOADING_KEY` for this long has died. */
const ABANDONED_MS = 4 * RENEW_MS;

export class ClusterReplacedData implements ReplacedData {
  readonly open = openFile;
  readonly #objects: ObjectsService;
  readonly #directory: string;
  readonly #clock: Clock;

  constructor(objects: ObjectsService, directory: string, clock: Clock) {
    this.#objects = objects;
    this.#directory = directory;
    this.#clock = clock;
  }

  async keep(savedTo: "repository" | "file"): Promise<Kept> {
    const { object: lock } = await this.#objects.get(LOADING_KEY, CURRENT);
    await this.#requireSaved(lock);
    if (lock !== null) {
      await pause(this.#clock, ABANDONED_MS);
      await this.#requireSaved(lock);
    }
    const writes = [
      { kind: "put", key: LOADING_KEY, body: Buffer.alloc(0), revision: lock?.revision ?? 0 },
      { kind: "put", key: REPLACED_KEY, body: Buffer.from(savedTo), revision: null },
    ] as const;
    const { revision } = await this.#objects.write(writes, TIMEOUT).catch((error: unknown) => {
      if (!isTrivetError(error, "conflict")) throw error;
      throw new TrivetError("conflict", "Another restore is running. Nothing was changed.");
    });
    const loaded = new AbortController();
    const renewing = this.#renewUntil(loaded.signal, revision);
    const end = async (): Promise<void> => {
      loaded.abort();
      await renewing;
    };
    return { revision, [Symbol.asyncDispose]: end };
  }

  async find(): Promise<Replaced | null> {
    const { object } = await this.#objects.get(REPLACED_KEY, CURRENT);
    if (object === null) return null;
    const { revision } = object;
    const paths = findReplacedPaths(this.#directory, revision);
    return (paths.sql ?? paths.etcd) === undefined ? null : { revision, paths };
  }

  async release(revision: number): Promise<void> {
    const writes = [
      { kind: "delete", key: REPLACED_KEY, revision },
      { kind: "delete", key: LOADING_KEY, revision: null },
    ] as const;
    await this.#objects.write(writes, TIMEOUT).catch((error: unknown) => {
      if (!isTrivetError(error, "conflict")) throw error;
    });
  }

  /** A node that has caught up from a snapshot has no copy, and must not make the others delete theirs. */
  async #requireSaved(lock: StoredObject | null): Promise<void> {
    const isHere = (await this.find()) !== null;
    const isAnywhere = isHere || (lock !== null && Buffer.from(lock.body).toString() === LOADED);
    if (!isAnywhere) return;
    const advice = isHere ? "" : " Only other nodes have it, so use one of them, with --node or --api.";
    throw new TrivetError(
      "conflict",
      `The data that an earlier restore has replaced is not saved yet. Nothing was changed.${advice}`,
    );
  }

  /** Never rejects. If a write fails, the next restore only has to wait for `ABANDONED_MS`. */
  async #renewUntil(loaded: AbortSignal, revision: number): Promise<void> {
    const isOwn = { kind: "require", key: REPLACED_KEY, revision } as const;
    const mark = (state: string) =>
      this.#objects.write(
        [isOwn, { kind: "put", key: LOADING_KEY, body: Buffer.from(state), revision: null }],
        TIMEOUT,
      );
    for (;;) {
      await pauseAtMost(this.#clock, RENEW_MS, loaded);
      if (loaded.aborted) break;
      await mark("").catch(() => undefined);
    }
    await this.find()
      .then((found) => found && mark(LOADED))
      .catch(() => undefined);
  }
}
