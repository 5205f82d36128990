import { parseJson } from "../../agent/platform/json/parse-json.ts";
import { joinText, type TextParts, writeJson } from "../../agent/platform/json/write-json.ts";
import { isTrivetError } from "../../agent/platform/trivet-error.ts";
import {
  type CommandResult,
  PLAIN_FORMAT,
  type Query,
  type SqlParameter,
  type SqlStatement,
  type SqlValue,
  type StatementResult,
} from "../../agent/store/data/types.ts";

/** A store or an SQL service. */
interface Queried<Options> {
  query(query: Query, options: Options): Promise<TextParts>;
}

interface JsonResult {
  readonly error?: string;
  readonly code?: string;
  readonly columns?: readonly string[];
  readonly types?: readonly string[];
  readonly values?: readonly (readonly (SqlValue | readonly number[])[])[];
}

/** Sends statements as a client would, and decodes the response into the form that the results of a write have. */
export async function runQuery<Options>(
  target: Queried<Options>,
  statements: readonly SqlStatement[],
  options: NoInfer<Options>,
): Promise<CommandResult> {
  const json = `[${statements.map(writeStatement)}]`;
  const read = async (blobArray: boolean): Promise<CommandResult> => {
    const text = await target.query({ json, format: { ...PLAIN_FORMAT, blobArray } }, options);
    return (parseJson(joinText(text)) as JsonResult[]).map((result) => readResult(result, !blobArray));
  };
  // Only `blobArray` tells a BLOB from a text in any column, but it is limited to small BLOBs.
  return read(true).catch((error: unknown) =>
    isTrivetError(error, "answer-too-large") ? read(false) : Promise.reject(error),
  );
}

function writeStatement({ sql, parameters }: SqlStatement): string {
  const named = () =>
    Object.entries(parameters).map(([name, value]) => `{${writeJson(name)}:${writeParameter(value)}}`);
  return `[${[writeJson(sql), ...(Array.isArray(parameters) ? parameters.map(writeParameter) : named())]}]`;
}

function writeParameter(value: SqlParameter): string {
  return Array.isArray(value) ? value[0].toExponential() : writeJson(value);
}

function readResult(
  { error, code = "", columns, types = [], values = [] }: JsonResult,
  isBase64: boolean,
): StatementResult {
  if (error !== undefined) return { kind: "error", code, message: error };
  if (columns === undefined) return { kind: "changed", lastInsertId: 0, rowsAffected: 0 };
  const readValue = (value: SqlValue | readonly number[], column: number): SqlValue => {
    if (Array.isArray(value)) return Uint8Array.from(value);
    const isBlob = isBase64 && types[column] === "blob" && typeof value === "string";
    return isBlob ? new Uint8Array(Buffer.from(value, "base64")) : (value as SqlValue);
  };
  return { kind: "rows", columns, types, values: values.map((row) => row.map(readValue)) };
}
