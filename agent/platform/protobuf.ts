import { TrivetError } from "./trivet-error.ts";

/**
 * A table-driven Protocol Buffers (proto3) codec. Unknown fields are skipped, and missing fields get their type's default value
 * (protobuf.dev/programming-guides/encoding).
 */

/** A 64-bit integer. It is a BigInt if a number would lose precision. */
export type Integer = number | bigint;

type WireType = 0 | 1 | 2 | 5;
const [VARINT, FIXED64, BYTES, FIXED32] = [0, 1, 2, 5] as const;

interface Kind<T> {
  readonly wire: WireType;
  readonly empty: T;
  readonly message?: () => Message<unknown>;
  write(value: T, writer: Writer): void;
  read(reader: Reader): T;
}

export interface Field<T> {
  readonly number: number;
  readonly kind: Kind<unknown>;
  readonly isRepeated: boolean;
  /** Never set. This property exists only so that TypeScript can infer `T`. */
  readonly as?: T;
}

/** The codec for messages of type `T`. */
export interface Message<T> {
  readonly fields: readonly (readonly [name: string, Field<unknown>])[];
  encode(value: Partial<T>): Uint8Array<ArrayBuffer>;
  /** Throws `malformed-protobuf` for invalid input, or for more than `fieldsMax` fields including nested ones. */
  decode(bytes: Uint8Array, fieldsMax?: number): T;
}

/** The nesting limit. It is deeper than any legitimate message, but shallow enough not to overflow the stack. */
const DEPTH_MAX = 64;

const INTEGER: Kind<Integer> = {
  wire: VARINT,
  empty: 0,
  write: (value, writer) => writer.varint(value),
  read: (reader) => reader.varint(),
};
const BOOLEAN: Kind<boolean> = {
  wire: VARINT,
  empty: false,
  write: (value, writer) => writer.varint(value ? 1 : 0),
  read: (reader) => reader.varint() !== 0,
};
const NO_BYTES = new Uint8Array(0);
const BLOB: Kind<Uint8Array> = {
  wire: BYTES,
  empty: NO_BYTES,
  write: (value, writer) => writer.bytes(value),
  read: (reader) => reader.bytes(),
};
const TEXT: Kind<string> = {
  wire: BYTES,
  empty: "",
  write: (value, writer) => writer.bytes(Buffer.from(value)),
  read: (reader) => Buffer.from(reader.bytes()).toString(),
};

const one = <T>(kind: Kind<T>) => {
  return (number: number): Field<T> => ({ number, kind: kind as Kind<unknown>, isRepeated: false });
};
export const int = one(INTEGER);
export const bool = one(BOOLEAN);
export const bytes = one(BLOB);
export const text = one(TEXT);

/** Declares a field that holds a message. An absent field decodes as null. `message` is a function so that messages can be recursive. */
export function nested<T>(number: number, message: () => Message<T>): Field<T | null> {
  return { number, kind: kindOf(message) as Kind<unknown>, isRepeated: false };
}

export function repeated<T>(field: Field<T>): Field<readonly NonNullable<T>[]> {
  return { number: field.number, kind: field.kind, isRepeated: true };
}

function kindOf<T>(message: () => Message<T>): Kind<T | null> {
  return {
    wire: BYTES,
    empty: null,
    message,
    write: (value, writer) => writer.inner(() => (message() as TableMessage<T>).write(value ?? {}, writer)),
    read: (reader) => (message() as TableMessage<T>).read(reader.inner()),
  };
}

export function message<T extends object>(
  fields: { readonly [Name in keyof T]-?: Field<T[Name]> },
): Message<T> {
  return new TableMessage<T>(Object.entries(fields) as [string, Field<unknown>][]);
}

class TableMessage<T> implements Message<T> {
  readonly fields: readonly (readonly [string, Field<unknown>])[];
  readonly #byNumber: ReadonlyMap<number, readonly [string, Field<unknown>]>;

  constructor(fields: readonly (readonly [string, Field<unknown>])[]) {
    this.fields = fields;
    this.#byNumber = new Map(fields.map((entry) => [entry[1].number, entry]));
  }

  encode(value: Partial<T>): Uint8Array<ArrayBuffer> {
    const writer = new Writer();
    this.write(value, writer);
    return writer.finish();
  }

  write(value: Partial<T>, writer: Writer): void {
    for (const [name, { number, kind, isRepeated }] of this.fields) {
      const found = (value as Record<string, unknown>)[name];
      if (found === undefined || isEmpty(found)) continue;
      for (const each of isRepeated ? (found as readonly unknown[]) : [found]) {
        writer.varint(number * 8 + kind.wire);
        kind.write(each, writer);
      }
    }
  }

  decode(encoded: Uint8Array, fieldsMax = Infinity): T {
    return this.read(new Reader(encoded, 0, { fields: fieldsMax }));
  }

  read(reader: Reader): T {
    const value: Record<string, unknown> = {};
    for (const [name, { kind, isRepeated }] of this.fields) value[name] = isRepeated ? [] : kind.empty;
    while (reader.nextField()) {
      const tag = Number(reader.varint());
      const wire = tag % 8;
      const [name, field] = this.#byNumber.get(Math.floor(tag / 8)) ?? [];
      const kind = field?.kind;
      if (name === undefined || field === undefined || kind === undefined) reader.skip(wire);
      else if (field.isRepeated) this.#readRepeated(reader, wire, kind, value[name] as unknown[]);
      else if (wire === kind.wire) value[name] = kind.read(reader);
      else throw malformed(`field ${field.number} has the wrong type`);
    }
    return value as T;
  }

