/** What head office needs of a database. PostgreSQL and SQLite get the same SQL, apart from what `Dialect` lists. */

/** The types that the columns of a site's table get. */
export const VALUE_TYPES = [
  "integer",
  "real",
  "numeric",
  "text",
  "blob",
  "boolean",
  "json",
  "date",
  "time",
  "time of day",
] as const;
/** Dates and times are written as in ISO 8601. A `time` is a point in time. */
export type ColumnType = (typeof VALUE_TYPES)[number];

/** A value, as a database prints and parses it. Only a `blob` is a buffer. Text must not contain NUL. */
export type Cell = string | Buffer | null;
export type Cells = readonly Cell[];

export interface Dialect {
  readonly types: Readonly<Record<ColumnType, string>>;
  /** The definition of a primary key that counts up. */
  readonly serialKey: string;
  /** Ends a SELECT that locks its rows against other collectors. */
  readonly forUpdate: string;
  /** Ends the definition of the table of messages. */
  readonly partitionedByReceipt: string;
  /** Returns SQL that converts `text` to the database's best type for JSON, or to NULL if it is not JSON. */
  toJson(text: string): string;
  /** Returns SQL that converts `text` to its UTF-8 bytes. */
  toBytes(text: string): string;
  /** Returns the statements that let the database take messages in the month of `time`. They are safe to repeat. */
  prepareMonth(time: Date): readonly string[];
}

/**
 * Its methods reject with `database-unavailable`, or with `sql-error` if the database refuses this statement but may take others. The
 * error is `value-refused` if the cause is in the rows, so that a later attempt would fail too.
 */
export interface Transaction {
  readonly dialect: Dialect;
  query(sql: string): Promise<readonly Cells[]>;
  /** Runs a statement for many rows of values. `sql` gets the SQL of a table `v` with these rows, whose columns are `c0`, `c1` and so on. */
  queryEach(
    sql: (v: string) => string,
    types: readonly ColumnType[],
    rows: readonly Cells[],
  ): Promise<readonly Cells[]>;
  /** Resolves with a table's writable columns in order, or with null if the name is free. A type that is not in `VALUE_TYPES` is null. */
  columnsOf(table: string): Promise<ReadonlyMap<string, ColumnType | null> | null>;
  addColumn(table: string, column: string, type: ColumnType): Promise<void>;
  /** Deletes some of the messages that arrived before `time`, in a short step. Resolves with true if another step could delete more. */
  pruneMessages(time: string): Promise<boolean>;
  /** Waits until no other collector is changing the schema, and keeps them out until this transaction ends. */
  lockSchema(): Promise<void>;
}

export interface Database {
  /** The database's name for the log, without a password. */
  readonly name: string;
  /** Resolves once the transaction is durable. If `act` rejects, nothing is changed. */
  transaction<T>(act: (transaction: Transaction) => Promise<T>): Promise<T>;
}

/** Makes any text storable, by replacing each NUL and each half of a surrogate pair with U+FFFD. */
export function storable(text: string): string {
  return text.toWellFormed().replaceAll("\0", "\ufffd");
}

const ESCAPES = /\\(?:ud[89ab][\da-f]{2}\\ud[c-f][\da-f]{2}|(u0000|ud[89a-f][\da-f]{2})|.)/gis;

/** Like `storable`, for the escapes in a JSON text. PostgreSQL's `jsonb` refuses these. */
export function storableJson(json: string): string {
  return json.includes("\\u") ? json.replace(ESCAPES, (all, refused) => (refused ? "\\ufffd" : all)) : json;
}
