import type { Bus } from "../../../core/bus/bus.ts";
import type { ObjectsService } from "../../../core/datastore/objects-service.ts";
import type { StoredObject } from "../../../core/store/data/objects.ts";
import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import { json, literal, object, text, uint } from "../../../platform/encoding/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { keyOf, type Ledger, TIMEOUT } from "./ledger.ts";

const KEY = keyOf("turn");
const POLL_MS = 1_000;
/** No box holds the lock longer. At the default rate limit, that is enough for 20 GB. */
const HOLD_HOURS_MAX = 6;

const PURPOSES = ["backup", "restore"] as const;
type Purpose = (typeof PURPOSES)[number];
const HOLDER = json(object({ nodeId: text, epoch: uint, purpose: literal(PURPOSES) }));

export interface BackupLockOptions extends Context {
  readonly nodeId: string;
  /** Changes whenever this agent starts. */
  readonly epoch: () => number;
  readonly objects: ObjectsService;
  readonly bus: Pick<Bus, "peers">;
}

/**
 * Lets one backup or restore run in a site at a time, so that together they keep to the rate limit. A box takes the lock by compare-and-swap
 * on one object. The lock is free again once its holder is down or has restarted. A restore takes the lock away from a backup, which may be
 * waiting for a stalled server. A holder that finds its lock taken stops its work.
 */
export class BackupLock {
  readonly #options: BackupLockOptions;
  readonly #ledger: Ledger;
  /** This agent's unfinished work, by the revision with which it took the lock. */
  readonly #held = new Map<number, AbortController>();
  #isTaking = false;

  constructor(options: BackupLockOptions, ledger: Ledger) {
    this.#options = options;
    this.#ledger = ledger;
  }

  /** What the lock is being used for, or null if it is free. */
  get purpose(): Purpose | null {
    return this.#purposeOf(this.#ledger.find(KEY.name) ?? null);
  }

  /** Call this whenever the ledger changes. */
  onChanged(): void {
    const newest = this.#ledger.find(KEY.name)?.revision ?? 0;
    for (const [revision, work] of this.#held)
      if (revision < newest)
        work.abort(new TrivetError("busy", "A restore, or a backup on another box, has taken over."));
  }

  /**
   * Waits for the lock, and runs `work`, which must end when its signal aborts. A restore does not wait: it rejects with `busy` while another
   * one runs. Also rejects as `work` or `ObjectsService` does.
   */
  async run<T>(purpose: Purpose, work: (signal: AbortSignal) => Promise<T>): Promise<T> {
    const { scope, objects, logger } = this.#options;
    const controller = new AbortController();
    const revision = await retry(scope, POLL_MS, () => this.#take(purpose, controller));
    const stop = (): void => controller.abort(scope.signal.reason);
    const deadline = scope.timeout();
    scope.signal.addEventListener("abort", stop);
    deadline.set(HOLD_HOURS_MAX * 3_600_000, () =>
      controller.abort(new TrivetError("backup-failed", `The ${purpose} took over ${HOLD_HOURS_MAX} hours.`)),
    );
    try {
      return await work(controller.signal);
    } finally {
      deadline.cancel();
      scope.signal.removeEventListener("abort", stop);
      this.#held.delete(revision);
      await objects
        .write([{ kind: "delete", key: KEY, revision }], TIMEOUT)
        .catch((reason: unknown) => logger.log("debug", "Cannot release the lock yet.", { reason }));
    }
  }

  /** Releases a lock that this agent has failed to release earlier. The other boxes cannot tell that it is unused. */
  async releaseUnused(): Promise<void> {
    const { nodeId, objects } = this.#options;
    const found = this.#ledger.find(KEY.name);
    if (found && HOLDER.tryDecode(found.body)?.nodeId === nodeId && this.purpose === null)
      await objects.write([{ kind: "delete", key: KEY, revision: found.revision }], TIMEOUT);
  }

  async #take(purpose: Purpose, controller: AbortController): Promise<number | typeof AGAIN> {
    const { nodeId, epoch, objects } = this.#options;
    if (purpose === "backup" && this.purpose !== null) return AGAIN;
    const { object: found } = await objects.get(KEY, { level: "linearizable", ...TIMEOUT });
    const present = this.#purposeOf(found);
    if (purpose === "restore" && present === "restore")
      throw new TrivetError("busy", "Another restore is in progress at this site. Nothing was changed.");
    if (this.#isTaking || (purpose === "backup" && present !== null)) return AGAIN;
    const body = HOLDER.encode({ nodeId, epoch: epoch(), purpose });
    this.#isTaking = true;
    try {
      const put = { kind: "put", key: KEY, body, revision: found?.revision ?? 0 } as const;
      const { revision } = await objects.write([put], TIMEOUT);
      this.#held.set(revision, controller);
      return revision;
    } catch (error) {
      if (isTrivetError(error, "conflict")) return AGAIN;
      throw error;
    } finally {
      this.#isTaking = false;
    }
  }

  #purposeOf(found: StoredObject | null): Purpose | null {
    const { nodeId, bus } = this.#options;
    const holder = found && HOLDER.tryDecode(found.body);
    if (!found || !holder) return null;
    const peer = bus.peers().get(holder.nodeId);
    const isAlive =
      holder.nodeId === nodeId
        ? this.#isTaking || this.#held.has(found.revision)
        : peer?.up === true && peer.epoch === holder.epoch;
    return isAlive ? holder.purpose : null;
  }
}
