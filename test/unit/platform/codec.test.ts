import { isDeepStrictEqual } from "node:util";
import { t } from "tap";
import {
  bool,
  bytes,
  type Codec,
  int,
  int64,
  json,
  lenientList,
  lenientObject,
  list,
  literal,
  mapOf,
  nullable,
  object,
  oneOf,
  optional,
  struct,
  text,
  uint,
  union,
  where,
  withFormat,
} from "../../../agent/platform/encoding/codec.ts";
import { checksummedJson } from "../../../agent/platform/files/atomic-file.ts";
import { fc } from "../../harness/fast-check.ts";
import { RAW } from "../../harness/raw-cbor.ts";

/** A codec, and a generator of valid values for it. */
interface Schema {
  readonly codec: Codec<unknown>;
  readonly values: fc.Arbitrary<unknown>;
}

function schema<T>(codec: Codec<T>, values: fc.Arbitrary<unknown>): Schema {
  return { codec: codec as Codec<unknown>, values };
}

const MALFORMED = { code: "malformed-message" };

const { any: schemas } = fc.letrec<{ any: Schema }>((tie) => ({
  any: fc.oneof(
    { maxDepth: 3 },
    fc.constantFrom(
      schema(bool, fc.boolean()),
      schema(int, fc.maxSafeInteger()),
      schema(uint, fc.maxSafeNat()),
      schema(int64, fc.constantFrom(-1, 2n ** 63n - 1n, -(2n ** 63n))),
      schema(text, fc.string({ unit: "binary" })),
      schema(
        bytes,
        fc.uint8Array().map((each) => Buffer.from(each)),
      ),
      schema(oneOf(["a", "b"]), fc.constantFrom("a", "b")),
    ),
    tie("any").map(({ codec, values }) => schema(nullable(codec), fc.option(values))),
    tie("any").map(({ codec, values }) => schema(list(codec), fc.array(values, { maxLength: 3 }))),
    tie("any").map(({ codec, values }) =>
      schema(
        mapOf(codec),
        fc.array(fc.tuple(fc.string(), values), { maxLength: 3 }).map((pairs) => new Map(pairs)),
      ),
    ),
    fc.tuple(tie("any"), tie("any")).map(([a, b]) =>
      schema(
        union<{ kind: "none" } | { kind: "some"; first?: unknown; second: unknown; third?: unknown }>({
          none: {},
          some: { first: optional(a.codec), second: b.codec, third: optional(a.codec) },
        }),
        fc.oneof(
          fc.constant({ kind: "none" }),
          fc.record(
            { kind: fc.constant("some"), first: a.values, second: b.values, third: a.values },
            { requiredKeys: ["kind", "second"], noNullPrototype: true },
          ),
        ),
      ),
    ),
  ),
}));
const samples = schemas.chain(({ codec, values }) => values.map((value) => ({ codec, value })));

t.test("decode() returns what encode() was given, for any combination of codecs", async (t) => {
  const survives = fc.property(samples, ({ codec, value }) =>
    isDeepStrictEqual(codec.decode(codec.encode(value)), value),
  );
  await t.resolves(fc.assert(survives, { numRuns: 2_000 }));
});

t.test("corrupt bytes are either malformed or a valid value, and never crash the reader", async (t) => {
  const isHandled = fc.property(samples, fc.nat(), fc.nat(255), ({ codec, value }, place, byte) => {
    const corrupt = Buffer.from(codec.encode(value));
    corrupt[place % corrupt.length] = byte;
    const decoded = codec.tryDecode(corrupt);
    if (decoded !== null) codec.encode(decoded);
  });
  await t.resolves(fc.assert(isHandled, { numRuns: 2_000 }));
});

t.test("an invalid value is rejected in both directions", async (t) => {
  const cases: readonly (readonly [Codec<never> | object, readonly unknown[]])[] = [
    [uint, [-1, 0.5, 2 ** 53, "1", null, undefined]],
    [int64, [0.5, 2n ** 63n]],
    [text, [1, Buffer.from("a")]],
    [bytes, ["a", [1]]],
    [oneOf(["a", "b"]), ["c", 2]],
    [list(uint), [[1, "2"]]],
    [where(uint, "an even number", (value) => value % 2 === 0), [1]],
  ];
  for (const [each, values] of cases) {
    const codec = each as Codec<unknown>;
    for (const value of values) {
      t.throws(() => codec.encode(value), MALFORMED);
      t.throws(() => codec.decode(RAW.encode(value)), MALFORMED);
    }
  }
  t.throws(() => uint.decode(Uint8Array.of(0x9f)), MALFORMED, "truncated CBOR");
});

t.test("a struct can gain an optional field at its end", async (t) => {
  const before = struct({ id: uint });
  const after = struct<{ id: number; note?: string }>({ id: uint, note: optional(text) });
  t.strictSame(after.encode({ id: 1 }), before.encode({ id: 1 }), "digests stay equal while it is unused");
  t.strictSame(after.decode(before.encode({ id: 1 })), { id: 1 });
  t.strictSame(before.decode(after.encode({ id: 1, note: "new" })), { id: 1 });
});

t.test("text replaces a lone surrogate", async (t) => {
  t.equal(text.decode(text.encode("a\ud800")), "a\ufffd");
});

t.test("bytes do not keep a large buffer alive", async (t) => {
  const packet = Buffer.alloc(65_536);
  const encoded = bytes.encode(Uint8Array.of(1, 2));
  packet.set(encoded);
  t.not(bytes.decode(packet.subarray(0, encoded.length)).buffer, packet.buffer);
});

t.test("encode() does not keep the buffer of a large value", async (t) => {
  const large = Buffer.alloc(4_000_000, 1);
  const encoded = bytes.encode(large);
  t.ok(uint.encode(1).buffer.byteLength < large.length);
  t.ok(large.equals(bytes.decode(encoded)));
});

interface Box {
  readonly role: "voter" | "spare";
  readonly note?: string;
}

const box = object<Box>({ role: literal(["voter", "spare"]), note: optional(text) });

t.test("json() stores fields and literals by name, and ignores unknown fields", async (t) => {
  const codec = json(withFormat(1, box));
  t.equal(codec.encode({ role: "spare" }).toString(), '{"format":1,"role":"spare"}');
  t.strictSame(codec.decode(Buffer.from('{"role":"voter","new":1,"format":1}')), { role: "voter" });
  for (const wrong of [
    "{",
    "null",
    "[]",
    '{"format":1}',
    '{"format":1,"role":0}',
    '{"format":2,"role":"voter"}',
  ])
    t.throws(() => codec.decode(Buffer.from(wrong)), MALFORMED, wrong);
});

t.test("lenient codecs keep the valid parts of any value", async (t) => {
  const defaults = { size: 1, ids: [] };
  const codec = lenientObject({ size: uint, ids: lenientList(text) }, defaults);
  t.strictSame(codec.read({ size: -1, ids: ["a", 7, "b"] }), { size: 1, ids: ["a", "b"] });
  for (const wire of [undefined, null, 7, [], { ids: {} }]) t.strictSame(codec.read(wire), defaults);
  t.throws(() => codec.write({ size: -1, ids: [] }), MALFORMED, "writing stays strict");
});

t.test("checksummedJson() detects a change that leaves the record valid", async (t) => {
  const codec = checksummedJson(1, box);
  const file = codec.encode({ role: "voter" });
  t.strictSame(codec.decode(file), { role: "voter" });
  t.equal(codec.tryDecode(Buffer.from(file.toString().replace("voter", "spare"))), null);
});
