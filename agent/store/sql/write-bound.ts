import {
  PAGE_BYTES,
  PROBE_LIMITS,
  REWRITTEN_BYTES_MAX,
  VALUE_BYTES_MAX,
  WRITTEN_BYTES_MAX,
} from "../data/limits.ts";
import { requestBytes } from "../data/result-budget.ts";
import type { SqlParameter, SqlParameters, SqlStatement } from "../data/types.ts";
import { PASSES_MAX } from "./sql-costs.ts";
import { quoteName } from "./sql-tokens.ts";
import type { WriteShape } from "./sql-writes.ts";

/** One statement of a request. */
export interface Write {
  readonly shape: WriteShape;
  readonly parameters: SqlParameters;
  readonly parameterBytes: number;
}

/** What is in the user's file, as far as it decides what a statement may write. */
export interface DataTraits {
  /** Of the file, with what is not checkpointed yet. */
  readonly bytes: number;
  /** By their name in small letters. */
  readonly tables: ReadonlyMap<string, TableTraits>;
}

export interface TableTraits {
  /** Where a row is written: in the table, and in each of its indexes. */
  readonly copies: number;
  /** Of the texts that a row gets where no value is given. */
  readonly defaultLength: number;
  /** Columns, in small letters, that no two rows have the same values of. */
  readonly keys: readonly (readonly string[])[];
  /** The columns of each index that has all rows, unique or not. */
  readonly indexes: readonly (readonly string[])[];
  /** True if a foreign key changes or deletes rows elsewhere when a row leaves. */
  readonly actsOnDelete: boolean;
  /** The same when a row changes. */
  readonly actsOnUpdate: boolean;
  /** True if a row that comes may change any number of others: a full-text table, or one that replaces rows by itself. */
  readonly isOpaque: boolean;
}

/** A row that comes or leaves changes a page, and now and then one more is split off it. */
const PAGES_PER_ROW = 2;
/** Less than what any row takes, with its key and its place in the page: so many may be in a file. */
const ROW_BYTES_MIN = 8;
/** Probes repeat values of the request, and must not make its entry much larger. */
const PROBES_BYTES_MAX = 4096;

/**
 * True if a request may write more than `WRITTEN_BYTES_MAX`, so that it has to be tried out. On the safe side, but for what a few rows hold
 * that are found by their key: up to `PASSES_MAX` of them are rewritten unseen, each of which may have `VALUE_BYTES_MAX`.
 *
 * Pages of the file are counted once, however often they are written: SQLite overwrites them in its write-ahead log. What entries that
 * are not applied yet add to the file is not counted; each of them is bounded as well.
 *
 * `probed`: those of `writes` whose rows have been found to be within `PROBE_LIMITS`.
 */
export function mayWriteMuch(
  writes: readonly Write[],
  { bytes, tables }: DataTraits,
  probed: readonly Write[] = [],
): boolean {
  let unknown: TableTraits | undefined;
  let [pages, grown, keyed, added] = [0, 0, 0, 0];
  // Of the values that the request has brought or made so far. Later statements may copy them like any others.
  let newBytes = 0;
  for (const write of writes) {
    const { shape, parameterBytes } = write;
    if (shape.reach === "none" && shape.rows === 0) continue;
    let table = tableOf(shape, tables);
    table ??= unknown ??= worstOf(tables);
    const { copies, defaultLength } = table;
    const given = parameterBytes * shape.parameterUses;
    const inserted = shape.sqlLength + given + shape.rows * (defaultLength + ROW_BYTES_MIN);
    const isProbed = probed.includes(write);
    added += shape.rows;
    // Probes run first. The statements before this one may bring more rows within its reach.
    const changed = isProbed ? PROBE_LIMITS.rows + keyed + added : rowsChanged(shape, table);
    const setEach = shape.setLength + (shape.setsParameters ? given : 0);
    const set = setEach * Math.min(changed, bytes / ROW_BYTES_MIN + added);
    grown += copies * (inserted + set);
    pages += (shape.rows + changed) * copies * PAGES_PER_ROW;
    let copied = 0;
    if (isProbed) {
      const met = PROBE_LIMITS.bytes + newBytes;
      copied = met * shape.setNames;
      grown += copies * (met + copied);
    } else if (changed === Number.POSITIVE_INFINITY) {
      copied = (bytes + newBytes) * shape.setNames;
      grown += copied;
    } else keyed += changed;
    newBytes += (shape.rows > 0 ? inserted : 0) + set + (shape.setsLonger ? copied : 0);
  }
  if (keyed > PASSES_MAX && bytes > WRITTEN_BYTES_MAX) return true;
  if (keyed * Math.min(bytes, VALUE_BYTES_MAX) > REWRITTEN_BYTES_MAX) return true;
  return Math.min(bytes, pages * PAGE_BYTES) + grown > WRITTEN_BYTES_MAX;
}

