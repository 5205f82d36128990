import { invariant } from "../../platform/invariant.ts";
import { ALL_KEYS, changeOf, type KvChange } from "./kv.ts";
import { type KeyRange, type KeyValue, KV_EVENT } from "./kv-messages.ts";
import type { ObjectEvent, ObjectKey, StoredObject } from "./objects.ts";

/**
 * Maps objects to the keys and values of an MVCC store. The key is the kind, namespace and name, separated by NUL because a name may
 * contain a slash and NUL sorts first. The value is the uid followed by the body.
 */

/** The length of a UUID in text form. */
export const UID_BYTES = 36;

export function encodeObjectKey({ kind, namespace, name }: ObjectKey): Uint8Array {
  return Buffer.from(`${kind}\0${namespace}\0${name}`);
}

export function encodeObjectValue(uid: string, body: Uint8Array): Uint8Array {
  return Buffer.concat([Buffer.from(uid), body]);
}

export function decodeObject({ key, value, modRevision, createRevision }: KeyValue): StoredObject {
  const [kind = "", namespace = "", name = ""] = Buffer.from(key).toString().split("\0");
  const uid = Buffer.from(value.subarray(0, UID_BYTES)).toString();
  const [revision, createdRevision] = [Number(modRevision), Number(createRevision)];
  return { kind, namespace, name, uid, revision, createdRevision, body: value.subarray(UID_BYTES) };
}

/** Returns the smallest key range that contains all matching objects. */
export function rangeOfObjects({ kind, namespace, name }: Partial<ObjectKey>): KeyRange {
  if (kind === undefined) return ALL_KEYS;
  if (namespace !== undefined && name !== undefined)
    return { key: encodeObjectKey({ kind, namespace, name }), rangeEnd: new Uint8Array(0) };
  const prefix = namespace === undefined ? kind : `${kind}\0${namespace}`;
  return { key: Buffer.from(`${prefix}\0`), rangeEnd: Buffer.from(`${prefix}\x01`) };
}

export function decodeObjectEvent({ revision, event }: KvChange): ObjectEvent {
  const { type, kv, prevKv } = KV_EVENT.decode(event);
  const stored = type === 0 ? kv : prevKv;
  invariant(stored !== null, "a change has its key");
  const object = decodeObject(stored);
  if (type === 0) return { revision, type: "put", object };
  const { body: _, ...head } = object;
  return { revision, type: "delete", object: { ...head, revision } };
}

export function encodeObjectEvent({ revision, type, object }: ObjectEvent): KvChange {
  const key = encodeObjectKey(object);
  const value = encodeObjectValue(object.uid, type === "put" ? object.body : new Uint8Array(0));
  const kv = {
    key,
    value,
    modRevision: revision,
    createRevision: object.createdRevision,
    version: 1,
    lease: 0,
  };
  return type === "put" ? changeOf(revision, key, kv, null) : changeOf(revision, key, null, kv);
}
