import { KvError } from "./kv-error.ts";
import {
  COMPACTION_REQUEST,
  DELETE_RANGE_REQUEST,
  type KeyRange,
  type KeyValue,
  KV_EVENT,
  LEASE_GRANT_REQUEST,
  LEASE_REQUEST,
  PUT_REQUEST,
  type PutRequest,
  type RequestOp,
  TXN_REQUEST,
  type TxnRequest,
} from "./kv-messages.ts";
import { EVENT_BYTES } from "./limits.ts";

/** The key space of etcd's clients: plain data, and what may become part of the log. */

/**
 * What changes it, with the protobuf request that it has in etcd. `lease-expire` is the cluster's own, and asks for nothing: the leases whose
 * time has come are ended. So is `raise-revision`: see `recoverCluster`. Their places in this list are in the log, so they stay.
 */
export const KV_METHODS = [
  "put",
  "delete-range",
  "txn",
  "compact",
  "lease-grant",
  "lease-revoke",
  "lease-keep-alive",
  "lease-expire",
  "raise-revision",
] as const;
export type KvMethod = (typeof KV_METHODS)[number];

/** The two MVCC stores: Trivet's own objects, and the key space of etcd's clients. */
export const SPACES = ["objects", "kv"] as const;
export type Space = (typeof SPACES)[number];

export const ALL_KEYS: KeyRange = { key: new Uint8Array(1), rangeEnd: new Uint8Array(1) };

/** How far a space is, as of the last entry that was applied. */
export interface SpaceView {
  readonly revision: number;
  /** States and changes before this revision are gone. */
  readonly compactedRevision: number;
}

/** What some entries have changed, in log order. */
export type Changes = Readonly<Record<Space, readonly KvChange[]>>;
export const NO_CHANGES: Changes = { objects: [], kv: [] };

export interface KvView extends SpaceView {
  /** The room that the key space takes, with its history. 0 if it was never written to. It may differ a little from node to node. */
  readonly bytes: number;
  /** The size of `state.db`, with its free pages. */
  readonly fileBytes: number;
  /** Compacted changes still take room. Each request frees some of it. */
  readonly hasGarbage: boolean;
  /** When the next lease ends, by the time of the log; null if there is none. */
  readonly leaseEndMs: number | null;
}

/** A change of one key, as a watch tells of it. */
export interface KvChange {
  /** Those of one request share it; each request that changes something has the next one. */
  readonly revision: number;
  readonly key: Uint8Array;
  /** A `KV_EVENT`, always with what was there before. */
  readonly event: Uint8Array;
}

/** `kv` is null for a deletion, `prevKv` for a new key. The change shares no memory with its arguments. */
export function changeOf(
  revision: number,
  key: Uint8Array,
  kv: KeyValue | null,
  prevKv: KeyValue | null,
): KvChange {
  const after = kv ?? {
    key,
    modRevision: revision,
    createRevision: 0,
    version: 0,
    lease: 0,
    value: NO_BYTES,
  };
  const event = KV_EVENT.encode({ type: kv === null ? 1 : 0, kv: after, prevKv });
  return { revision, key: new Uint8Array(key), event };
}

const NO_BYTES = new Uint8Array(0);

/** About what a change takes in memory. */
export function changeBytes({ event }: KvChange): number {
  return event.byteLength + EVENT_BYTES;
}

/** A page of changes ends with the revision in which it reaches one of these. */
export interface PageLimits {
  readonly limit: number;
  /** By `changeBytes`. */
  readonly bytesMax: number;
}

/** Gathers changes in their order, and never cuts a revision. */
export class ChangePage {
  readonly changes: KvChange[] = [];
  /** The last revision in the page, once a later change was refused. */
  cutAfter: number | null = null;
  readonly #limits: PageLimits;
  #bytes = 0;

  constructor(limits: PageLimits) {
    this.#limits = limits;
  }

  /** False if the page is full. */
  add(change: KvChange): boolean {
    const last = this.changes.at(-1)?.revision ?? change.revision;
    const isFull = this.changes.length >= this.#limits.limit || this.#bytes >= this.#limits.bytesMax;
    if (isFull && last !== change.revision) {
      this.cutAfter = last;
      return false;
    }
    this.changes.push(change);
    this.#bytes += changeBytes(change);
    return true;
  }
}

export interface KvPage {
  /** Oldest first. Those of one revision stay together. */
  readonly changes: readonly KvChange[];
  /** Everything up to it is seen with them. */
  readonly revision: number;
  /** What was before it is gone. */
  readonly compactedRevision: number;
}

/** Asks for a `KvPage` of the changes from `revision` on, that one included. */
export interface HistoryQuestion {
  readonly kind: "history";
  readonly space: Space;
  readonly range: KeyRange;
  readonly revision: number;
  readonly limits: PageLimits;
}

/** What can be asked of the key space, and changes nothing. */
export type KvQuestion =
  /** `request` is a `RANGE_REQUEST`. If it neither sorts nor filters, it ends with `more` once its keys and values reach `pageBytes`. */
  | { readonly kind: "kv-range"; readonly request: Uint8Array; readonly pageBytes?: number | undefined }
  /** Adds one page of the keys at revision `at` to a CRC-32, from key `from` on. */
  | { readonly kind: "kv-hash"; readonly at: number; readonly from: Uint8Array; readonly hash: number }
  /** `id` 0: of all leases, without their keys. */
  | { readonly kind: "kv-leases"; readonly id: number | bigint };

