import { type JsonObject, parseJsonObject } from "../../platform/encoding/codec.ts";
import { type ObjectsService, retryConflict } from "./objects-service.ts";

export type RecordStore = Pick<ObjectsService, "get" | "write">;

interface JsonRecordOptions<Value> {
  /** The kind of the objects. They have no namespace. */
  readonly kind: string;
  /** The limit for each read and each write. */
  readonly timeoutMs: number;
  /** The value of a record that has no object. */
  readonly absent: Value;
  /** The values of the fields that an earlier build has not stored. */
  readonly defaults?: Partial<NonNullable<Value>>;
  /** Throws `refuse(faults)` unless `found` has the record's shape, as `parse` in `core/config/schema.ts` does. */
  readonly check: (found: JsonObject, refuse: (faults: string) => Error) => unknown;
}

export interface RecordFound<Value> {
  readonly value: Value;
  /** The object's revision, or 0 if there is none. */
  readonly revision: number;
}

/**
 * One kind of JSON record in the cluster's objects, which any box may change by compare-and-swap.
 *
 * A site upgrades box by box, so two builds change the same record. A record is therefore checked, but never rebuilt from its schema: it
 * keeps the fields that this build does not know, and their order. For the same reason, a schema should check types and not limits.
 */
export class JsonRecord<Value extends object | null> {
  readonly #options: JsonRecordOptions<Value>;

  constructor(options: JsonRecordOptions<Value>) {
    this.#options = options;
  }

  /** Throws if the body has another shape. Clients cannot write these objects, so that is a bug, and the error has no code. */
  parse(body: Uint8Array): NonNullable<Value> {
    const { kind, defaults, check } = this.#options;
    const found = { ...defaults, ...parseJsonObject(body) };
    check(found, (faults) => new Error(`A record of the kind "${kind}" is malformed: ${faults}.`));
    return found as NonNullable<Value>;
  }

  /** The read is linearizable, because `change` may conclude from it that there is nothing to write. Rejects like `get` and `parse`. */
  async read(objects: RecordStore, name: string): Promise<RecordFound<Value>> {
    const { kind, absent, timeoutMs } = this.#options;
    const { object } = await objects.get({ kind, namespace: "", name }, { level: "linearizable", timeoutMs });
    if (object === null) return { value: absent, revision: 0 };
    return { value: this.parse(object.body), revision: object.revision };
  }

  /**
   * Replaces the record if it is still at `revision`, or deletes it if `value` is null. Resolves with what a read would now find, and the
   * revision of the write. Rejects like `ObjectsService.write` and `parse`.
   */
  async write(
    objects: RecordStore,
    name: string,
    { value, revision }: RecordFound<Value>,
  ): Promise<RecordFound<Value>> {
    const { kind, absent, timeoutMs } = this.#options;
    const key = { kind, namespace: "", name };
    if (value === null) {
      const deleted = await objects.write([{ kind: "delete", key, revision }], { timeoutMs });
      return { value: absent, revision: deleted.revision };
    }
    const body = Buffer.from(JSON.stringify(value));
    // No box could change a malformed record again, so it must not be stored.
    const checked = this.parse(body);
    const written = await objects.write([{ kind: "put", key, revision, body }], { timeoutMs });
    return { value: checked, revision: written.revision };
  }

  /**
   * Applies `change` to the current record, writes the result if its JSON differs, and resolves with it. After a conflict, `change` is
   * called again. Rejects like `read` and `write`.
   */
  change(objects: RecordStore, name: string, change: (value: Value) => Value): Promise<Value> {
    return retryConflict(async () => {
      const { value: before, revision } = await this.read(objects, name);
      const after = change(before);
      if (JSON.stringify(after) === JSON.stringify(before)) return before;
      const written = await this.write(objects, name, { value: after, revision });
      return written.value;
    });
  }
}
