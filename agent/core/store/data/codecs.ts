import {
  bool,
  bytes,
  type Codec,
  checked,
  convert,
  int,
  int64,
  lazy,
  list,
  nullable,
  omitted,
  oneOf,
  optional,
  struct,
  text,
  uint,
  union,
} from "../../../platform/encoding/codec.ts";
import type { ObjectKey } from "./objects.ts";
import { type Exceeded, QUOTAS, STEP_OUTCOMES } from "./stream.ts";
import type {
  CommandResult,
  LogPosition,
  RowDetails,
  SqlParameter,
  SqlParameters,
  SqlReal,
  SqlStatement,
  SqlValue,
  StatementResult,
} from "./types.ts";

/** Codecs for the store's types that appear in both commands and messages. */

export const POSITION = struct<LogPosition>({ index: uint, term: uint });

export const OBJECT_KEY = struct<ObjectKey>({ kind: text, namespace: text, name: text });

/**
 * Parameters are an array (by position) or a map (by name), and keep their SQL types. A safe integer, including 1.0 and -0, is an INTEGER
 * unless it is wrapped as an `SqlReal`. Any other number is a REAL, except NaN, which SQLite treats as NULL. Text may contain NUL.
 */
const parameters = convert<SqlParameters, SqlParameters>(
  checked("parameters that are null, numbers, 64-bit integers, text or blobs", areParameters),
  wellFormed,
  (stored) => stored,
);

export const STATEMENTS = list(
  struct<SqlStatement>({
    sql: text,
    parameters,
    expect: optional(uint),
    isInternal: optional(oneOf([true])),
  }),
);

/** Rows are validated without copying, because a result may have many. */
export const ROW = checked<readonly SqlValue[]>(
  "a row",
  (value) => Array.isArray(value) && value.every(isSqlValue),
);

/** The codec for a command's results. Its output goes into the digest that nodes compare, and is stored as a session's last response. */
export const RESULTS = resultsCodec(omitted());

/** The codec for results that one node sends to another. */
export const SENT_RESULTS = resultsCodec(
  optional(
    struct<RowDetails>({ declaredTypes: list(nullable(text)), wholeReals: list(uint), lastInsertId: int64 }),
  ),
);

function resultsCodec(details: Codec<RowDetails | undefined>): Codec<CommandResult> {
  const results: Codec<CommandResult> = list(
    union<StatementResult>({
      rows: { columns: list(text), types: list(text), values: list(ROW), details },
      changed: { lastInsertId: int64, rowsAffected: uint },
      error: { code: text, message: text },
      session: { id: int },
      objects: { revision: uint, uids: list(text) },
      kv: { revision: uint, response: bytes },
      step: {
        outcome: oneOf(STEP_OUTCOMES),
        owner: uint,
        exceeded: nullable(struct<Exceeded>({ quota: oneOf(QUOTAS), isShare: bool })),
      },
      batch: { results: list(lazy(() => results)) },
    }),
  );
  return results;
}

export function isSqlReal(value: unknown): value is SqlReal {
  return Array.isArray(value) && value.length === 1 && typeof value[0] === "number";
}

function isSqlValue(value: unknown): value is SqlValue {
  if (typeof value === "bigint") return BigInt.asIntN(64, value) === value;
  return (
    typeof value === "number" || typeof value === "string" || value === null || value instanceof Uint8Array
  );
}

function areParameters(value: unknown): boolean {
  if (typeof value !== "object" || value === null || value instanceof Uint8Array) return false;
  return Object.values(value).every((each) => isSqlValue(each) || isSqlReal(each));
}

/** Replaces lone UTF-16 surrogates in text parameters, as the `text` codec does. */
function wellFormed(given: SqlParameters): SqlParameters {
  const repair = (value: SqlParameter): SqlParameter =>
    typeof value === "string" ? value.toWellFormed() : value;
  if (Array.isArray(given)) return given.map(repair);
  return Object.fromEntries(
    Object.entries(given).map(([name, value]) => [name.toWellFormed(), repair(value)]),
  );
}
