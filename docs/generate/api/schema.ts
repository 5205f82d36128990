import { markdownTable } from "../page.ts";

/** The part of JSON Schema 2020-12 that the reference uses. A schema with a `title` is listed once, and referred to elsewhere. */
export interface JsonSchema {
  readonly title?: string;
  readonly description?: string;
  readonly type?: string | readonly string[];
  readonly enum?: readonly unknown[];
  readonly items?: JsonSchema;
  readonly properties?: Readonly<Record<string, JsonSchema>>;
  readonly required?: readonly string[];
  readonly additionalProperties?: JsonSchema;
  readonly anyOf?: readonly JsonSchema[];
}

/**
 * The schema of exactly the type `T`. The member `describes` exists only for the compiler. Because of it, `npm run check` fails if one of
 * the agent's types gains or loses a field, a null or a member of a union, until its schema follows.
 */
export interface Schema<T> extends JsonSchema {
  readonly describes?: (value: T) => T;
}

export type Fields<T> = { readonly [Name in keyof T]-?: Schema<T[Name]> };

export const text = (description = ""): Schema<string> => ({ description, type: "string" });
export const integer = (description = ""): Schema<number> => ({ description, type: "integer" });
export const number = (description = ""): Schema<number> => ({ description, type: "number" });
export const boolean = (description = ""): Schema<boolean> => ({ description, type: "boolean" });
export const alwaysTrue = (description = ""): Schema<true> => ({
  description,
  type: "boolean",
  enum: [true],
});

export function oneOf<const T extends string>(description: string, words: readonly T[]): Schema<NoInfer<T>> {
  return { description, type: "string", enum: words };
}

export function list<T>(description: string, items: Schema<T>): Schema<readonly T[]> {
  return { description, type: "array", items };
}

export function texts(description = ""): Schema<readonly string[]> {
  return list(description, text());
}

/** An object with any keys. */
export function map<T>(description: string, values: Schema<T>): Schema<Readonly<Record<string, T>>> {
  return { description, type: "object", additionalProperties: values };
}

export function nullable<T>(schema: Schema<T>): Schema<T | null> {
  const { describes: _, ...plain } = schema;
  if (plain.title !== undefined) return { anyOf: [schema, { type: "null" }] };
  return { ...plain, type: [String(plain.type), "null"], ...(plain.enum && { enum: [...plain.enum, null] }) };
}

/** Marks a field that may be absent. */
export function optional<T>(schema: Schema<T>): Schema<T | undefined> {
  const { describes: _, ...plain } = schema;
  const marked = { ...plain, isOptional: true };
  return marked;
}

/** An object for which the agent has no type. */
export function shape(description: string, fields: Readonly<Record<string, JsonSchema>>): JsonSchema {
  const required = Object.keys(fields).filter((name) => !("isOptional" in (fields[name] ?? {})));
  return { description, type: "object", properties: fields, required };
}

/** An object of the agent's type `T`. */
export function object<T>(description: string, fields: NoInfer<Fields<T>>): Schema<T> {
  return shape(description, fields);
}

export function either(description: string, ...anyOf: readonly JsonSchema[]): JsonSchema {
  return { description, anyOf };
}

export function named<Named extends JsonSchema>(title: string, schema: Named): Named {
  return { title, ...schema };
}

/** Returns the schemas with a title that these schemas are or contain, by title. */
export function findNamed(schemas: readonly JsonSchema[]): ReadonlyMap<string, JsonSchema> {
  return new Map(
    schemas.flatMap((schema) => {
      const { title, properties = {}, items, additionalProperties, anyOf = [] } = schema;
      const parts = [Object.values(properties), items ?? [], additionalProperties ?? [], anyOf].flat();
      return [...(title === undefined ? [] : [[title, schema] as const]), ...findNamed(parts)];
    }),
  );
}

/** Returns the type in Markdown. A schema with a title becomes a link to the heading of that name. */
export function formatType(schema: JsonSchema): string {
  const { title, anyOf, items, additionalProperties, enum: words, type = "any JSON" } = schema;
  if (title !== undefined) return `[${title}](#${title.toLowerCase()})`;
  if (anyOf !== undefined) return anyOf.map(formatType).join(" or ");
  if (words !== undefined) return words.map((word) => `\`${word}\``).join(", ");
  const inner = items ?? additionalProperties;
  const [first, ...others] = [type].flat();
  const element = inner?.anyOf && !inner.title ? `(${formatType(inner)})` : inner && formatType(inner);
  const outer = element === undefined ? first : `${items ? "array" : "map"} of ${element}`;
  return [outer, ...others].join(" or ");
}

/** Returns a Markdown table of an object's fields, including those of nested objects without a title. Empty if there are none. */
export function formatFields(schema: JsonSchema): string {
  const rows = listFields(schema, "");
  return rows.length === 0 ? "" : markdownTable(["Field", "Type", "Description"], rows);
}

function listFields(schema: JsonSchema, path: string): readonly (readonly string[])[] {
  const { items, properties = {}, required = [] } = schema;
  if (items !== undefined) return items.title === undefined ? listFields(items, `${path}[]`) : [];
  return Object.entries(properties).flatMap(([name, field]) => {
    const inner = path === "" ? name : `${path}.${name}`;
    const type = `${formatType(field)}${required.includes(name) ? "" : " (optional)"}`;
    const description = field.description ?? field.anyOf?.[0]?.description ?? "";
    return [
      [`\`${inner}\``, type, description],
      ...(field.title === undefined ? listFields(field, inner) : []),
    ];
  });
}
