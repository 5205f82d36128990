import { ObjectMirror } from "../../../core/datastore/object-mirror.ts";
import type { ObjectsService } from "../../../core/datastore/objects-service.ts";
import type { ObjectKey, ObjectWrite, StoredObject } from "../../../core/store/data/objects.ts";
import type { Context } from "../../../platform/async/context.ts";
import { json, list, nullable, object, optional, text, uint } from "../../../platform/encoding/codec.ts";

export const TIMEOUT = { timeoutMs: 10_000 } as const;
const KIND = "backup";
const OBJECTS_MAX = 1_000;
const PART = "part.";
const REQUEST = "request";

/** The outcome of the attempts to back up one part. Times are Unix times in milliseconds. */
export interface PartRecord {
  /** Identifies the repository. A record for another repository counts for nothing. */
  readonly place: string;
  /** The box that made the last attempt. */
  readonly nodeId: string;
  /** The moment that the last backup shows, or null if there is none. */
  readonly takenMs: number | null;
  /** The time of the first attempt. */
  readonly sinceMs: number;
  /** Why the last attempt failed, or null. */
  readonly failure: string | null;
  /** The value of `Ledger.request` when the last attempt began. */
  readonly request: number;
  /** How long the repository had gone without pruning at the last backup. Absent if the server does not say. */
  readonly unprunedDays?: number | undefined;
  /** The revisions of the access tokens in the last backup. */
  readonly tokens?: readonly number[] | undefined;
}

const RECORD = json(
  object<PartRecord>({
    place: text,
    nodeId: text,
    takenMs: nullable(uint),
    sinceMs: uint,
    failure: nullable(text),
    request: uint,
    unprunedDays: optional(uint),
    tokens: optional(list(uint)),
  }),
);

export interface LedgerOptions extends Context {
  readonly objects: ObjectsService;
  readonly clusterId: () => string | null;
}

export function keyOf(name: string): ObjectKey {
  return { kind: KIND, namespace: "", name };
}

/**
 * What the boxes of a site know about its backups. It is kept in the cluster's objects, so any box can report on it, and the schedule
 * survives a restart. The methods that return a promise reject as `ObjectsService` does.
 */
export class Ledger {
  readonly #objects: ObjectsService;
  readonly #mirror: ObjectMirror<StoredObject>;

  constructor(options: LedgerOptions, onChanged: () => void) {
    this.#objects = options.objects;
    this.#mirror = new ObjectMirror({ ...options, kind: KIND, limit: OBJECTS_MAX, read: (found) => found });
    this.#mirror.onChanged(onChanged);
  }

  get isLoaded(): boolean {
    return this.#mirror.all !== null;
  }

  /** A number that grows whenever a person asks for a backup of everything. */
  get request(): number {
    return this.find(REQUEST)?.revision ?? 0;
  }

  /** The Unix time in milliseconds of that request, or 0. */
  get requestedMs(): number {
    return Number(Buffer.from(this.find(REQUEST)?.body ?? []).toString());
  }

  /** Resolves with the new value of `request`. */
  async addRequest(wallMs: number): Promise<number> {
    const put = { kind: "put", key: keyOf(REQUEST), body: Buffer.from(`${wallMs}`), revision: null } as const;
    return (await this.#objects.write([put], TIMEOUT)).revision;
  }

  find(name: string): StoredObject | undefined {
    return this.#mirror.all?.get(name);
  }

  recordOf(part: string, place: string): PartRecord | null {
    const record = RECORD.tryDecode(this.find(PART + part)?.body ?? new Uint8Array());
    return record?.place === place ? record : null;
  }

  /** Stores records by the names of their parts, and resolves with the revision of that write. */
  async write(records: ReadonlyMap<string, PartRecord>): Promise<number> {
    const writes = [...records].map(
      ([part, record]): ObjectWrite => ({
        kind: "put",
        key: keyOf(PART + part),
        body: RECORD.encode(record),
        revision: null,
      }),
    );
    return (await this.#objects.write(writes, TIMEOUT)).revision;
  }

  /** True once this box sees the write with this revision to the record of `part`. */
  hasSeen(part: string, revision: number): boolean {
    return (this.find(PART + part)?.revision ?? 0) >= revision;
  }

  /** Deletes the records for which `isObsolete` returns true. */
  async forget(isObsolete: (part: string, record: PartRecord | null) => boolean): Promise<void> {
    for (const { name, body } of [...(this.#mirror.all?.values() ?? [])])
      if (name.startsWith(PART) && isObsolete(name.slice(PART.length), RECORD.tryDecode(body)))
        await this.#objects.write([{ kind: "delete", key: keyOf(name), revision: null }], TIMEOUT);
  }
}
