// The package's main entry would load a native addon.
import { Decoder } from "cbor-x/decode";
import { Encoder } from "cbor-x/encode";
import { isTrivetError, TrivetError } from "../trivet-error.ts";

/**
 * Encodes and decodes one type of value, from a single description. The bytes are CBOR (RFC 8949), and equal values have equal bytes in
 * every process. Values that people or other programs read use JSON instead: see `json`.
 *
 * Use a codec only for a format that Trivet both writes and reads. To check JSON that it only reads, use `core/config/schema.ts`.
 *
 * Encoding and decoding both throw `malformed-message` for an invalid value, so no node can write a log entry that others cannot read.
 *
 * Fields and variants are identified by position: a struct is stored as an array, and the variant of a union or `oneOf` as an index. So
 * never reorder fields or variants. Add new ones at the end, and make a new field `optional`. A reader ignores unknown trailing fields.
 *
 * cbor-x allocates as much memory as a length header claims, so use `strict` for bytes from unauthenticated senders.
 */
export interface Codec<T> {
  encode(value: T): Buffer;
  decode(bytes: Uint8Array): T;
  /** Null if the bytes are malformed. */
  tryDecode(bytes: Uint8Array): T | null;
  /** Converts to the plain data that CBOR or JSON carries. */
  readonly write: (value: T) => unknown;
  readonly read: (wire: unknown) => T;
}

/** One codec for each field of `T`, in the order in which the fields are encoded. */
export type Fields<T> = { readonly [Name in keyof T]-?: Codec<T[Name]> };

/** The fields of each variant of `T`, by its `kind`. */
export type Variants<T extends { readonly kind: string }> = {
  readonly [Each in T as Each["kind"]]: Fields<Omit<Each, "kind">>;
};

/** These options disable the extensions of cbor-x, so that any CBOR decoder can read the result. */
const OPTIONS = { useRecords: false, structuredClone: false, mapsAsObjects: true, tagUint8Array: false };
const encoder = new Encoder(OPTIONS) as Encoder & { useBuffer(buffer: Buffer): void };
const decoder = new Decoder(OPTIONS);
const ENCODER_BYTES_MIN = 8_192;
const ENCODER_BYTES_MAX = 256 * 1024;

/** Turns plain data into bytes, and back. */
interface Syntax {
  readonly name: string;
  readonly print: (wire: unknown) => Buffer;
  readonly parse: (bytes: Uint8Array) => unknown;
}

const CBOR_SYNTAX: Syntax = {
  name: "CBOR",
  print: printCbor,
  parse: (bytes) => decoder.decode(bytes),
};

const JSON_SYNTAX: Syntax = {
  name: "JSON",
  print: (wire) => Buffer.from(JSON.stringify(wire)),
  parse: (bytes) => JSON.parse(Buffer.from(bytes).toString()),
};

function codecOf<T>(write: Codec<T>["write"], read: Codec<T>["read"], syntax = CBOR_SYNTAX): Codec<T> {
  const decode = (bytes: Uint8Array): T => read(parse(syntax, bytes));
  const tryDecode = (bytes: Uint8Array): T | null => unlessMalformed(decode, bytes, null);
  return { encode: (value) => syntax.print(write(value)), decode, tryDecode, write, read };
}

/** Encodes CBOR. cbor-x never shrinks its buffer, so that is replaced after a large value. */
function printCbor(wire: unknown): Buffer {
  const encoded = encoder.encode(wire);
  if (encoded.buffer.byteLength > ENCODER_BYTES_MAX)
    encoder.useBuffer(Buffer.allocUnsafeSlow(ENCODER_BYTES_MIN));
  return encoded;
}

function parse(syntax: Syntax, bytes: Uint8Array): unknown {
  try {
    return syntax.parse(bytes);
  } catch (cause) {
    return malformed(syntax.name, cause);
  }
}

