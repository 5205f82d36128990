import type { Context } from "../../platform/async/context.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import type { StoredObject } from "../store/data/objects.ts";
import type { ObjectsService } from "./objects-service.ts";

const TIMEOUT_MS = 5_000;
const LEADER_WAIT_MS = 2_000;
/** The longest wait for changes. After each wait, the node checks whether it is still in the same cluster. */
const WAIT_MS = 20_000;
/** The retry interval while this node has no cluster or cannot reach a replica. */
const RETRY_MS = 1_000;

interface ObjectMirrorOptions<T> extends Pick<Context, "scope" | "logger"> {
  /** The kind of object to mirror. Only objects without a namespace are mirrored, and at most `limit` are loaded at first. */
  readonly kind: string;
  readonly limit: number;
  readonly read: (object: StoredObject) => T;
  readonly objects: Pick<ObjectsService, "list" | "changes">;
  /** Returns the ID of this node's current cluster. */
  readonly clusterId: () => string | null;
}

/**
 * Caches all cluster objects of one kind in memory, so that they are available without a request, even when there is no leader. The cache
 * follows the local replica, or another node's replica if this node has none.
 */
export class ObjectMirror<T> {
  readonly #options: ObjectMirrorOptions<T>;
  #known: { readonly clusterId: string | null; readonly byName: Map<string, T> } | null = null;
  #onChanged: () => void = () => undefined;

  constructor(options: ObjectMirrorOptions<T>) {
    this.#options = options;
    options.scope.every(RETRY_MS, () => this.#run(), "now");
  }

  /** The objects by name. Null until the current cluster's objects have been loaded. */
  get all(): ReadonlyMap<string, T> | null {
    const known = this.#known;
    return known?.clusterId === this.#options.clusterId() ? known.byName : null;
  }

  /** Calls `listener` when `all` may have changed. Spurious calls are possible. */
  onChanged(listener: () => void): void {
    this.#onChanged = listener;
  }

  /** Resolves with the delay before the next run. */
  async #run(): Promise<number> {
    const { kind, logger } = this.#options;
    try {
      await this.#follow();
      // The node has joined a cluster, as a new node does during its first load. Load again at once, because `all` is null until then.
      return 0;
    } catch (reason) {
      // The cached objects stay available until a retry succeeds.
      const level = isTrivetError(reason) ? "debug" : "error";
      logger.log(level, "Failed to watch cluster objects. Will retry.", { kind, reason });
      return RETRY_MS;
    }
  }

  /** Keeps the cache up to date. Returns when this node joins another cluster, because revisions do not carry over between clusters. */
  async #follow(): Promise<void> {
    const { kind, limit, read, objects, clusterId: currentId } = this.#options;
    const { signal } = this.#options.scope;
    const clusterId = currentId();
    const where = { kind, namespace: "", limit };
    // After a crash, the store lacks its last writes until there is a leader again. If none appears, stale objects are better than none.
    const found = await objects
      .list({ ...where, level: "linearizable", timeoutMs: LEADER_WAIT_MS })
      .catch(() => objects.list({ ...where, level: "applied", timeoutMs: TIMEOUT_MS }));
    const byName = new Map(found.objects.map((object) => [object.name, read(object)]));
    this.#known = { clusterId, byName };
    for (let after = found.revision; !signal.aborted && currentId() === clusterId;) {
      this.#onChanged();
      const page = await objects.changes({ after, filter: { kind, namespace: "" }, waitMs: WAIT_MS, signal });
      after = page.revision;
      for (const { type, object } of page.changes.flatMap(({ events }) => events)) {
        if (type === "put") byName.set(object.name, read(object));
        else byName.delete(object.name);
      }
    }
  }
}
