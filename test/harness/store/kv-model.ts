import {
  KvError,
  type KvErrorCode,
  type KvLease,
  type KvMethod,
  keyToString,
} from "../../../agent/core/store/data/kv.ts";
import {
  COMPACTION_REQUEST,
  type Compare,
  DELETE_RANGE_REQUEST,
  DELETE_RANGE_RESPONSE,
  type DeleteRangeRequest,
  type DeleteRangeResponse,
  type KeyRange,
  type KeyValue,
  type KV_EVENT,
  LEASE_GRANT_REQUEST,
  LEASE_GRANT_RESPONSE,
  LEASE_REQUEST,
  PUT_REQUEST,
  PUT_RESPONSE,
  type PutRequest,
  type PutResponse,
  RANGE_REQUEST,
  RANGE_RESPONSE,
  type RangeRequest,
  type RangeResponse,
  TXN_REQUEST,
  TXN_RESPONSE,
  type TxnRequest,
  type TxnResponse,
} from "../../../agent/core/store/data/kv-messages.ts";

/**
 * A model of the etcd key space as a pure function: a state and a request give the next state and a response. It keeps all keys of
 * every revision, and has no limits. `kv.test.ts` compares the real store with it. The simulator runs it in place of that store, and
 * the linearizability checker checks histories against it.
 */

export interface KvInput {
  readonly method: KvMethod | "range";
  /** Encoded as protobuf, like the responses. */
  readonly request: Uint8Array;
}

export type KvOutput = { readonly revision: number; readonly response: Uint8Array } | KvErrorCode;

interface Row {
  readonly key: string;
  readonly value: string;
  readonly createRevision: number;
  readonly modRevision: number;
  readonly version: number;
  readonly lease: number;
}

export interface ModelEvent {
  readonly revision: number;
  readonly key: string;
  readonly before: Row | null;
  readonly after: Row | null;
}

export interface ModelLease extends Required<Omit<KvLease, "keys">> {
  readonly id: number;
}

/** Immutable, and serializable as JSON. */
export interface KvState {
  readonly revision: number;
  readonly compactedRevision: number;
  /** Sorted by key. */
  readonly rows: readonly Row[];
  /** The rows of the earlier revisions that are not compacted, oldest first. */
  readonly past: readonly (readonly Row[])[];
  /** The events since `compactedRevision`. */
  readonly events: readonly ModelEvent[];
  readonly leases: readonly ModelLease[];
}

export const EMPTY_KV: KvState = {
  revision: 1,
  compactedRevision: 0,
  rows: [],
  past: [],
  events: [],
  leases: [],
};

export interface KvStep {
  readonly state: KvState;
  readonly output: KvOutput;
  readonly events: readonly ModelEvent[];
}

/** `timeMs` is the time of the log. */
export function stepKv(before: KvState, input: KvInput, timeMs = 0): KvStep {
  const run = new Run(before);
  try {
    const response = run.respond(input, timeMs);
    const { events } = run;
    const state = events.length === 0 ? run.state : { ...run.state, events: [...before.events, ...events] };
    return { state, output: { revision: state.revision, response }, events };
  } catch (error) {
    if (!(error instanceof KvError)) throw error;
    return { state: before, output: error.code, events: [] };
  }
}

/** The execution of one request. */
class Run {
  state: KvState;
  readonly events: ModelEvent[] = [];
  readonly #before: KvState;

  constructor(before: KvState) {
    this.#before = before;
    this.state = before;
  }