function unlessMalformed<Input, T>(read: (input: Input) => T, input: Input, fallback: T): T {
  try {
    return read(input);
  } catch (error) {
    if (isTrivetError(error, "malformed-message")) return fallback;
    throw error;
  }
}

function malformed(expected: string, cause?: unknown): never {
  const message = `Malformed message: expected ${expected}. Check that all nodes run compatible releases.`;
  throw new TrivetError("malformed-message", message, { cause });
}

/** A codec that stores a valid value unchanged. `expected` describes valid values for the error message, such as "a whole number". */
export function checked<T>(expected: string, isValid: (value: unknown) => boolean): Codec<T> {
  const check = (value: unknown): T => (isValid(value) ? (value as T) : malformed(expected));
  return codecOf(check, check);
}

/** Narrows a codec to the values for which the predicate `holds` returns true. */
export function where<T>(codec: Codec<T>, expected: string, holds: (value: T) => boolean): Codec<T> {
  const check = (value: T): T => (holds(value) ? value : malformed(expected));
  return convert(codec, check, check);
}

/** A codec for `T` that stores it as `Stored`. */
export function convert<T, Stored>(
  codec: Codec<Stored>,
  store: (value: T) => Stored,
  restore: (stored: Stored) => T,
): Codec<T> {
  return codecOf(
    (value) => codec.write(store(value)),
    (wire) => restore(codec.read(wire)),
  );
}

/**
 * Returns bytes that are safe to keep. A small view of a large buffer is copied, because it would keep the whole buffer in memory.
 * The copy avoids Node's buffer pool for the same reason: there, a few bytes keep a whole block alive.
 */
export function ownBytes<Bytes extends Uint8Array>(view: Bytes): Bytes | Buffer {
  if (view.buffer.byteLength <= 2 * view.byteLength) return view;
  const copy = Buffer.allocUnsafeSlow(view.byteLength);
  copy.set(view);
  return copy;
}

const array = checked<readonly unknown[]>("an array", Array.isArray);
const string = checked<string>("a string", (value) => typeof value === "string");
/** Like `bytes`, but never copies, so the result may keep the whole input buffer in memory. */
export const view = checked<Uint8Array>("bytes", (value) => value instanceof Uint8Array);

export const bool = checked<boolean>("true or false", (value) => typeof value === "boolean");
export const int = checked<number>("an integer", Number.isSafeInteger);
export const uint = checked<number>("a whole number", (n) => Number.isSafeInteger(n) && (n as number) >= 0);
export const float = checked<number>("a number", Number.isFinite);
/** A 64-bit integer. It is a `number` if its magnitude is below 2^53, and a `bigint` otherwise. */
export const int64 = checked<number | bigint>("a 64-bit integer", (value) =>
  typeof value === "bigint" ? BigInt.asIntN(64, value) === value : Number.isSafeInteger(value),
);
/** A string. A lone surrogate is written as U+FFFD, in JSON as in CBOR, because UTF-8 cannot represent it. */
export const text = codecOf((value: string) => string.read(value).toWellFormed(), string.read);
export const bytes = codecOf(view.write, (wire) => ownBytes(view.read(wire)));

export function oneOf<const Word>(words: readonly Word[]): Codec<Word> {
  const unknown = (): never => malformed(`one of ${words.join(", ")}`);
  return codecOf(
    (word) => (words.includes(word) ? words.indexOf(word) : unknown()),
    (wire) => words[uint.read(wire)] ?? unknown(),
  );
}

export function nullable<T>(codec: Codec<T>): Codec<T | null> {
  return orElse(codec, null);
}

export function optional<T>(codec: Codec<T>): Codec<T | undefined> {
  return orElse(codec, undefined);
}

/** A last field that is never stored. */
export function omitted<T>(): Codec<T | undefined> {
  const nothing = (): undefined => undefined;
  return codecOf<T | undefined>(nothing, nothing);
}

