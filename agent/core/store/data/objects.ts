import { invariant } from "../../../platform/invariant.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { ALL_KEYS, type KvChange } from "./kv.ts";
import { type KeyRange, type KeyValue, KV_EVENT } from "./kv-messages.ts";
import {
  OBJECT_BODY_BYTES_MAX,
  OBJECT_NAME_BYTES_MAX,
  OBJECT_WRITES_MAX,
  REQUEST_BYTES_MAX,
} from "./limits.ts";

/** Identifies a cluster object, which is a small named body with a revision. */
export interface ObjectKey {
  readonly kind: string;
  /** May be empty. */
  readonly namespace: string;
  readonly name: string;
}

/**
 * A condition on the state before the command. A positive number is the revision that the object must have. 0 requires that the object does
 * not exist, "any" requires that it does, and null sets no condition.
 */
export type ObjectPrecondition = number | "any" | null;

/** One change to the objects. In a `put` or a `delete`, `revision` is the precondition. */
export type ObjectWrite =
  | {
      readonly kind: "put";
      readonly key: ObjectKey;
      readonly body: Uint8Array;
      readonly revision: ObjectPrecondition;
    }
  | { readonly kind: "delete"; readonly key: ObjectKey; readonly revision: ObjectPrecondition }
  /** Checks the precondition and writes nothing. */
  | {
      readonly kind: "require";
      readonly key: ObjectKey;
      readonly revision: Exclude<ObjectPrecondition, null>;
    }
  /** Drops the history up to and including `revision`. The objects are not affected. */
  | { readonly kind: "compact"; readonly revision: number };

/** An object without its body, which may be large. */
export interface ObjectHead extends ObjectKey {
  /** Never reused. An object that is deleted and recreated gets a new uid. */
  readonly uid: string;
  /** The log index of the object's last change. */
  readonly revision: number;
  /** The log index at which the object was created. */
  readonly createdRevision: number;
}

export interface StoredObject extends ObjectHead {
  readonly body: Uint8Array;
}

/**
 * `revision` is the log index of the change, so all events of one command share it. A deleted `object` has the revision of its deletion.
 * A delete event omits the body to stay small: one short command can delete many large objects.
 */
export type ObjectEvent =
  | { readonly revision: number; readonly type: "put"; readonly object: StoredObject }
  | { readonly revision: number; readonly type: "delete"; readonly object: ObjectHead };

export interface ObjectList {
  /** The list reflects exactly the entries up to this log index. */
  readonly revision: number;
  /** Sorted by namespace and then by name, in UTF-8 byte order. */
  readonly objects: readonly StoredObject[];
  /** False if more objects may follow. */
  readonly isComplete: boolean;
}

export type ObjectReadRequest =
  | { readonly kind: "get-object"; readonly key: ObjectKey }
  | { readonly kind: "list-objects"; readonly range: ObjectRange; readonly limit: number };

/** Selects the objects of one kind, optionally only in one namespace and only after a given key. */
export interface ObjectRange {
  readonly kind: string;
  readonly namespace: string | null;
  readonly after: { readonly namespace: string; readonly name: string } | null;
}

export type ObjectReadResponse =
  | { readonly kind: "get-object"; readonly revision: number; readonly object: StoredObject | null }
  | (ObjectList & { readonly kind: "list-objects" });

/**
 * Throws `too-large` or `invalid-object` if the writes are over a limit or invalid. The check runs before a command is proposed. It never
 * runs when the command is applied, because any committed command that can be decoded must produce a result.
 */
export function checkObjectWrites(writes: readonly ObjectWrite[]): void {
  if (writes.length > OBJECT_WRITES_MAX) {
    throw new TrivetError(
      "too-large",
      `The request has ${writes.length} writes, which exceeds the limit of ${OBJECT_WRITES_MAX}. Split it into several requests.`,
    );
  }
  const written = new Set<string>();
  let bytes = 0;
  for (const write of writes) {
    if (write.kind === "compact") continue;
    checkKey(write.key);
    const body = write.kind === "put" ? write.body.byteLength : 0;
    if (body > OBJECT_BODY_BYTES_MAX) {
      throw new TrivetError(
        "too-large",
        `The body of object ${formatKey(write.key)} is ${body} bytes, which exceeds the limit of ${OBJECT_BODY_BYTES_MAX} bytes. Split the object.`,
      );
    }
    bytes += body;
    if (write.kind === "require") continue;
    const name = formatKey(write.key);
    if (written.has(name))
      throw new TrivetError(
        "invalid-object",
        `Object ${name} is written twice in one request. Only one write is allowed.`,
      );
    written.add(name);
  }
  if (bytes <= REQUEST_BYTES_MAX) return;
  throw new TrivetError(
    "too-large",
    `The object bodies total ${bytes} bytes, which exceeds the limit of ${REQUEST_BYTES_MAX} bytes. Send several requests.`,
  );
}

function checkKey(key: ObjectKey): void {
  const parts = [key.kind, key.namespace, key.name];
  if (parts.some((part) => Buffer.byteLength(part) > OBJECT_NAME_BYTES_MAX || part.includes("\0"))) {
    throw new TrivetError(
      "invalid-object",
      `An object's kind, namespace and name must each be at most ${OBJECT_NAME_BYTES_MAX} bytes and contain no NUL character.`,
    );
  }
  if (key.kind === "" || key.name === "")
    throw new TrivetError("invalid-object", "An object's kind and name must not be empty.");
}

/** Uses JSON so that different keys always give different strings. */
function formatKey({ kind, namespace, name }: ObjectKey): string {
  return JSON.stringify([kind, namespace, name]);
}

/** The length of a UUID in text form. */
export const UID_BYTES = 36;

/**
 * Objects are stored as keys and values in an MVCC store. The key is the kind, namespace and name, separated by NUL. A slash would not do,
 * because a name may contain one. NUL also sorts first. The value is the uid followed by the body.
 */
export function encodeObjectKey({ kind, namespace, name }: ObjectKey): Uint8Array {
  return Buffer.from(`${kind}\0${namespace}\0${name}`);
}

export function decodeObject({ key, value, modRevision, createRevision }: KeyValue): StoredObject {
  const [kind = "", namespace = "", name = ""] = Buffer.from(key).toString().split("\0");
  const uid = Buffer.from(value.subarray(0, UID_BYTES)).toString();
  const revision = Number(modRevision);
  const createdRevision = Number(createRevision);
  return { kind, namespace, name, uid, revision, createdRevision, body: value.subarray(UID_BYTES) };
}

/** Returns the smallest key range that contains all matching objects. */
export function objectKeyRange({ kind, namespace, name }: Partial<ObjectKey>): KeyRange {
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