  respond({ method, request }: KvInput, timeMs: number): Uint8Array {
    switch (method) {
      case "range":
        return RANGE_RESPONSE.encode(this.#range(RANGE_REQUEST.decode(request)));
      case "put":
        return PUT_RESPONSE.encode(this.#put(PUT_REQUEST.decode(request)));
      case "delete-range":
        return DELETE_RANGE_RESPONSE.encode(this.#deleteRange(DELETE_RANGE_REQUEST.decode(request)));
      case "txn":
        return TXN_RESPONSE.encode(this.#txn(TXN_REQUEST.decode(request)));
      case "compact":
        this.#compact(Number(COMPACTION_REQUEST.decode(request).revision));
        break;
      case "lease-grant": {
        const { id, ttl } = LEASE_GRANT_REQUEST.decode(request);
        if (this.state.leases.some((lease) => lease.id === id)) throw new KvError("kv-lease-exists");
        return this.#renew({ id: Number(id), ttl: Math.max(1, Number(ttl)), isKept: false }, timeMs);
      }
      case "lease-keep-alive": {
        const { id } = LEASE_REQUEST.decode(request);
        const found = this.state.leases.find((lease) => lease.id === id);
        return found ? this.#renew({ ...found, isKept: true }, timeMs) : LEASE_GRANT_RESPONSE.encode({ id });
      }
      case "lease-revoke":
        this.#end(this.#requireLease(Number(LEASE_REQUEST.decode(request).id)));
        break;
      case "lease-expire":
        for (const lease of this.state.leases) if (lease.expiresMs <= timeMs) this.#end(lease);
        break;
      default:
        throw new Error(`the model of the key space has no ${method}`);
    }
    return new Uint8Array(0);
  }

  #range(request: RangeRequest): Omit<RangeResponse, "header"> {
    const { revision, compactedRevision, rows, past } = this.state;
    const at = Number(request.revision) || revision;
    if (at > revision) throw new KvError("kv-future-revision");
    if (at < compactedRevision) throw new KvError("kv-compacted");
    const all = within(request, past[past.length - (revision - at)] ?? rows);
    if (request.countOnly) return { kvs: [], more: false, count: all.length };
    const field = SORT_TARGETS[Number(request.sortTarget)] ?? "key";
    const sorted = all
      .filter(({ modRevision: at }) => at >= request.minModRevision && at <= (request.maxModRevision || at))
      .filter(
        ({ createRevision: at }) =>
          at >= request.minCreateRevision && at <= (request.maxCreateRevision || at),
      )
      .sort((one, other) => order(one[field], other[field]) * (request.sortOrder === 2 ? -1 : 1));
    const shown = sorted.slice(0, Number(request.limit) || undefined);
    const kvs = shown.map((row) => keyValueOf(request.keysOnly ? { ...row, value: "" } : row));
    return { kvs, more: shown.length < sorted.length, count: all.length };
  }

  #put(request: PutRequest): Omit<PutResponse, "header"> {
    const key = keyToString(request.key);
    const before = this.state.rows.find((row) => row.key === key) ?? null;
    if (before === null && (request.ignoreValue || request.ignoreLease))
      throw new KvError("kv-key-not-found");
    if (request.lease !== 0) this.#requireLease(Number(request.lease));
    const modRevision = this.#before.revision + 1;
    this.#change(key, before, {
      key,
      value: before && request.ignoreValue ? before.value : keyToString(request.value),
      createRevision: before?.createRevision ?? modRevision,
      modRevision,
      version: (before?.version ?? 0) + 1,
      lease: before && request.ignoreLease ? before.lease : Number(request.lease),
    });
    return { prevKv: before && request.prevKv ? keyValueOf(before) : null };
  }

