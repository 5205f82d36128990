import { ObjectMirror } from "../../../core/datastore/object-mirror.ts";
import type { ObjectsService } from "../../../core/datastore/objects-service.ts";
import type { Context } from "../../../platform/async/context.ts";
import { parseStoredFleet, type StoredFleet } from "./admission.ts";
import { ENROLMENT, FLEET_OBJECTS } from "./fleet-objects.ts";

const TIMEOUT_MS = 10_000;

export interface FleetStoreOptions extends Pick<Context, "scope" | "logger"> {
  readonly clusterId: () => string | null;
  readonly objects: Pick<ObjectsService, "list" | "changes" | "write">;
}

/** Reads and writes the cluster's objects that hold the site's enrolment and documents. See `FLEET_OBJECTS`. */
export class FleetStore {
  readonly #objects: FleetStoreOptions["objects"];
  readonly #mirror: ObjectMirror<{ readonly body: Uint8Array; readonly revision: number }>;
  #known: StoredFleet | null = null;

  constructor(options: FleetStoreOptions) {
    this.#objects = options.objects;
    this.#mirror = new ObjectMirror({ ...options, ...FLEET_OBJECTS, read: (object) => object });
  }

  /** What the last `refresh` has found, which is what this node acts on. Null if the site is not enrolled. */
  get known(): StoredFleet | null {
    return this.#known;
  }

  /** False until the current cluster's objects have been loaded. */
  get isLoaded(): boolean {
    return this.#mirror.all !== null;
  }

  /** See `ObjectMirror.onChanged`. */
  onChanged(listener: () => void): void {
    this.#mirror.onChanged(listener);
  }

  bodyOf(name: string): Uint8Array | undefined {
    return this.#mirror.all?.get(name)?.body;
  }

  /** Returns the newest enrolment and documents, or null if the site is not enrolled. Throws like `parseStoredFleet`. */
  read(): StoredFleet | null {
    // Keep the last known state while the store is unavailable.
    if (!this.isLoaded) return this.#known;
    const enrolment = this.bodyOf(ENROLMENT);
    if (enrolment === undefined) return null;
    const documents = { fleet: this.bodyOf("fleet"), site: this.bodyOf("site") };
    return parseStoredFleet(Buffer.from(enrolment).toString(), documents);
  }

  /** Like `read`, and makes the result `known`. */
  refresh(): StoredFleet | null {
    this.#known = this.read();
    return this.#known;
  }

  /** Writes the objects atomically. By default the write fails if any of them has changed since this node read it. */
  async write(
    bodies: Readonly<Record<string, Uint8Array>>,
    revisionOf = (name: string): number | null => this.#mirror.all?.get(name)?.revision ?? 0,
  ): Promise<void> {
    const writes = Object.entries(bodies).map(([name, body]) => {
      const key = { kind: FLEET_OBJECTS.kind, namespace: "", name };
      return { kind: "put", key, body, revision: revisionOf(name) } as const;
    });
    if (writes.length > 0) await this.#objects.write(writes, { timeoutMs: TIMEOUT_MS });
  }
}
