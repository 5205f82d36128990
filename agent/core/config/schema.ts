import * as v from "valibot";
import { isJsonObject, type JsonObject } from "../../platform/encoding/codec.ts";
import { didYouMean } from "./config-error.ts";
import { PLAIN_NAME } from "./setting-kind.ts";

/**
 * Each JSON document is described once, by a valibot schema, from which its type is derived. Only optional parts of the agent may import
 * this file, so that the other agents do not load the library. A format that Trivet both encodes and decodes is a `Codec` instead.
 *
 * A schema's message completes a sentence whose subject is the field, such as "must be a URL". The messages in this file never quote a
 * value, because it may be a secret.
 */

/** The type of the values that a schema returns. */
export type Parsed<Schema extends v.GenericSchema> = DeepReadonly<v.InferOutput<Schema>>;
type DeepReadonly<T> = T extends CallableFunction
  ? T
  : T extends object
    ? { readonly [Key in keyof T]: DeepReadonly<T[Key]> }
    : T;

const FAULTS_SHOWN = 20;

/**
 * Returns a copy of `value` without its unknown fields. If it is invalid, throws `refuse(faults)`. `faults` has one clause for each, such
 * as "`rules[0].for.share` must be a number from 0 to 100", and semicolons between them.
 */
export function parse<Schema extends v.GenericSchema>(
  schema: Schema,
  value: unknown,
  refuse: (faults: string) => Error,
): Parsed<Schema> {
  const { issues, output } = v.safeParse(schema, value, { message: defaultMessage });
  if (issues === undefined) return output as Parsed<Schema>;
  const describe = ({ path, message }: v.GenericIssue) =>
    `${formatPath(path?.map(({ key }) => key) ?? [])} ${message}`;
  const faults = [...new Set(issues.map(describe))];
  const more = faults.length > FAULTS_SHOWN ? [`and ${faults.length - FAULTS_SHOWN} more`] : [];
  throw refuse([...faults.slice(0, FAULTS_SHOWN), ...more].join("; "));
}

function defaultMessage({ type, expected, input }: v.GenericIssue): string {
  if (type === "string")
    return `must be a string${typeof input === "number" ? " (numbers need quotes)" : ""}`;
  if (type === "boolean") return "must be true or false";
  if (type === "array" || type === "tuple") return "must be a list";
  if (type === "picklist") return `must be ${expected?.replace(/[()"]/g, "").replaceAll("|", "or")}`;
  return `must be a valid ${type}`;
}

function formatPath(keys: readonly unknown[]): string {
  const steps = keys.map((key) =>
    typeof key === "string" && /^[\w-]+$/.test(key) ? `.${key}` : `[${JSON.stringify(key)}]`,
  );
  return keys.length === 0 ? "the content" : `\`${steps.join("").replace(/^\./, "")}\``;
}

/** The properties in which valibot's schemas keep the schemas of their contents. */
interface Container extends v.GenericSchema {
  readonly wrapped?: Container;
  readonly item?: Container;
  readonly value?: Container;
  readonly rest?: Container;
  readonly entries?: Readonly<Record<string, Container>>;
}

/** Returns a message for each field of the valid `value` that the schema does not know. It suggests a similar name if there is one. */
export function findUnknownFields(
  schema: Container,
  value: unknown,
  path: readonly unknown[] = [],
): string[] {
  if (schema.wrapped) return findUnknownFields(schema.wrapped, value, path);
  const { entries = {}, item, value: other = item ?? schema.rest } = schema;
  if (!(schema.entries || other) || typeof value !== "object" || value === null) return [];
  return Object.entries(value).flatMap(([name, member]) => {
    const inner = Object.hasOwn(entries, name) ? entries[name] : other;
    const at = [...path, item ? Number(name) : name];
    if (inner) return findUnknownFields(inner, member, at);
    return `unknown field ${formatPath(at)}${didYouMean(name, Object.keys(entries))}`;
  });
}

/** Use this in place of `v.object`. See `checkingEveryField`. */
export function object<const Entries extends v.ObjectEntries>(entries: Entries) {
  return checkingEveryField(v.object(entries), entries);
}

/** Use this in place of `v.objectWithRest`. Its type is loose, because an index signature in TypeScript would also bind the `entries`. */
export function objectWithRest(entries: v.ObjectEntries, rest: v.GenericSchema): v.GenericSchema<JsonObject> {
  return checkingEveryField(v.objectWithRest(entries, rest), entries, () => rest);
}

/** Use this in place of `v.record`. */
export function record<Value extends v.GenericSchema>(key: v.GenericSchema<string>, value: Value) {
  return checkingEveryField(v.record(key, value), {}, (name) => {
    const fault = findFault(key, name);
    return fault === undefined ? value : v.never(`has an invalid name: it ${fault}`);
  });
}

/**
 * valibot's schemas for objects also accept arrays, and skip fields named `constructor` or `prototype` without checking them. This returns
 * `schema` without those two flaws. `schemaOf` gives the schema for a field that is not in `entries`.
 */
function checkingEveryField<Schema extends v.GenericSchema>(
  schema: Schema,
  entries: v.ObjectEntries,
  schemaOf?: (name: string) => v.GenericSchema,
): Schema {
  const othersIn = (found: JsonObject) =>
    Object.keys(found).flatMap((name) =>
      schemaOf ? [[name, name === "__proto__" ? v.never("is not allowed") : schemaOf(name)]] : [],
    );
  const missing = ({ path }: v.ObjectIssue) =>
    `is missing: it ${findFault(entries[String(path?.[0].key)] ?? v.never(), undefined)}`;
  const checker = v.lazy((found) =>
    isJsonObject(found)
      ? v.object({ ...Object.fromEntries(othersIn(found)), ...entries }, missing)
      : v.never("must be an object"),
  );
  return { ...schema, "~run": checker["~run"].bind(checker) };
}

function findFault(schema: v.GenericSchema, value: unknown): string | undefined {
  return v.safeParse(schema, value, { message: defaultMessage }).issues?.[0].message;
}

/** A string that matches a pattern or satisfies a predicate. `what` describes it, such as "an IPv4 address". */
export function text(what: string, form: RegExp | ((text: string) => boolean)) {
  const check: v.GenericValidation<string> = form instanceof RegExp ? v.regex(form) : v.check(form);
  return v.message(v.pipe(v.string(), check), `must be ${what}`);
}

/** JSON text whose value has this `schema`. */
export function jsonText<Schema extends v.GenericSchema>(schema: Schema) {
  return v.pipe(v.string(), v.parseJson(undefined, "must be JSON"), schema);
}

/** A whole number from `min` to `max`, both included. */
export function integer(min: number, max = Number.MAX_SAFE_INTEGER) {
  const range = max === Number.MAX_SAFE_INTEGER ? `of at least ${min}` : `from ${min} to ${max}`;
  const schema = v.pipe(v.number(), v.integer(), v.minValue(min), v.maxValue(max));
  return v.message(schema, `must be a whole number ${range}`);
}

/** The name of a fleet, a site, an app or the like. See `plainName`. */
export const NAME = v.pipe(
  v.string(),
  v.regex(
    PLAIN_NAME,
    "must be 1 to 63 letters, digits, dots, dashes or underscores, and start with a letter or digit",
  ),
);
