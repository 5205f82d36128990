import { type JsonValue, mapEach } from "../../../platform/encoding/write-json.ts";
import { type ErrorCode, errorTraits, parseErrorCode } from "../../../platform/errors.ts";
import type { SqlValue, StatementResult } from "../../store/data/types.ts";

/** The codes that drivers know from SQLite. */
const SQLITE_CODES: Partial<Record<ErrorCode, string>> = {
  constraint: "SQLITE_CONSTRAINT",
  "disk-full": "SQLITE_FULL",
  "not-operator": "SQLITE_AUTH",
  "query-timeout": "SQLITE_INTERRUPT",
  "read-only": "SQLITE_READONLY",
  "result-too-large": "SQLITE_TOOBIG",
  "role-too-low": "SQLITE_AUTH",
  "rowid-exhausted": "SQLITE_FULL",
  "too-large": "SQLITE_TOOBIG",
  "value-too-large": "SQLITE_TOOBIG",
};
/** SQLITE_BUSY says that a retry is safe and may succeed. SQLite has no code for an unknown outcome. */
const CODE_OF_OUTCOME = { refused: "SQLITE_ERROR", "not-done": "SQLITE_BUSY", unknown: "OUTCOME_UNKNOWN" };

/** Encodes Hrana's `Error`. `trivet_code` is the code from docs/reference/errors.md. */
export function encodeError(error: { readonly code: string; readonly message: string }): JsonValue {
  const code = parseErrorCode(error.code);
  return {
    message: error.message,
    code: SQLITE_CODES[code] ?? CODE_OF_OUTCOME[errorTraits(code).outcome],
    trivet_code: code,
  };
}

/** Encodes Hrana's `StmtResult`. This build of SQLite does not report the declared types of columns. */
export function encodeResult(
  result: StatementResult,
  statement: { readonly isWrite: boolean; readonly wantsRows: boolean },
): JsonValue {
  if (result.kind !== "rows") {
    const { rowsAffected = 0, lastInsertId = 0 } = result.kind === "changed" ? result : {};
    return {
      cols: [],
      rows: [],
      affected_row_count: rowsAffected,
      last_insert_rowid: lastInsertId === 0 ? null : String(lastInsertId),
    };
  }
  const { columns, types, values } = result;
  return {
    cols: columns.map((name) => ({ name, decltype: null })),
    rows: statement.wantsRows
      ? mapEach(values, (row) => row.map((value, column) => encodeValue(value, types[column])))
      : [],
    // RETURNING gives one row for each row that the statement has changed.
    affected_row_count: statement.isWrite ? values.length : 0,
    last_insert_rowid: null,
  };
}

/** `type` is that of the value's column, which tells a REAL such as 5.0 from an INTEGER. */
function encodeValue(value: SqlValue, type: string | undefined): JsonValue {
  if (value === null) return { type: "null" };
  if (typeof value === "string") return { type: "text", value };
  if (value instanceof Uint8Array) return { type: "blob", base64: Buffer.from(value).toString("base64") };
  const isInteger = typeof value === "bigint" || (Number.isSafeInteger(value) && type !== "real");
  return isInteger ? { type: "integer", value: String(value) } : { type: "float", value };
}
