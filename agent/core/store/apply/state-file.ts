import { FIRST_FORMAT, FORMAT } from "../../../platform/encoding/format.ts";
import { invariant } from "../../../platform/invariant.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { DatabaseLoader, LOAD_SCHEMA } from "../backup/database-loader.ts";
import type { KvView, SpaceView } from "../data/kv.ts";
import type { ObjectKey } from "../data/objects.ts";
import type { StreamReadRequest } from "../data/stream.ts";
import {
  type BatchCommand,
  type EntryOutcome,
  type KvWrite,
  type LoadCommand,
  type LogPosition,
  NO_OUTCOME,
  type ObjectsCommand,
  type StateRequest,
  type StateResponse,
  type StoredConfiguration,
} from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { KeySpace, KV_SCHEMA } from "../keyvalue/key-space.ts";
import { OBJECT_SCHEMA, ObjectTable } from "../keyvalue/object-table.ts";
import { ReplicatedDatabase, SESSION_SCHEMA } from "./replicated-database.ts";

export const STATE_SCHEMA = [...SESSION_SCHEMA, ...OBJECT_SCHEMA, ...KV_SCHEMA, ...LOAD_SCHEMA] as const;

const TERMS_MAX = 256;

/** `state.db`, which holds the cluster's objects and their history, etcd's key space, and the membership. */
export class StateFile extends ReplicatedDatabase {
  readonly #objects: ObjectTable;
  readonly #kv: KeySpace;
  protected readonly loader: DatabaseLoader;
  #format: number;
  #configuration: StoredConfiguration | null;
  #terms: readonly LogPosition[];

  /** `loadPath` is the temporary file in which a restored key space is assembled. `onReplacing` is called just before it is installed. */
  constructor(file: DatabaseFile, loadPath: string, onReplacing: () => void) {
    super(file);
    this.#format = Number(file.readMeta("format") ?? FIRST_FORMAT);
    if (this.#format > FORMAT)
      throw new TrivetError(
        "release-too-old",
        "This data needs a newer release of Trivet. Reinstall the newer release.",
      );
    this.#objects = new ObjectTable(file);
    const bytes = file.readMeta("configuration");
    const terms = file.readMeta("terms");
    invariant(bytes === null || bytes instanceof Uint8Array, "a configuration is bytes");
    this.#configuration = bytes && { index: Number(file.readMeta("configuration_index")), bytes };
    this.#terms = typeof terms === "string" ? JSON.parse(terms) : [];
    this.#kv = new KeySpace(file);
    this.loader = new DatabaseLoader(file, loadPath, (source, { timeMs, keptKeys = [] }) => {
      onReplacing();
      return this.#kv.restore(source, timeMs, keptKeys);
    });
  }

  /** Returns null if there is no such object. */
  revisionOf(key: ObjectKey): number | null {
    return this.#objects.get(key)?.revision ?? null;
  }

  /** The cluster's format number. See `FORMAT`. */
  get format(): number {
    return this.#format;
  }

  upgrade(index: number, format: number): void {
    if (this.has(index) || format <= this.#format) return;
    this.file.begin();
    this.file.writeMeta("format", format);
    this.#format = format;
  }

  /** Returns the revisions of the object store. `applied` is the last entry applied to both databases. `state.db` may be ahead of it. */
  objectsAt(applied: number): SpaceView {
    const revision = Math.max(applied, this.file.committed.index);
    return { revision, compactedRevision: this.#objects.store.compactedRevision };
  }

  get kv(): KvView {
    const { view } = this.#kv;
    // An interrupted restore leaves its chunks in this file for a while. They must not count against the key space's quota.
    return { ...view, bytes: Math.max(0, view.bytes - this.loader.waitingBytes) };
  }

  /** The first log position of each recent term. See `Store.terms`. */
  get terms(): readonly LogPosition[] {
    return this.#terms;
  }

  beginTerm({ index, term }: LogPosition): void {
    if (this.has(index)) return;
    this.#terms = [...this.#terms, { index, term }].slice(-TERMS_MAX);
    this.file.begin();
    this.file.writeMeta("terms", JSON.stringify(this.#terms));
  }

  /** The cluster's membership. Every change creates a new object, so callers can compare by identity. */
  get configuration(): StoredConfiguration | null {
    return this.#configuration;
  }

  /** Stores the membership. The store does not interpret it, but adds it to the digest that nodes compare. */
  saveConfiguration(index: number, bytes: Uint8Array): void {
    if (this.has(index)) return;
    this.file.begin();
    this.file.writeMeta("configuration", bytes);
    this.file.writeMeta("configuration_index", index);
    this.file.addToDigest(index, "configuration", bytes);
    // Copy the bytes, because they are a view into the message that delivered them.
    this.#configuration = { index, bytes: Uint8Array.prototype.slice.call(bytes) };
  }

  write(index: number, command: ObjectsCommand): EntryOutcome {
    return this.execute(index, command, () => {
      const { result, changes } = this.#objects.write(command, index);
      return { results: [result], changes: { objects: changes, kv: [] } };
    });
  }

  writeKv(index: number, batch: BatchCommand<KvWrite>): EntryOutcome {
    return this.executeBatch(index, batch, ({ method, request }) => {
      const { result, changes, readBytes } = this.#kv.write(method, request, batch.timeMs);
      return { results: [result], changes: { objects: [], kv: changes }, readBytes };
    });
  }

  /** Applies the `state.db` part of a restore. It does not depend on `app.db`, which may be at another log position after a crash. */
  load(index: number, command: LoadCommand): EntryOutcome {
    const { keysChunk: chunk } = command;
    if (chunk === undefined) return NO_OUTCOME;
    return this.execute(index, command, () => ({
      results: [this.loader.run({ ...command, chunk }, index)],
    }));
  }

  override moveSessions(ms: number): void {
    super.moveSessions(ms);
    this.#kv.leases.move(ms);
  }

  /** Serves a read from `state.db`. `applied` is the index of the last entry applied to both databases. May throw a `KvError`. */
  read(request: Exclude<StateRequest, StreamReadRequest>, applied: number): StateResponse {
    const { revision } = this.objectsAt(applied);
    switch (request.kind) {
      case "get-object":
        return { kind: request.kind, revision, object: this.#objects.get(request.key) };
      case "list-objects":
        return { kind: request.kind, revision, ...this.#objects.list(request.range, request.limit) };
      case "history": {
        const { kind, space, range, revision: from, limits } = request;
        if (space === "kv") return { kind, ...this.#kv.store.history(range, from, limits) };
        return { kind, ...this.#objects.history(range, from, limits, revision) };
      }
      default:
        return this.#kv.read(request);
    }
  }
}