  #deleteRange(request: DeleteRangeRequest): Omit<DeleteRangeResponse, "header"> {
    const rows = within(request, this.state.rows);
    for (const row of rows) this.#change(row.key, row, null);
    return { deleted: rows.length, prevKvs: request.prevKv ? rows.map(keyValueOf) : [] };
  }

  /** A nested transaction also compares against the state before the whole request. */
  #txn({ compare, success, failure }: TxnRequest): Omit<TxnResponse, "header"> {
    const succeeded = compare.every((each) => holds(each, within(each, this.#before.rows)));
    const headed = <T>(response: T) => ({ ...response, header: { revision: this.state.revision } });
    const responses = (succeeded ? success : failure).map(({ range, put, deleteRange, txn }) => ({
      range: range && headed(this.#range(range)),
      put: put && headed(this.#put(put)),
      deleteRange: deleteRange && headed(this.#deleteRange(deleteRange)),
      txn: txn && headed(this.#txn(txn)),
    }));
    return { succeeded, responses };
  }

  #compact(at: number): void {
    const { revision, compactedRevision, past, events } = this.state;
    if (at > revision) throw new KvError("kv-future-revision");
    if (at <= compactedRevision) throw new KvError("kv-compacted");
    this.state = {
      ...this.state,
      compactedRevision: at,
      past: past.slice(past.length - (revision - at)),
      events: events.filter((event) => event.revision >= at),
    };
  }

  #requireLease(id: number): ModelLease {
    const found = this.state.leases.find((lease) => lease.id === id);
    if (found === undefined) throw new KvError("kv-lease-not-found");
    return found;
  }

  #renew(lease: Omit<ModelLease, "expiresMs">, timeMs: number): Uint8Array {
    const others = this.state.leases.filter(({ id }) => id !== lease.id);
    const leases = [...others, { ...lease, expiresMs: timeMs + 1_000 * lease.ttl }];
    this.state = { ...this.state, leases: leases.sort((one, other) => one.id - other.id) };
    return LEASE_GRANT_RESPONSE.encode(lease);
  }

  #end({ id }: ModelLease): void {
    for (const row of this.state.rows) if (row.lease === id) this.#change(row.key, row, null);
    this.state = { ...this.state, leases: this.state.leases.filter((lease) => lease.id !== id) };
  }

  #change(key: string, before: Row | null, after: Row | null): void {
    const revision = this.#before.revision + 1;
    const rows = this.state.rows.filter((row) => row !== before).concat(after ?? []);
    rows.sort((one, other) => order(one.key, other.key));
    this.state = { ...this.state, revision, rows, past: [...this.#before.past, this.#before.rows] };
    this.events.push({ revision, key, before, after });
  }
}

const SORT_TARGETS = ["key", "version", "createRevision", "modRevision", "value"] as const;
const COMPARE_TARGETS = ["version", "createRevision", "modRevision", "value", "lease"] as const;
const NO_ROW: Row = { key: "", value: "", createRevision: 0, modRevision: 0, version: 0, lease: 0 };

function holds(compare: Compare, rows: readonly Row[]): boolean {
  const field = COMPARE_TARGETS[Number(compare.target)] ?? "version";
  if (rows.length === 0) return field !== "value" && holds(compare, [NO_ROW]);
  const wanted = field === "value" ? keyToString(compare.value) : Number(compare[field]);
  return rows.every(({ [field]: found }) => {
    return [found === wanted, found > wanted, found < wanted, found !== wanted][Number(compare.result)];
  });
}

function order<T>(one: T, other: T): number {
  return Number(one > other) - Number(one < other);
}

export function within<T extends { readonly key: string }>(range: KeyRange, all: readonly T[]): readonly T[] {
  const first = keyToString(range.key);
  const end = keyToString(range.rangeEnd);
  return all.filter(({ key }) => (end === "" ? key === first : key >= first && (end === "\0" || key < end)));
}

export function bytesOf(text: string): Uint8Array {
  return Buffer.from(text, "latin1");
}

export function keyValueOf(row: Row): KeyValue {
  return { ...row, key: bytesOf(row.key), value: bytesOf(row.value) };
}

function rowOf(kv: KeyValue): Row {
  return { ...kv, key: keyToString(kv.key), value: keyToString(kv.value) } as Row;
}

export function modelEventOf({ type, kv, prevKv }: ReturnType<typeof KV_EVENT.decode>): ModelEvent {
  const row = kv === null ? NO_ROW : rowOf(kv);
  return {
    revision: row.modRevision,
    key: row.key,
    before: prevKv && rowOf(prevKv),
    after: type === 0 ? row : null,
  };
}

export function isSameOutput(one: KvOutput, other: KvOutput): boolean {
  if (typeof one === "string" || typeof other === "string") return one === other;
  return one.revision === other.revision && Buffer.compare(one.response, other.response) === 0;
}

/** Two results are equal if they have the same events in the same revision order. The keys within a revision may be in any order. */
export function describeEvents(events: readonly ModelEvent[]): string {
  const lines = events.map(
    ({ revision, key, before, after }) =>
      `${revision} ${key}: ${describeRow(before)} -> ${describeRow(after)}`,
  );
  return `revisions [${events.map(({ revision }) => revision)}] ${lines.sort().join("; ")}`;
}

function describeRow(row: Row | null): string {
  if (row === null) return "none";
  return `${row.key}=${row.value} @${row.modRevision} from ${row.createRevision} v${row.version} lease ${row.lease}`;
}
