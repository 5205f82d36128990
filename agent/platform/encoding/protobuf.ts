import protobuf, { type Long, type Writer } from "protobufjs/minimal.js";
import { messageOf, TrivetError } from "../trivet-error.ts";

/**
 * Declares Protocol Buffers (proto3) messages as tables, from which TypeScript infers their types. Unknown fields are skipped, and missing
 * fields get their type's default value (protobuf.dev/programming-guides/encoding).
 *
 * `protobufjs` reads and writes the wire format. Its reflection API is not used, because that cannot limit the number of fields, does not
 * know BigInt, and keeps default values on a prototype, where a spread loses them.
 */

/** A 64-bit integer. It is a BigInt if a number would lose precision. */
export type Integer = number | bigint;

const VARINT = 0;
const BYTES = 2;

interface Kind<T> {
  readonly wire: typeof VARINT | typeof BYTES;
  readonly empty: T;
  readonly message?: () => Message<unknown>;
  write(value: T, writer: Writer): void;
  read(reader: BoundedReader): T;
}

export interface Field<T> {
  readonly number: number;
  readonly kind: Kind<unknown>;
  readonly isRepeated: boolean;
  /** Never set. This property exists only so that TypeScript can infer `T`. */
  readonly as?: T;
}

/** The nesting limit. It is deeper than any legitimate message, but shallow enough not to overflow the stack. */
const DEPTH_MAX = 64;

function scalar<T>(kind: Kind<T>): (number: number) => Field<T> {
  return (number) => ({ number, kind, isRepeated: false });
}

export const int = scalar<Integer>({
  wire: VARINT,
  empty: 0,
  write: (value, writer) => writer.int64(toLong(value)),
  read: (reader) => fromLong(reader.int64()),
});
export const bool = scalar<boolean>({
  wire: VARINT,
  empty: false,
  write: (value, writer) => writer.bool(value),
  read: (reader) => reader.bool(),
});
export const bytes = scalar<Uint8Array>({
  wire: BYTES,
  empty: new Uint8Array(0),
  write: (value, writer) => writer.bytes(value),
  read: (reader) => reader.bytes(),
});
export const text = scalar<string>({
  wire: BYTES,
  empty: "",
  write: (value, writer) => writer.string(value),
  read: (reader) => reader.string(),
});

/** Declares a field that holds a message. An absent field decodes as null. `message` is a function so that messages can be recursive. */
export function nested<T>(number: number, message: () => Message<T>): Field<T | null> {
  const kind: Kind<T | null> = {
    wire: BYTES,
    empty: null,
    message,
    write: (value: T, writer) => message().write(value, writer.fork()).ldelim(),
    read: (reader) => message().read(reader.inner()),
  };
  return { number, kind, isRepeated: false };
}

export function repeated<T>(field: Field<T>): Field<readonly NonNullable<T>[]> {
  return { number: field.number, kind: field.kind, isRepeated: true };
}

/** Declares a message. Its fields are encoded in the order in which they are listed. */
export function message<T extends object>(
  fields: { readonly [Name in keyof T]-?: Field<T[Name]> },
): Message<T> {
  return new Message(Object.entries(fields));
}

/** A writer is reused unless it has grown large, because growing a new one's buffer costs more than the encoding. There is at most one. */
const idleWriters: Writer[] = [];
const REUSED_BYTES_MAX = 1024 * 1024;

type NamedField = readonly [name: string, Field<unknown>];

/** The codec for messages of type `T`. */
export class Message<T> {
  readonly fields: readonly NamedField[];
  readonly #byNumber: ReadonlyMap<number, NamedField>;

  constructor(fields: readonly NamedField[]) {
    this.fields = fields;
    this.#byNumber = new Map(fields.map((entry) => [entry[1].number, entry]));
  }