export interface KvLease {
  readonly id: number | bigint;
  /** As it was granted, seconds. */
  readonly ttl: number;
  /** By the time of the log, milliseconds since 1970. */
  readonly expiresMs: number;
  /** It was kept alive at least once. */
  readonly isKept?: boolean;
  readonly keys: readonly Uint8Array[];
}

/** Its `kind` is that of the question. `revision`: the present one of the key space. */
export type KvAnswer =
  | { readonly kind: "kv-range"; readonly revision: number; readonly answer: Uint8Array }
  /** `next`: the first key of the next page; null after the last one. */
  | (SpaceView & { readonly kind: "kv-hash"; readonly hash: number; readonly next: Uint8Array | null })
  | { readonly kind: "kv-leases"; readonly revision: number; readonly leases: readonly KvLease[] };

/** As many as etcd takes by default. */
const OPERATIONS_MAX = 128;
const REQUEST_BYTES_MAX = 1.5 * 1024 * 1024;
/** Enough for a transaction with all its operations. 1.5 MiB of empty fields would block the main thread for seconds. */
export const REQUEST_FIELDS_MAX = 4_096;
const TTL_S_MAX = 9_000_000_000;

/** Throws a `KvError`, or `malformed-protobuf`, for what may not become part of the log. */
export function checkKvRequest(method: KvMethod, request: Uint8Array): void {
  if (request.byteLength > REQUEST_BYTES_MAX) throw new KvError("kv-too-large");
  switch (method) {
    case "put":
      checkPut(PUT_REQUEST.decode(request, REQUEST_FIELDS_MAX));
      break;
    case "delete-range":
      requireKey(DELETE_RANGE_REQUEST.decode(request, REQUEST_FIELDS_MAX).key);
      break;
    case "txn":
      checkTxn(TXN_REQUEST.decode(request, REQUEST_FIELDS_MAX));
      break;
    case "compact":
      COMPACTION_REQUEST.decode(request, REQUEST_FIELDS_MAX);
      break;
    case "lease-grant":
      if (LEASE_GRANT_REQUEST.decode(request, REQUEST_FIELDS_MAX).ttl > TTL_S_MAX)
        throw new KvError("kv-lease-ttl-too-large");
      break;
    case "lease-revoke":
    case "lease-keep-alive":
      LEASE_REQUEST.decode(request, REQUEST_FIELDS_MAX);
      break;
    case "lease-expire":
    case "raise-revision":
      break;
  }
}

function requireKey(key: Uint8Array): void {
  if (key.byteLength === 0) throw new KvError("kv-no-key");
}

function checkPut({ key, value, lease, ignoreValue, ignoreLease }: PutRequest): void {
  requireKey(key);
  if (ignoreValue && value.byteLength > 0) throw new KvError("kv-value-given");
  if (ignoreLease && lease !== 0) throw new KvError("kv-lease-given");
}

/** What a part of a transaction writes: no key twice, since nobody could say which write was the last. */
interface Written {
  readonly puts: Set<string>;
  readonly deletes: KeyRange[];
}

function checkTxn({ compare, success, failure }: TxnRequest): Written {
  if (Math.max(compare.length, success.length, failure.length) > OPERATIONS_MAX)
    throw new KvError("kv-too-many-operations");
  for (const { key } of compare) requireKey(key);
  const branches = [success, failure].map(writtenBy);
  return {
    puts: new Set(branches.flatMap(({ puts }) => [...puts])),
    deletes: branches.flatMap(({ deletes }) => deletes),
  };
}

function writtenBy(operations: readonly RequestOp[]): Written {
  const all: Written = { puts: new Set(), deletes: [] };
  for (const { range, put, deleteRange, txn } of operations) {
    if (range !== null) requireKey(range.key);
    if (put !== null) {
      checkPut(put);
      add(all, { puts: new Set([textOf(put.key)]), deletes: [] });
    } else if (deleteRange !== null) {
      requireKey(deleteRange.key);
      add(all, { puts: new Set(), deletes: [deleteRange] });
    } else if (txn !== null) add(all, checkTxn(txn));
  }
  return all;
}

function add(all: Written, more: Written): void {
  const isDeleted = (key: string, { deletes }: Written): boolean => {
    if (deletes.length === 0) return false;
    const bytes = Buffer.from(key, "latin1");
    return deletes.some((range) => isWithin(bytes, range));
  };
  for (const key of more.puts)
    if (all.puts.has(key) || isDeleted(key, all)) throw new KvError("kv-duplicate-key");
  for (const key of all.puts) if (isDeleted(key, more)) throw new KvError("kv-duplicate-key");
  for (const key of more.puts) all.puts.add(key);
  all.deletes.push(...more.deletes);
}

/** Each byte is a character: keys are no text. */
export function textOf(key: Uint8Array): string {
  return Buffer.from(key.buffer, key.byteOffset, key.byteLength).toString("latin1");
}

export function isWithin(key: Uint8Array, { key: first, rangeEnd }: KeyRange): boolean {
  if (rangeEnd.byteLength === 0) return Buffer.compare(key, first) === 0;
  return Buffer.compare(key, first) >= 0 && (isOpen(rangeEnd) || Buffer.compare(key, rangeEnd) < 0);
}

/** A single 0 at the end of a range: it has none. */
export function isOpen(rangeEnd: Uint8Array): boolean {
  return rangeEnd.byteLength === 1 && rangeEnd[0] === 0;
}