/**
 * The `SqlCommand.probes` of a request that changes rows by indexes that are not unique. If they find few rows, the request cannot write
 * much. Null if no probes can show that.
 */
export function probesOf(writes: readonly Write[], data: DataTraits): readonly SqlStatement[] | null {
  const probes: SqlStatement[] = [];
  const probed = writes.filter((write) => {
    const indexes = hasPlainNames(write.parameters)
      ? indexesUsed(write.shape, tableOf(write.shape, data.tables))
      : [];
    probes.push(...indexes.map((columns) => probeOf(write, columns)));
    return indexes.length > 0;
  });
  return requestBytes(probes) > PROBES_BYTES_MAX || mayWriteMuch(writes, data, probed) ? null : probes;
}

/** SQLite cuts a name at a NUL, and takes half a surrogate pair for U+FFFD. So it may bind another value than a probe would get. */
function hasPlainNames(parameters: SqlParameters): boolean {
  return Object.keys(parameters).every((name) => name.isWellFormed() && !name.includes("\0"));
}

function tableOf({ table }: WriteShape, tables: DataTraits["tables"]): TableTraits | undefined {
  return table === null ? undefined : tables.get(table);
}

/**
 * The first columns of the indexes that find the rows of an UPDATE or DELETE best: SQLite may choose any of those. None if a key finds its
 * row, or if other rows change along with it.
 */
function indexesUsed(shape: WriteShape, table: TableTraits | undefined): readonly (readonly string[])[] {
  if (table === undefined || changesOthers(shape, table) || Number.isFinite(rowsChanged(shape, table)))
    return [];
  const known = table.indexes.map((columns) => {
    const end = columns.findIndex((column) => !shape.equated.has(column));
    return end < 0 ? columns : columns.slice(0, end);
  });
  const most = known.reduce((most, { length }) => Math.max(most, length), 1);
  return known.filter(({ length }) => length === most);
}

function probeOf({ shape, parameters }: Write, columns: readonly string[]): SqlStatement {
  const given = new Map(Object.entries<SqlParameter>(parameters));
  const values: SqlParameter[] = [];
  const conditions = columns.map((column) => {
    const operand = shape.equated.get(column) ?? "NULL";
    if (typeof operand === "string") return `${quoteName(column)} = ${operand}`;
    // A statement that lacks a parameter fails, and changes nothing.
    values.push(given.get(Array.isArray(parameters) ? String(operand.position - 1) : operand.name) ?? null);
    return `${quoteName(column)} = ?`;
  });
  return {
    sql: `SELECT * FROM ${quoteName(shape.table ?? "")} WHERE ${conditions.join(" AND ")}`,
    parameters: values,
  };
}

/** True if it may change any number of rows besides those that it names. */
function changesOthers({ reach }: WriteShape, table: TableTraits): boolean {
  if (reach === "all" || table.isOpaque) return true;
  if (reach === "none") return false;
  return reach === "deleted" || reach === "replaced" ? table.actsOnDelete : table.actsOnUpdate;
}

/** How many rows that are there it changes, at most; infinite if any number. */
function rowsChanged(shape: WriteShape, table: TableTraits): number {
  const { reach, rows, equated } = shape;
  if (changesOthers(shape, table)) return Number.POSITIVE_INFINITY;
  if (reach === "none") return 0;
  // A new row meets at most one old one in each key, and changes the first that it meets.
  if (reach === "replaced") return rows * Math.max(1, table.keys.length);
  if (reach === "upserted") return rows;
  const isOne = table.keys.some((key) => key.every((column) => equated.has(column)));
  return isOne ? 1 : Number.POSITIVE_INFINITY;
}

const NO_TRAITS: TableTraits = {
  copies: 1,
  defaultLength: 0,
  keys: [],
  indexes: [],
  actsOnDelete: true,
  actsOnUpdate: true,
  isOpaque: false,
};

/** For a table that is not known. */
function worstOf(tables: DataTraits["tables"]): TableTraits {
  let worst = NO_TRAITS;
  for (const { copies, defaultLength, isOpaque } of tables.values()) {
    worst = {
      ...worst,
      copies: Math.max(copies, worst.copies),
      defaultLength: Math.max(defaultLength, worst.defaultLength),
      isOpaque: isOpaque || worst.isOpaque,
    };
  }
  return worst;
}
