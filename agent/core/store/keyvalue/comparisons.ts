import type { Integer } from "../../../platform/encoding/protobuf.ts";
import { KvError } from "../data/kv.ts";
import type { Compare, KeyValue, RangeRequest } from "../data/kv-messages.ts";

/** Sorting, filtering and comparing keys for etcd's requests. */

/** The `RangeRequest.sortOrder` for descending order. Any other value means ascending. */
export const DESCENDING = 2;

/** Indexed by `RangeRequest.sortTarget`. */
const SORTED_BY: readonly ((kv: KeyValue) => Uint8Array | Integer)[] = [
  ({ key }) => key,
  ({ version }) => version,
  ({ createRevision }) => createRevision,
  ({ modRevision }) => modRevision,
  ({ value }) => value,
];

export function sort(kvs: readonly KeyValue[], target: number, isDescending: boolean): readonly KeyValue[] {
  const sortedBy = SORTED_BY[target];
  if (sortedBy === undefined) throw new KvError("kv-invalid-sort");
  const sign = isDescending ? -1 : 1;
  return [...kvs].sort((one, other) => sign * order(sortedBy(one), sortedBy(other)));
}

function order(one: Uint8Array | Integer, other: Uint8Array | Integer): number {
  if (one instanceof Uint8Array && other instanceof Uint8Array) return Buffer.compare(one, other);
  return one < other ? -1 : one > other ? 1 : 0;
}

export function isFiltered(request: RangeRequest): boolean {
  const { minModRevision, maxModRevision, minCreateRevision, maxCreateRevision } = request;
  return [minModRevision, maxModRevision, minCreateRevision, maxCreateRevision].some((bound) => bound !== 0);
}

export function fits(request: RangeRequest, { modRevision, createRevision }: KeyValue): boolean {
  const { minModRevision, maxModRevision, minCreateRevision, maxCreateRevision } = request;
  const isIn = (value: Integer, min: Integer, max: Integer): boolean =>
    value >= min && (max === 0 || value <= max);
  return (
    isIn(modRevision, minModRevision, maxModRevision) &&
    isIn(createRevision, minCreateRevision, maxCreateRevision)
  );
}

export const TARGET_VALUE = 3;

/** Indexed by `Compare.target`. Each function returns the actual and the expected value. */
const COMPARED: readonly ((
  compare: Compare,
  kv: KeyValue | null,
) => readonly [Uint8Array | Integer, Uint8Array | Integer])[] = [
  ({ version }, kv) => [kv?.version ?? 0, version],
  ({ createRevision }, kv) => [kv?.createRevision ?? 0, createRevision],
  ({ modRevision }, kv) => [kv?.modRevision ?? 0, modRevision],
  ({ value }, kv) => [kv?.value ?? new Uint8Array(0), value],
  ({ lease }, kv) => [kv?.lease ?? 0, lease],
];
/** Indexed by `Compare.result`: equal, greater, less, not equal. */
const COMPARISONS: readonly ((order: number) => boolean)[] = [
  (order) => order === 0,
  (order) => order > 0,
  (order) => order < 0,
  (order) => order !== 0,
];

export function compareTo(compare: Compare, kv: KeyValue | null): boolean {
  const [found, wanted] = COMPARED[Number(compare.target)]?.(compare, kv) ?? [0, 0];
  return COMPARISONS[Number(compare.result)]?.(order(found, wanted)) === true;
}