  /** Returns the message in its own ArrayBuffer, so that it can be transferred to another thread without unrelated data. */
  encode(value: Partial<T>): Uint8Array<ArrayBuffer> {
    const writer = idleWriters.pop() ?? protobuf.Writer.create();
    this.write(value, writer);
    const encoded = writer.finishInto(new Uint8Array(writer.pos));
    if (encoded.byteLength <= REUSED_BYTES_MAX) idleWriters.push(writer.reset());
    return encoded;
  }

  /** Throws `malformed-protobuf` for invalid input, or for more than `fieldsMax` fields including nested ones. */
  decode(encoded: Uint8Array, fieldsMax = Infinity): T {
    try {
      return this.read(new BoundedReader(encoded, 0, { fields: fieldsMax }));
    } catch (cause) {
      throw new TrivetError("malformed-protobuf", `Malformed protobuf message: ${messageOf(cause)}.`, {
        cause,
      });
    }
  }

  write(value: Partial<T>, writer: Writer): Writer {
    for (const [name, { number, kind, isRepeated }] of this.fields) {
      const found = (value as Record<string, unknown>)[name];
      if (found === undefined || isEmpty(found)) continue;
      for (const each of isRepeated ? (found as readonly unknown[]) : [found])
        kind.write(each, writer.uint32(number * 8 + kind.wire));
    }
    return writer;
  }

  read(reader: BoundedReader): T {
    const value: Record<string, unknown> = {};
    for (const [name, { kind, isRepeated }] of this.fields) value[name] = isRepeated ? [] : kind.empty;
    while (reader.pos < reader.len) {
      const tag = reader.tag();
      const number = tag >>> 3;
      const wire = tag & 7;
      const [name = "", field] = this.#byNumber.get(number) ?? [];
      if (field === undefined) reader.skipType(wire, 0, number);
      else if (field.isRepeated) readRepeated(reader, wire, field.kind, value[name] as unknown[]);
      else if (wire === field.kind.wire) value[name] = field.kind.read(reader);
      else throw new Error(`field ${number} has the wrong type`);
    }
    return value as T;
  }
}

/** Repeated numbers may be packed or unpacked. */
function readRepeated(reader: BoundedReader, wire: number, kind: Kind<unknown>, values: unknown[]): void {
  if (wire === kind.wire) values.push(kind.read(reader));
  else if (wire !== BYTES) throw new Error("a repeated field has the wrong type");
  else
    for (const packed = reader.inner(); packed.pos < packed.len; packed.countField())
      values.push(kind.read(packed));
}

/** Limits the nesting and the number of fields. */
class BoundedReader extends protobuf.Reader {
  readonly #depth: number;
  /** How many more fields may be read. The readers of nested messages share this counter. */
  readonly #left: { fields: number };

  constructor(encoded: Uint8Array, depth: number, left: { fields: number }) {
    super(encoded);
    if (depth > DEPTH_MAX) throw new Error(`nesting exceeds ${DEPTH_MAX} levels`);
    this.#depth = depth;
    this.#left = left;
  }

  override tag(): number {
    this.countField();
    return super.tag();
  }

  countField(): void {
    if (--this.#left.fields < 0) throw new Error("too many fields");
  }

  inner(): BoundedReader {
    return new BoundedReader(this.bytes(), this.#depth + 1, this.#left);
  }
}

/** Throws a `RangeError` unless `value` is an integer. */
function toLong(value: Integer): number | Long {
  if (Number.isSafeInteger(value)) return Number(value);
  const bits = BigInt.asIntN(64, BigInt(value));
  return { low: Number(BigInt.asIntN(32, bits)), high: Number(bits >> 32n), unsigned: false };
}

function fromLong({ low, high }: Long): Integer {
  const number = high * 2 ** 32 + (low >>> 0);
  return Number.isSafeInteger(number) ? number : (BigInt(high) << 32n) + BigInt(low >>> 0);
}

/** Whether `value` is the default for its type. proto3 does not encode default values. */
function isEmpty(value: unknown): boolean {
  if (value instanceof Uint8Array) return value.byteLength === 0;
  return value === null || value === "" || value === false || value === 0 || value === 0n;
}
