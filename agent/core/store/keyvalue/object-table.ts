import { hash } from "node:crypto";
import type { KvPage, PageLimits } from "../data/kv.ts";
import type { KeyRange, KeyValue } from "../data/kv-messages.ts";
import {
  HISTORY_BYTES_MAX,
  HISTORY_EVENTS_MAX,
  OBJECTS_READ_BYTES_MAX,
  OBJECTS_READ_MAX,
} from "../data/limits.ts";
import {
  decodeObject,
  encodeObjectKey,
  type ObjectKey,
  type ObjectPrecondition,
  type ObjectRange,
  type ObjectWrite,
  objectKeyRange,
  type StoredObject,
  UID_BYTES,
} from "../data/objects.ts";
import { errorResult } from "../data/statement-error.ts";
import type { ObjectsCommand } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import type { KvOutcome } from "./key-space.ts";
import { MvccStore, mvccSchema, whereIn } from "./mvcc-store.ts";

export const OBJECT_SCHEMA = mvccSchema("object");

/**
 * Stores the cluster's objects in an MVCC store (see `encodeObjectKey`). Revisions are log indexes. The history is compacted when it grows
 * too large. A change records only the uid of the previous value, because a small delete could otherwise produce a huge event.
 */
export class ObjectTable {
  readonly store: MvccStore;
  /** The number of changes in the history. */
  #changes = 0;
  #bytes = 0;

  constructor(file: DatabaseFile) {
    this.store = new MvccStore(file, "object");
    this.#count(this.store.compactedRevision, this.store.revision, 1);
  }

  /** Applies all writes in the file's open transaction, or none if a precondition fails. */
  write({ writes, timeMs }: ObjectsCommand, index: number): KvOutcome {
    for (const write of writes) {
      const conflict = this.#findConflict(write);
      if (conflict !== null) return { result: errorResult("conflict", conflict), changes: [] };
    }
    const [uids, changes] = this.store.write(index, () =>
      writes.flatMap(
        (write, nth) => this.#writeOne(write, index, () => createObjectUid(index, nth, timeMs)) ?? [],
      ),
    );
    this.#changes += changes.length;
    for (const write of writes) if (write.kind === "put") this.#bytes += UID_BYTES + write.body.byteLength;
    this.#trimHistory(index);
    this.store.sweep();
    return { result: { kind: "objects", revision: index, uids }, changes };
  }

  get(key: ObjectKey): StoredObject | null {
    const found = this.store.find(encodeObjectKey(key));
    return found && decodeObject(found);
  }

  /** Lists objects in key order. `isComplete` is false if more follow. */
  list(
    { kind, namespace, after }: ObjectRange,
    limit: number,
  ): { readonly objects: readonly StoredObject[]; readonly isComplete: boolean } {
    const objects: StoredObject[] = [];
    let bytes = 0;
    let isComplete = true;
    const all = objectKeyRange(namespace === null ? { kind } : { kind, namespace });
    const next =
      after && encodeObjectKey({ kind, namespace: namespace ?? after.namespace, name: `${after.name}\0` });
    this.store.scan(whereIn({ ...all, key: next ?? all.key }), {}, (kv) => {
      const object = decodeObject(kv);
      // If the requested kind contains NUL, the range could include objects of another kind, which the reader might not be allowed to see.
      if (object.kind !== kind) return false;
      isComplete = objects.length < Math.min(limit, OBJECTS_READ_MAX) && bytes < OBJECTS_READ_BYTES_MAX;
      if (isComplete) objects.push(object);
      bytes += object.body.byteLength;
      return isComplete;
    });
    return { objects, isComplete };
  }

  /** Like `MvccStore.history`, but the last page reports `index` as its revision. `index` must be the index of the last applied entry. */
  history(range: KeyRange, from: number, limits: PageLimits, index: number): KvPage {
    const page = this.store.history(range, from, limits);
    return page.revision < this.store.revision ? page : { ...page, revision: index };
  }

  #head(key: ObjectKey): KeyValue | null {
    return this.store.find(encodeObjectKey(key), UID_BYTES);
  }

  /** Returns an error message if the precondition of `write` fails, and null otherwise. */
  #findConflict(write: ObjectWrite): string | null {
    if (write.kind === "compact" || write.revision === null) return null;
    const found = Number(this.#head(write.key)?.modRevision ?? 0);
    if (write.revision === "any" ? found > 0 : found === write.revision) return null;
    // mark: store: a precondition of an object did not hold
    const { kind, namespace, name } = write.key;
    const wanted = describeExpected(write.revision);
    const state = found === 0 ? "does not exist" : `has revision ${found}`;
    return `Conflict: object ${JSON.stringify([kind, namespace, name])} ${state}, but ${wanted}. Nothing was written. Read the object again before you retry.`;
  }

  /** Returns the object's uid for a put, and null otherwise. */
  #writeOne(write: ObjectWrite, index: number, createUid: () => string): string | null {
    switch (write.kind) {
      case "put": {
        const before = this.#head(write.key);
        const uid = before === null ? createUid() : decodeObject(before).uid;
        this.store.put(encodeObjectKey(write.key), Buffer.concat([Buffer.from(uid), write.body]), 0, before);
        return uid;
      }
      case "delete": {
        const before = this.#head(write.key);
        if (before !== null) this.store.delete(before);
        return null;
      }
      case "require":
        return null;
      case "compact":
        // Never compact this command's own changes, because no watcher has seen them yet.
        // mark: store: history compacted by a command
        this.#forget(Math.min(write.revision, index - 1));
        return null;
    }
  }

  /** Drops old history to stay within the limits. Always keeps the `newest` revision, however large, because no watcher has seen it yet. */
  #trimHistory(newest: number): void {
    while (this.#changes > HISTORY_EVENTS_MAX || this.#bytes > HISTORY_BYTES_MAX) {
      const oldest = this.store.nextRevision(this.store.compactedRevision) ?? newest;
      if (oldest === newest) return;
      // mark: store: history dropped at its bound
      this.#forget(oldest);
    }
  }

  /** Discards the history up to and including `revision`. */
  #forget(revision: number): void {
    if (revision < this.store.compactedRevision) return;
    this.#count(this.store.compactedRevision, revision, -1);
    this.store.compact(revision + 1);
  }

  #count(from: number, to: number, sign: 1 | -1): void {
    const [changes, bytes] = this.store.measure(from, to);
    this.#changes += sign * changes;
    this.#bytes += sign * bytes;
  }
}

function describeExpected(revision: Exclude<ObjectPrecondition, null>): string {
  if (revision === "any") return "the request expected it to exist";
  return revision === 0
    ? "the request expected it not to exist"
    : `the request expected revision ${revision}`;
}

/**
 * Returns the uid for an object created by write `nth` of the entry at `index`: a version 8 UUID (RFC 9562 5.8) based on SHA-256.
 * The uid is deterministic and unique within this log. The timestamp makes a collision with another log unlikely.
 */
function createObjectUid(index: number, nth: number, timeMs: number): string {
  const bytes = Buffer.from(hash("sha256", `object ${index} ${nth} ${timeMs}`).slice(0, 32), "hex");
  bytes[6] = ((bytes[6] ?? 0) & 0x0f) | 0x80;
  bytes[8] = ((bytes[8] ?? 0) & 0x3f) | 0x80;
  return bytes.toString("hex").replace(/(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
}