function orElse<T, Missing>(codec: Codec<T>, missing: Missing): Codec<T | Missing> {
  return codecOf<T | Missing>(
    (value) => (value === missing ? missing : codec.write(value as T)),
    (wire) => (wire === missing ? missing : codec.read(wire)),
  );
}

export function list<T>(item: Codec<T>): Codec<readonly T[]> {
  return codecOf(
    (items) => items.map(item.write),
    (wire) => array.read(wire).map(item.read),
  );
}

/** Refers to a codec that is not defined yet, for a type that contains itself. */
export function lazy<T>(codec: () => Codec<T>): Codec<T> {
  return codecOf(
    (value) => codec().write(value),
    (wire) => codec().read(wire),
  );
}

/** Stored as a list of `[key, value]`. */
export function mapOf<T>(value: Codec<T>): Codec<ReadonlyMap<string, T>> {
  return convert(
    list(struct<{ key: string; value: T }>({ key: text, value })),
    (map) => Array.from(map, ([key, value]) => ({ key, value })),
    (pairs) => new Map(pairs.map(({ key, value }) => [key, value])),
  );
}

/** Stores the listed fields as an array and drops other properties. Missing optional fields stay missing, and take no space at the end. */
export function struct<T>(fields: Fields<T>): Codec<T> {
  // Use objects, because destructuring a pair runs an iterator until V8 has optimized this code, and every message passes through here.
  const names = Object.keys(fields) as (keyof T)[];
  const entries = names.map((name, nth) => ({ name, nth, codec: fields[name] }));
  const write = (value: T): unknown => {
    const items = entries.map(({ name, codec }) => codec.write(value[name]));
    while (items.length > 0 && items.at(-1) === undefined) items.pop();
    return items;
  };
  const read = (wire: unknown): T => {
    const items = array.read(wire);
    const value = {} as T;
    for (const { name, nth, codec } of entries) {
      const field = codec.read(items[nth]);
      if (field !== undefined) value[name] = field;
    }
    return value;
  };
  return codecOf(write, read);
}

/** A struct whose first field is the `kind`. */
export function union<T extends { readonly kind: string }>(variants: Variants<T>): Codec<T> {
  const kind = oneOf(Object.keys(variants));
  const structs = new Map(
    Object.entries<object>(variants).map(([name, fields]) => [name, struct({ kind, ...fields }) as unknown]),
  ) as ReadonlyMap<string, Codec<T>>;
  const structOf = (name: string): Codec<T> => structs.get(name) ?? malformed("a known kind");
  return codecOf(
    (value) => structOf(value.kind).write(value),
    (wire) => structOf(kind.read(array.read(wire)[0])).read(wire),
  );
}

/**
 * Makes `decode` safe for bytes from unauthenticated senders: it never allocates memory for a length that the input merely claims, and
 * accepts only what `encode` produces. `strict` must be the outermost codec. It supports whole numbers, bytes, text, null, lists and
 * structs.
 */
export function strict<T>(codec: Codec<T>): Codec<T> {
  return codecOf(codec.write, codec.read, { ...CBOR_SYNTAX, parse: parseStrictly });
}

/** The most CBOR items that a `strict` message may contain. This limits both the parsing work and the depth of nesting. */
const STRICT_ITEMS_MAX = 128;

function parseStrictly(bytes: Uint8Array): unknown {
  const input = Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  let at = 0;
  let items = 0;
  const take = (length: number): Buffer => {
    at += length;
    return at <= input.length ? input.subarray(at - length, at) : malformed("more bytes");
  };
  const readItem = (): unknown => {
    const head = take(1).readUInt8();
    if (head === 0xf6) return null;
    // cbor-x writes integers of 2^32 and above as floats.
    if (head === 0xfb) return take(8).readDoubleBE();
    const major = head >> 5;
    const size = head & 31;
    const argument = size < 24 ? size : take(1 << (size - 24)).readUIntBE(0, 1 << (size - 24));
    if (major === 0) return argument;
    if (major === 2) return take(argument);
    if (major === 3) return take(argument).toString();
    items += argument;
    return major === 4 && items <= STRICT_ITEMS_MAX
      ? Array.from({ length: argument }, readItem)
      : malformed("a short array");
  };
  const wire = readItem();
  return printCbor(wire).equals(input) ? wire : malformed("the shortest encoding");
}

