import {
  COMPACTION_REQUEST,
  type Compare,
  DELETE_RANGE_REQUEST,
  type DeleteRangeRequest,
  type KeyRange,
  LEASE_GRANT_REQUEST,
  LEASE_GRANT_RESPONSE,
  LEASE_REQUEST,
  PUT_REQUEST,
  type PutRequest,
  RANGE_REQUEST,
  type RangeRequest,
  type RequestOp,
  TXN_REQUEST,
  type TxnRequest,
} from "../../../agent/core/store/data/kv-messages.ts";
import type { SimRandom } from "../../sim/model/sim-random.ts";
import { bytesOf, type KvInput, type KvOutput } from "./kv-model.ts";

/** The keys are sorted. One is a prefix of another, and one is not valid UTF-8. */
const KEYS = ["a", "a/1", "b", "c", "\xff"];
const NO_BYTES = new Uint8Array(0);
export const NO_OPERATION: RequestOp = { range: null, put: null, deleteRange: null, txn: null };
/** Older leases are left to expire. */
const LEASES_IN_USE = 3;

export function drawKeyRange(random: SimRandom): KeyRange {
  const key = random.pick(KEYS);
  const ends = ["", "", "\0", ...KEYS.filter((end) => end > key)];
  return { key: bytesOf(key), rangeEnd: bytesOf(random.pick(ends)) };
}

/** Generates random valid requests of all kinds on a few keys. A test's clients share one instance, so values and lease IDs are unique. */
export class KvRequests {
  readonly #random: SimRandom;
  readonly #ttlMax: number;
  /** The newest revision in any response. */
  #revision = 1;
  /** The leases that were granted. They may have ended since. */
  #leases: readonly number[] = [];
  #serial = 0;

  /** `ttlMax` is in seconds. */
  constructor(random: SimRandom, ttlMax: number) {
    this.#random = random;
    this.#ttlMax = ttlMax;
  }

  draw(): KvInput {
    const random = this.#random;
    const percent = random.below(100);
    if (percent < 25)
      return { method: "range", request: RANGE_REQUEST.encode(this.#range(this.#rareRevision(0.4))) };
    if (percent < 45) return { method: "put", request: PUT_REQUEST.encode(this.#put(random.pick(KEYS))) };
    if (percent < 75) return { method: "txn", request: TXN_REQUEST.encode(this.#txn(KEYS)) };
    if (percent < 80)
      return {
        method: "delete-range",
        request: DELETE_RANGE_REQUEST.encode(this.#delete(drawKeyRange(random))),
      };
    if (percent < 83)
      return { method: "compact", request: COMPACTION_REQUEST.encode({ revision: this.#recentRevision() }) };
    if (percent < 89 || this.#leases.length === 0) {
      const lease = { id: ++this.#serial, ttl: 1 + random.below(this.#ttlMax) };
      return { method: "lease-grant", request: LEASE_GRANT_REQUEST.encode(lease) };
    }
    const request = LEASE_REQUEST.encode({ id: random.pick(this.#leases) });
    return { method: percent < 98 ? "lease-keep-alive" : "lease-revoke", request };
  }

  answered({ method }: KvInput, output: KvOutput): void {
    if (typeof output === "string") return;
    this.#revision = Math.max(this.#revision, output.revision);
    if (method !== "lease-grant") return;
    const { id } = LEASE_GRANT_RESPONSE.decode(output.response);
    this.#leases = [...this.#leases, Number(id)].slice(-LEASES_IN_USE);
  }

  #range(revision: number): RangeRequest {
    const random = this.#random;
    const isSorted = random.isTrue(0.3);
    return {
      ...drawKeyRange(random),
      revision,
      limit: random.pick([0, 0, 1, 2]),
      sortOrder: isSorted ? random.below(3) : 0,
      sortTarget: isSorted ? random.below(5) : 0,
      serializable: false,
      keysOnly: random.isTrue(0.1),
      countOnly: random.isTrue(0.1),
      minModRevision: this.#rareRevision(0.05),
      maxModRevision: this.#rareRevision(0.05),
      minCreateRevision: this.#rareRevision(0.05),
      maxCreateRevision: this.#rareRevision(0.05),
    };
  }

  #put(key: string): PutRequest {
    const random = this.#random;
    const ignoreValue = random.isTrue(0.03);
    const ignoreLease = random.isTrue(0.03);
    const value = ignoreValue ? NO_BYTES : bytesOf(`v${++this.#serial}`);
    const lease = ignoreLease ? 0 : this.#maybeLease();
    return { key: bytesOf(key), value, lease, prevKv: random.isTrue(0.5), ignoreValue, ignoreLease };
  }

  #delete(range: KeyRange): DeleteRangeRequest {
    return { ...range, prevKv: this.#random.isTrue(0.5) };
  }

  /** A transaction that writes only `keys`, each at most once. */
  #txn(keys: readonly string[]): TxnRequest {
    const random = this.#random;
    const branch = () => keys.filter(() => random.isTrue(2 / keys.length)).map((key) => this.#operation(key));
    const compare = Array.from({ length: random.pick([0, 1, 1, 2]) }, () => this.#compare());
    return { compare, success: branch(), failure: branch().reverse() };
  }

  #operation(key: string): RequestOp {
    const percent = this.#random.below(100);
    if (percent < 50) return { ...NO_OPERATION, put: this.#put(key) };
    if (percent < 75) return { ...NO_OPERATION, range: this.#range(0) };
    if (percent < 85) return { ...NO_OPERATION, txn: this.#txn([key]) };
    return { ...NO_OPERATION, deleteRange: this.#delete({ key: bytesOf(key), rangeEnd: NO_BYTES }) };
  }

  #compare(): Compare {
    const random = this.#random;
    const target = random.below(5);
    return {
      ...drawKeyRange(random),
      target,
      result: random.below(4),
      version: target === 0 ? random.below(4) : 0,
      createRevision: target === 1 ? this.#rareRevision(0.5) : 0,
      modRevision: target === 2 ? this.#rareRevision(0.8) : 0,
      value: target === 3 ? bytesOf(`v${this.#serial - random.below(8)}`) : NO_BYTES,
      lease: target === 4 ? this.#maybeLease() : 0,
    };
  }

  #maybeLease(): number {
    return this.#random.pick([0, 0, 0, ...this.#leases]);
  }

  #rareRevision(rate: number): number {
    return this.#random.isTrue(rate) ? this.#recentRevision() : 0;
  }

  /** The revision may be compacted, or in the future. */
  #recentRevision(): number {
    return Math.max(1, this.#revision + 2 - Math.floor(this.#random.magnitude(1, 40)));
  }
}
