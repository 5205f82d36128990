import { isJsonObject } from "../../../platform/encoding/codec.ts";
import { JsonReal, parseJson } from "../../../platform/encoding/parse-json.ts";
import { writeJson } from "../../../platform/encoding/write-json.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { isSqlReal } from "../data/codecs.ts";
import type { SqlParameter, SqlParameters, SqlStatement } from "../data/types.ts";

/** A request with more statements is almost certainly a mistake, and would delay all other writes. */
const STATEMENTS_MAX = 10_000;
/** SQLite's limit per statement (SQLITE_MAX_VARIABLE_NUMBER). */
const PARAMETERS_MAX = 32_766;
/** The limit on named parameters per request. Names are far slower to parse than values, and parsing blocks all other requests. */
const NAMES_MAX = 50_000;
/** The highest character code that is whitespace in JSON. */
const SPACE = 0x20;
const OBJECT_FORM = '{"sql": "...", "parameters": [...], "expect": 1}';

/**
 * Parses a request body in rqlite's format: an array whose items are an SQL string, or an array of an SQL string and its parameters, such
 * as `["INSERT ... VALUES(?, ?)", 1, "a"]` or `["INSERT ... VALUES(:a)", {"a": 1}]`. Unlike in rqlite, an item may also be an object:
 * `{"sql": "UPDATE ...", "parameters": [1, "a"], "expect": 1}`.
 *
 * A boolean becomes 0 or 1, and an array of bytes becomes a BLOB. Throws `malformed-json`, `wrong-shape` or `too-large`.
 */
export function parseStatements(text: string): readonly SqlStatement[] {
  assertFewNames(text);
  const value = parseJson(text, true);
  if (!Array.isArray(value) || value.length === 0) {
    throw wrongShape("request body", 'expected a JSON array of statements, such as ["SELECT 1"]');
  }
  if (value.length > STATEMENTS_MAX) {
    throw wrongShape("request body", `${value.length} statements exceed the limit of ${STATEMENTS_MAX}`);
  }
  return value.map((item, index) => parseStatement(item, `statement ${index + 1}`));
}

/** The inverse of `parseStatements`, for statements without `expect`. */
export function formatStatements(statements: readonly SqlStatement[]): string {
  // The exponent marks a whole number as a REAL.
  const formatValue = (value: SqlParameter): string =>
    isSqlReal(value) ? value[0].toExponential() : writeJson(value);
  const format = ({ sql, parameters }: SqlStatement): string => {
    const values = Array.isArray(parameters)
      ? parameters.map(formatValue)
      : Object.entries(parameters).map(([name, value]) => `{${writeJson(name)}:${formatValue(value)}}`);
    return `[${[writeJson(sql), ...values]}]`;
  };
  return `[${statements.map(format)}]`;
}

function parseStatement(item: unknown, where: string): SqlStatement {
  if (typeof item === "string") return { sql: item, parameters: [] };
  if (isNamed(item)) return parseObject(item, where);
  if (!Array.isArray(item) || typeof item[0] !== "string") {
    throw wrongShape(
      where,
      `expected a SQL string, an array of a SQL string and its parameters, or ${OBJECT_FORM}`,
    );
  }
  const [sql, ...parameters] = item;
  // Unused named parameters are normally ignored, as in rqlite. Reject an unused `expect`, because the client intended a row count check.
  if (parameters.some((each) => isNamed(each) && "expect" in each) && !/[:@$]expect\b/.test(sql))
    throw wrongShape(
      where,
      `"expect" is not a parameter in the SQL. To check the row count, use ${OBJECT_FORM}`,
    );
  return { sql, parameters: parseParameters(parameters, where) };
}

function parseObject(item: Readonly<Record<string, unknown>>, where: string): SqlStatement {
  const { sql, parameters = [], expect, ...others } = item;
  const [other] = Object.keys(others);
  if (other !== undefined)
    throw wrongShape(where, `unknown key ${JSON.stringify(other)}, expected ${OBJECT_FORM}`);
  if (typeof sql !== "string") throw wrongShape(where, '"sql" must be a string');
  if (!Array.isArray(parameters) && !isNamed(parameters))
    throw wrongShape(where, '"parameters" must be an array or an object');
  const statement = parseStatement([sql, parameters].flat(), where);
  if (expect === undefined) return statement;
  if (typeof expect !== "number" || !Number.isSafeInteger(expect) || expect < 0)
    throw wrongShape(where, '"expect" must be a non-negative integer');
  return { ...statement, expect };
}

/** Counts the object keys in the raw text, so that an oversized request is rejected before it is parsed. */
function assertFewNames(text: string): void {
  let count = 0;
  for (let at = text.indexOf(":"); at >= 0 && count <= NAMES_MAX; at = text.indexOf(":", at + 1))
    if (endsName(text, at)) count += 1;
  if (count <= NAMES_MAX) return;
  throw new TrivetError(
    "too-large",
    `The request exceeds the limit of ${NAMES_MAX} named parameters. Use positional parameters, or split the request.`,
  );
}

/** True if the colon at index `colon` follows an unescaped quote, and so probably ends an object key. */
function endsName(text: string, colon: number): boolean {
  let end = colon - 1;
  while (text.charCodeAt(end) <= SPACE) end -= 1;
  if (text[end] !== '"') return false;
  let escapes = 0;
  while (text[end - 1 - escapes] === "\\") escapes += 1;
  return escapes % 2 === 0;
}

function parseParameters(found: readonly unknown[], where: string): SqlParameters {
  if (found.length > PARAMETERS_MAX)
    throw wrongShape(where, `${found.length} parameters exceed the limit of ${PARAMETERS_MAX}`);
  const named = found.filter(isNamed);
  if (named.length === 0)
    return found.map((value, index) => parseValue(value, `${where}, parameter ${index + 1}`));
  if (named.length < found.length) {
    throw wrongShape(where, "positional and named parameters cannot be mixed");
  }
  const entries = named.flatMap((part) => Object.entries(part));
  if (entries.length > PARAMETERS_MAX)
    throw wrongShape(where, `${entries.length} parameters exceed the limit of ${PARAMETERS_MAX}`);
  return Object.fromEntries(
    entries.map(([name, value]) => [
      bareName(name),
      parseValue(value, `${where}, parameter ${JSON.stringify(name)}`),
    ]),
  );
}

/** Strips the prefix from `:a`, `@a` or `$a`. As in rqlite, the prefix is optional. */
export function bareName(name: string): string {
  return /^[:@$]/.test(name) ? name.slice(1) : name;
}

function parseValue(found: unknown, where: string): SqlParameter {
  switch (typeof found) {
    case "string":
    case "bigint":
      return found;
    case "boolean":
      return found ? 1 : 0;
    case "number":
      if (!Number.isFinite(found)) throw wrongShape(where, "the number is too large for a double");
      return found;
    default:
      if (found === null) return null;
      if (found instanceof JsonReal) return [found.value];
      if (Array.isArray(found) && found.every(isByte)) return Uint8Array.from(found);
      throw wrongShape(where, "expected null, a boolean, a number, a string or an array of bytes (0 to 255)");
  }
}

function isByte(value: unknown): value is number {
  return typeof value === "number" && Number.isInteger(value) && value >= 0 && value <= 255;
}

function isNamed(value: unknown): value is Readonly<Record<string, unknown>> {
  return isJsonObject(value) && !(value instanceof JsonReal);
}

function wrongShape(where: string, expected: string): TrivetError {
  return new TrivetError("wrong-shape", `Invalid ${where}: ${expected}.`);
}
