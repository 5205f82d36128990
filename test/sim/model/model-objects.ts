import {
  ChangePage,
  createChange,
  type HistoryRequest,
  isWithin,
  type KvChange,
  type KvPage,
} from "../../../agent/core/store/data/kv.ts";
import {
  encodeObjectKey,
  type ObjectEvent,
  type ObjectKey,
  type ObjectList,
  type ObjectWrite,
  type StoredObject,
  UID_BYTES,
} from "../../../agent/core/store/data/objects.ts";
import type { CommandResult, ObjectsCommand } from "../../../agent/core/store/data/types.ts";

/** Smaller versions of the store's limits. When either is exceeded, the oldest changes are dropped. */
export interface HistoryLimits {
  readonly events: number;
  readonly bytes: number;
}

type Packed<Item> = Omit<Item, "body"> & { readonly body: string };
type Deletion = Extract<ObjectEvent, { readonly type: "delete" }>;
type PackedEvent =
  Deletion | { readonly revision: number; readonly type: "put"; readonly object: Packed<StoredObject> };

export interface PackedObjects {
  readonly objects: readonly Packed<StoredObject>[];
  readonly history: readonly PackedEvent[];
  readonly compacted: number;
}

/** Models the cluster's objects and their recent changes, as the store specifies them. */
export class ModelObjects {
  readonly #objects: Map<string, StoredObject>;
  #history: ObjectEvent[];
  #compacted: number;
  readonly #limits: HistoryLimits;

  constructor(limits: HistoryLimits, from: ModelObjects | null = null) {
    this.#limits = limits;
    this.#objects = new Map(from === null ? [] : from.#objects);
    this.#history = from === null ? [] : [...from.#history];
    this.#compacted = from === null ? 0 : from.#compacted;
  }

  /** Applies all writes of the command, or none. */
  write(
    { writes }: ObjectsCommand,
    index: number,
  ): { readonly result: CommandResult; readonly events: readonly ObjectEvent[] } {
    if (writes.some((write) => this.#isConflict(write))) {
      return {
        result: [{ kind: "error", code: "conflict", message: "the model says conflict" }],
        events: [],
      };
    }
    const events = writes.flatMap((write, nth) => this.#writeOne(write, index, nth));
    this.#history.push(...events);
    for (let oldest = this.#history[0]; this.#isTooLong && oldest !== undefined; oldest = this.#history[0]) {
      // The newest revision is kept, whatever its size.
      if (oldest.revision === index) break;
      this.#compact(oldest.revision);
    }
    const uids = events.filter(({ type }) => type === "put").map(({ object }) => object.uid);
    return { result: [{ kind: "objects", revision: index, uids }], events };
  }

  get(key: ObjectKey): StoredObject | null {
    return this.#objects.get(nameOf(key)) ?? null;
  }

  list(kind: string): Pick<ObjectList, "objects" | "isComplete"> {
    const objects = [...this.#objects.values()].filter((object) => object.kind === kind);
    return { objects: objects.sort((a, b) => (nameOf(a) < nameOf(b) ? -1 : 1)), isComplete: true };
  }

  /** See `SpaceView`. */
  get compactedRevision(): number {
    return this.#compacted + 1;
  }

  /** `newest` is the index of the last entry in the file. */
  history({ range, revision, limits }: HistoryRequest, newest: number): KvPage {
    const page = new ChangePage(limits);
    for (const event of this.#history) {
      if (event.revision < revision || !isWithin(encodeObjectKey(event.object), range)) continue;
      if (!page.add(encodeObjectEvent(event))) break;
    }
    return {
      changes: page.changes,
      revision: page.cutAfter ?? newest,
      compactedRevision: this.compactedRevision,
    };
  }

  copy(): ModelObjects {
    return new ModelObjects(this.#limits, this);
  }

  pack(): PackedObjects {
    return {
      objects: [...this.#objects.values()].map(packBody),
      history: this.#history.map(packEvent),
      compacted: this.#compacted,
    };
  }

  static unpack({ objects, history, compacted }: PackedObjects, limits: HistoryLimits): ModelObjects {
    const unpacked = new ModelObjects(limits);
    for (const object of objects) unpacked.#objects.set(nameOf(object), unpackBody(object));
    unpacked.#history = history.map(unpackEvent);
    unpacked.#compacted = compacted;
    return unpacked;
  }

  get #isTooLong(): boolean {
    const { events, bytes } = this.#limits;
    const weight = this.#history.reduce(
      (sum, { type, object }) => sum + (type === "put" ? object.body.length : 0),
      0,
    );
    return this.#history.length > events || weight > bytes;
  }

  #isConflict(write: ObjectWrite): boolean {
    if (write.kind === "compact" || write.revision === null) return false;
    const found = this.get(write.key)?.revision ?? 0;
    return write.revision === "any" ? found === 0 : found !== write.revision;
  }

  #writeOne(write: ObjectWrite, index: number, nth: number): readonly ObjectEvent[] {
    switch (write.kind) {
      case "put": {
        const before = this.get(write.key);
        const uid = before?.uid ?? `${index}/${nth}`.padEnd(UID_BYTES, "-");
        const createdRevision = before?.createdRevision ?? index;
        const { kind, namespace, name } = write.key;
        const body = Uint8Array.from(write.body);
        const object = { kind, namespace, name, uid, revision: index, createdRevision, body };
        this.#objects.set(nameOf(object), object);
        return [{ revision: index, type: "put", object }];
      }
      case "delete": {
        const before = this.get(write.key);
        if (before === null) return [];
        this.#objects.delete(nameOf(before));
        const { body: _, ...head } = before;
        return [{ revision: index, type: "delete", object: { ...head, revision: index } }];
      }
      case "require":
        return [];
      case "compact":
        this.#compact(Math.min(write.revision, index - 1));
        return [];
    }
  }

  #compact(revision: number): void {
    this.#compacted = Math.max(this.#compacted, revision);
    this.#history = this.#history.filter((event) => event.revision > this.#compacted);
  }
}

function nameOf({ kind, namespace, name }: ObjectKey): string {
  return JSON.stringify([kind, namespace, name]);
}

function packEvent(event: ObjectEvent): PackedEvent {
  return event.type === "put" ? { ...event, object: packBody(event.object) } : event;
}

function unpackEvent(event: PackedEvent): ObjectEvent {
  return event.type === "put" ? { ...event, object: unpackBody(event.object) } : event;
}

function packBody(object: StoredObject): Packed<StoredObject> {
  return { ...object, body: Buffer.from(object.body).toString("base64") };
}

function unpackBody(object: Packed<StoredObject>): StoredObject {
  return { ...object, body: Buffer.from(object.body, "base64") };
}

/** The change that the real store reports for an event. */
export function encodeObjectEvent({ revision, type, object }: ObjectEvent): KvChange {
  const key = encodeObjectKey(object);
  const value = Buffer.concat([Buffer.from(object.uid), type === "put" ? object.body : new Uint8Array(0)]);
  const kv = {
    key,
    value,
    modRevision: revision,
    createRevision: object.createdRevision,
    version: 1,
    lease: 0,
  };
  return type === "put" ? createChange(revision, key, kv, null) : createChange(revision, key, null, kv);
}