/**
 * Makes `encode` and `decode` use JSON. `json` must be the outermost codec, and cannot contain `bytes` or `int64`. Use `object` and
 * `literal` in place of `struct` and `oneOf`, so that the text has names instead of positions.
 */
export function json<T>(codec: Codec<T>): Codec<T> {
  return codecOf(codec.write, codec.read, JSON_SYNTAX);
}

export type JsonObject = Readonly<Record<string, unknown>>;

export function isJsonObject(value: unknown): value is JsonObject {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** Returns `value` if it is an object or an array, and otherwise an object without fields. */
export function fieldsOf(value: unknown): JsonObject {
  return typeof value === "object" && value !== null ? (value as JsonObject) : {};
}

/** Parses a JSON object from text or UTF-8 bytes. Returns null for any other input, and never throws. */
export function parseJsonObject(input: string | Uint8Array): JsonObject | null {
  try {
    const value = JSON.parse(typeof input === "string" ? input : Buffer.from(input).toString());
    return isJsonObject(value) ? value : null;
  } catch {
    return null;
  }
}

/** An object whose fields are not checked. */
export const anyObject = checked<JsonObject>("an object", isJsonObject);

export function literal<const Word>(words: readonly Word[]): Codec<Word> {
  return checked(`one of ${words.join(", ")}`, (value) => words.includes(value as Word));
}

/** Stores fields by name. Encoding and decoding both drop other properties, and a missing optional field stays missing. */
export function object<T>(fields: Fields<T>): Codec<T> {
  const entries = Object.entries<Codec<unknown>>(fields as Record<string, Codec<unknown>>);
  const mapFields = (direction: "write" | "read", source: unknown): unknown => {
    const found = anyObject.read(source);
    const mapped = entries.map(([name, codec]) => [name, codec[direction](found[name])]);
    return Object.fromEntries(mapped.filter(([, field]) => field !== undefined));
  };
  return codecOf(
    (value) => mapFields("write", value),
    (wire) => mapFields("read", wire) as T,
  );
}

/** Adds the field `format` to an `object`. A value of any other format is malformed. */
export function withFormat<T>(format: number, codec: Codec<T>): Codec<T> {
  return codecOf(
    (value) => ({ format, ...anyObject.read(codec.write(value)) }),
    (wire) => (anyObject.read(wire)["format"] === format ? codec.read(wire) : malformed(`format ${format}`)),
  );
}

/** Reads a missing or malformed value as `fallback`. */
export function withDefault<T>(codec: Codec<T>, fallback: NoInfer<T>): Codec<T> {
  // Check for a missing value first. That case is common, and creating an error for it would be slow.
  const read = (wire: unknown): T =>
    wire === undefined ? fallback : unlessMalformed(codec.read, wire, fallback);
  return codecOf(codec.write, read);
}

/** An `object` whose `read` never fails: each missing or malformed field is taken from `defaults`. */
export function lenientObject<T>(fields: Fields<T>, defaults: NoInfer<T>): Codec<T> {
  const entries = Object.entries(fields) as [keyof T, Codec<T[keyof T]>][];
  const lenient = entries.map(([name, codec]) => [name, withDefault(codec, defaults[name])]);
  return withDefault(object<T>(Object.fromEntries(lenient)), defaults);
}

/** A `list` whose `read` skips malformed items. */
export function lenientList<T>(item: Codec<T>): Codec<readonly T[]> {
  const read = (wire: unknown): readonly T[] =>
    array.read(wire).flatMap((each) => unlessMalformed((one) => [item.read(one)], each, []));
  return codecOf(list(item).write, read);
}
