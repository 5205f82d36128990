import type { Scope } from "../platform/async/scope.ts";
import type { Logger } from "../platform/logger.ts";
import { isTrivetError } from "../platform/trivet-error.ts";
import type { StoredObject } from "../store/data/objects.ts";
import type { ObjectsService } from "./objects-service.ts";

const TIMEOUT_MS = 5_000;
/** Changes are told at once; so often a node looks whether it is still in the same cluster. */
const LOOK_MS = 20_000;
/** Until this node belongs to a cluster, or a copy of the data is in reach. */
const RETRY_MS = 1_000;

interface ObjectMirrorOptions<T> {
  /** All objects of this kind without a namespace, at most `limit` of them. */
  readonly kind: string;
  readonly limit: number;
  readonly read: (object: StoredObject) => T;
  readonly objects: Pick<ObjectsService, "list" | "changes">;
  /** Of the cluster that this node belongs to now. */
  readonly clusterId: () => string | null;
  readonly scope: Scope;
  readonly logger: Logger;
}

/**
 * What the cluster's objects of one kind say, in the memory of each node: so it is at hand without a question to anybody, also while there is
 * no leader. It follows the node's own copy of the data, or where it has none, that of another node.
 */
export class ObjectMirror<T> {
  readonly #options: ObjectMirrorOptions<T>;
  #known: { readonly clusterId: string | null; readonly byName: Map<string, T> } | null = null;
  #onChanged: () => void = () => undefined;

  constructor(options: ObjectMirrorOptions<T>) {
    this.#options = options;
    options.scope.every(RETRY_MS, () => this.#run(), "now");
  }

  /** By name. Null while this node does not know them, or those of the cluster that it belongs to now. */
  get all(): ReadonlyMap<string, T> | null {
    const known = this.#known;
    return known?.clusterId === this.#options.clusterId() ? known.byName : null;
  }

  /** Calls `listener` when `all` may say something else than before: now and then without need. */
  onChanged(listener: () => void): void {
    this.#onChanged = listener;
  }

  async #run(): Promise<void> {
    const { kind, logger } = this.#options;
    try {
      await this.#follow();
    } catch (reason) {
      // What is known still holds.
      const level = isTrivetError(reason) ? "debug" : "error";
      logger.log(level, "Failed to watch cluster objects. Will retry.", { kind, reason });
    }
  }

  /** Until this node belongs to another cluster, whose revisions are others. */
  async #follow(): Promise<void> {
    const { kind, limit, read, objects, clusterId: presentId } = this.#options;
    const { signal } = this.#options.scope;
    const clusterId = presentId();
    const where = { kind, namespace: "", limit };
    const found = await objects.list({ ...where, level: "applied", timeoutMs: TIMEOUT_MS });
    const byName = new Map(found.objects.map((object) => [object.name, read(object)]));
    this.#known = { clusterId, byName };
    for (let after = found.revision; !signal.aborted && presentId() === clusterId; ) {
      this.#onChanged();
      const page = await objects.changes({ after, filter: { kind, namespace: "" }, waitMs: LOOK_MS, signal });
      after = page.revision;
      for (const { type, object } of page.changes.flatMap(({ events }) => events)) {
        if (type === "put") byName.set(object.name, read(object));
        else byName.delete(object.name);
      }
    }
  }
}
