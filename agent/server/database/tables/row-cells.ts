import type { PlainValue } from "../../../core/store/data/row-change.ts";
import { parseJsonObject } from "../../../platform/encoding/codec.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { approximate, fromCell, OWN_COLUMNS, toCell } from "../columns/columns.ts";
import type { Cells, ColumnType } from "../database.ts";
import type { RowVersion, StoredRow } from "../rows/stored-row.ts";

/** How a row is stored: in its table as cells, first those of `OWN_COLUMNS`, and in the history as JSON. */

export type TypedColumns = readonly (readonly [name: string, type: ColumnType])[];

/**
 * The longest row as JSON. A real site sends at most 64 KiB, in which JSON needs up to six characters for a byte. With `PAGE_ROWS`, this
 * bounds the memory and the time of one step.
 */
const ROW_LENGTH_MAX = 400_000;
const OWN_COUNT = Object.keys(OWN_COLUMNS).length;

/** `columns` are the sites' columns. Throws `value-refused` if the row is too large. */
export function toCells(row: RowVersion, columns: TypedColumns): Cells {
  const {
    site,
    goneAt,
    purgedAt,
    key,
    born,
    isExact,
    changed,
    events,
    values,
    shown,
    isDisplaced,
    storedAt,
    keyTypes,
  } = row;
  if (JSON.stringify([key, events, ...values, ...shown]).length > ROW_LENGTH_MAX)
    throw new TrivetError("value-refused", "The row is too large");
  const odd = new Map(values);
  const cells = columns.map(([name, type]) => {
    const value = shown.get(name) ?? values.get(name) ?? null;
    const cell = toCell(value, type);
    if (cell === undefined) return approximate(value, type);
    if (!shown.has(name)) odd.delete(name);
    return cell;
  });
  return [
    site,
    goneAt,
    purgedAt,
    toJson(odd),
    key,
    `${born}`,
    isExact ? "1" : "0",
    `${changed}`,
    events.length > 0 ? JSON.stringify(events) : null,
    toJson(shown),
    isDisplaced ? "1" : null,
    storedAt,
    keyTypes,
    ...cells,
  ];
}

export function fromCells(cells: Cells, columns: TypedColumns): StoredRow {
  const [
    site,
    goneAt = null,
    purgedAt = null,
    odd,
    key,
    born,
    exact,
    changed,
    events,
    shown,
    displaced,
    storedAt = null,
    keyTypes,
  ] = cells;
  const typed = columns.map(
    ([name, type], nth) => [name, fromCell(cells[OWN_COUNT + nth] ?? null, type)] as const,
  );
  const others = fromJson(odd);
  const stored: RowVersion = {
    site: `${site}`,
    key: `${key}`,
    born: Number(born),
    isExact: exact === "1",
    changed: Number(changed),
    goneAt,
    purgedAt,
    events: JSON.parse(`${events ?? "[]"}`),
    storedAt,
    values: new Map([...typed.filter(([, value]) => value !== null), ...others]),
    shown: new Map(fromJson(shown)),
    isDisplaced: displaced === "1",
    keyTypes: keyTypes ? `${keyTypes}` : null,
  };
  return { ...stored, isDeleted: false, stored, oddColumns: others.map(([name]) => name) };
}

export function encodeVersion(row: RowVersion): string {
  return JSON.stringify({ ...row, values: [...row.values], shown: [...row.shown] });
}

export function decodeVersion(text: string): RowVersion {
  const row = JSON.parse(text);
  return { keyTypes: null, ...row, values: new Map(row.values), shown: new Map(row.shown) };
}

function toJson(values: RowVersion["values"]): string | null {
  return values.size > 0 ? JSON.stringify(Object.fromEntries(values)) : null;
}

function fromJson(cell: Cells[number] | undefined): readonly [string, PlainValue][] {
  return cell ? (Object.entries(parseJsonObject(`${cell}`) ?? {}) as [string, PlainValue][]) : [];
}