  /** Repeated numbers may be packed or unpacked. */
  #readRepeated(reader: Reader, wire: number, kind: Kind<unknown>, values: unknown[]): void {
    if (wire === kind.wire) values.push(kind.read(reader));
    else if (wire === BYTES)
      for (const packed = reader.inner(); packed.nextField(); ) values.push(kind.read(packed));
    else throw malformed("a repeated field has the wrong type");
  }
}

class Reader {
  readonly #bytes: Uint8Array;
  readonly #depth: number;
  /** How many more fields may be read. The readers of nested messages share this counter. */
  readonly #left: { fields: number };
  #at = 0;

  constructor(encoded: Uint8Array, depth: number, left: { fields: number }) {
    if (depth > DEPTH_MAX) throw malformed(`nesting exceeds ${DEPTH_MAX} levels`);
    this.#bytes = encoded;
    this.#depth = depth;
    this.#left = left;
  }

  /** Counts the next field against the field limit. Returns false at the end of the message. */
  nextField(): boolean {
    if (this.#at >= this.#bytes.byteLength) return false;
    this.#left.fields -= 1;
    if (this.#left.fields < 0) throw malformed("too many fields");
    return true;
  }

  /** Reads a signed 64-bit varint. A negative value takes ten bytes. */
  varint(): Integer {
    let low = 0;
    for (let shift = 0; shift < 28; shift += 7) {
      const byte = this.#next();
      low += (byte & 0x7f) * 2 ** shift;
      if (byte < 0x80) return low;
    }
    let value = BigInt(low);
    for (let shift = 28n; shift < 70n; shift += 7n) {
      const byte = this.#next();
      value += BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return fromBigInt(BigInt.asIntN(64, value));
    }
    throw malformed("a varint is too long");
  }

  bytes(): Uint8Array {
    const length = Number(this.varint());
    const start = this.#at;
    this.#move(length);
    return this.#bytes.subarray(start, this.#at);
  }

  inner(): Reader {
    return new Reader(this.bytes(), this.#depth + 1, this.#left);
  }

  skip(wire: number): void {
    if (wire === VARINT) this.varint();
    else if (wire === BYTES) this.bytes();
    else if (wire === FIXED64) this.#move(8);
    else if (wire === FIXED32) this.#move(4);
    else throw malformed("a field has an unknown wire type");
  }

  #next(): number {
    const byte = this.#bytes[this.#at];
    if (byte === undefined) throw malformed("the data is truncated");
    this.#at += 1;
    return byte;
  }

  #move(length: number): void {
    if (!(length >= 0 && length <= this.#bytes.byteLength - this.#at))
      throw malformed("the data is truncated");
    this.#at += length;
  }
}

/** Collects the parts of a message and joins them at the end, so that each part is copied only once, however deeply it is nested. */
class Writer {
  /** Each part is a single byte or an array of bytes. */
  readonly #parts: (number | ArrayLike<number>)[] = [];
  #length = 0;

  varint(value: Integer): void {
    this.#put(this.#parts.length, encodeVarint(value));
  }

  bytes(value: Uint8Array): void {
    this.varint(value.byteLength);
    this.#put(this.#parts.length, value);
  }

  /** Writes the output of `write` with a length prefix. */
  inner(write: () => void): void {
    const place = this.#parts.push(NO_BYTES) - 1;
    const start = this.#length;
    write();
    this.#put(place, encodeVarint(this.#length - start));
  }

  /** Returns the message in its own ArrayBuffer, so that it can be transferred to another thread without unrelated data. */
  finish(): Uint8Array<ArrayBuffer> {
    const joined = new Uint8Array(this.#length);
    let end = 0;
    for (const part of this.#parts) {
      if (typeof part === "number") joined[end] = part;
      else joined.set(part, end);
      end += typeof part === "number" ? 1 : part.length;
    }
    return joined;
  }

  #put(place: number, part: number | ArrayLike<number>): void {
    this.#parts[place] = part;
    this.#length += typeof part === "number" ? 1 : part.length;
  }
}

/** Returns the encoded bytes, or a plain number if there is only one byte. */
function encodeVarint(value: Integer): number | readonly number[] {
  if (value >= 0 && value < 0x80) return Number(value);
  // BigInt arithmetic is slow, so split a large value into its low 28 bits (four encoded bytes) and the rest. Both fit into numbers.
  const whole =
    Number.isSafeInteger(value) && value > 0 ? value : fromBigInt(BigInt.asUintN(64, BigInt(value)));
  const isLarge = typeof whole === "bigint";
  const low = isLarge ? Number(whole & 0xfffffffn) : 0;
  const encoded = isLarge ? [0, 7, 14, 21].map((shift) => ((low >> shift) & 0x7f) | 0x80) : [];
  let rest = isLarge ? Number(whole >> 28n) : whole;
  for (; rest > 0x7f; rest = Math.floor(rest / 0x80)) encoded.push((rest % 0x80) | 0x80);
  encoded.push(rest);
  return encoded;
}

function fromBigInt(value: bigint): Integer {
  const number = Number(value);
  return Number.isSafeInteger(number) ? number : value;
}

/** Whether `value` is the default for its type. proto3 does not encode default values. */
function isEmpty(value: unknown): boolean {
  if (value instanceof Uint8Array) return value.byteLength === 0;
  return value === null || value === "" || value === false || value === 0 || value === 0n;
}

function malformed(why: string): TrivetError {
  return new TrivetError("malformed-protobuf", `Malformed protobuf message: ${why}.`);
}
