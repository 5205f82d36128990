import { t } from "tap";
import {
  bool,
  bytes,
  int,
  type Message,
  message,
  nested,
  repeated,
  text,
} from "../../../agent/platform/encoding/protobuf.ts";
import { fc } from "../../harness/fast-check.ts";

interface Tree {
  readonly name: string;
  readonly size: number | bigint;
  readonly isLeaf: boolean;
  readonly content: Uint8Array;
  readonly parts: readonly Tree[];
  readonly marks: readonly (number | bigint)[];
  readonly next: Tree | null;
}

const TREE: Message<Tree> = message<Tree>({
  name: text(1),
  size: int(2),
  isLeaf: bool(3),
  content: bytes(4),
  parts: repeated(nested(5, () => TREE)),
  marks: repeated(int(6)),
  next: nested(100, () => TREE),
});

const hex = (value: Uint8Array): string => Buffer.from(value).toString("hex");
const plain = (value: unknown): string =>
  JSON.stringify(value, (_, each) =>
    typeof each === "bigint" ? `${each}n` : each instanceof Uint8Array ? hex(each) : each,
  );

t.test("messages encode to the bytes that the specification shows", async (t) => {
  // The examples from protobuf.dev/programming-guides/encoding: 150, "testing", and a nested message.
  t.equal(hex(TREE.encode({ size: 150 })), "109601");
  t.equal(hex(TREE.encode({ name: "testing" })), "0a0774657374696e67");
  t.equal(hex(TREE.encode({ next: { ...TREE.decode(new Uint8Array(0)), size: 150 } })), "a20603109601");
  t.equal(hex(TREE.encode({ size: -1 })), "10ffffffffffffffffff01");
  t.equal(plain(TREE.decode(Buffer.from("3206038e029ea705", "hex")).marks), "[3,270,86942]", "packed");
});

t.test("decode() returns what encode() was given", async () => {
  const treeOf = (depth: number): fc.Arbitrary<Tree> =>
    fc.record({
      name: fc.string(),
      size: fc.oneof(fc.maxSafeInteger(), fc.bigInt({ min: 2n ** 60n, max: 2n ** 63n - 1n })),
      isLeaf: fc.boolean(),
      content: fc.uint8Array(),
      parts: depth === 0 ? fc.constant([]) : fc.array(treeOf(depth - 1), { maxLength: 2 }),
      marks: fc.array(fc.maxSafeInteger()),
      next: depth === 0 ? fc.constant(null) : fc.option(treeOf(depth - 1)),
    });
  await fc.assert(fc.property(treeOf(3), (value) => plain(TREE.decode(TREE.encode(value))) === plain(value)));
});

t.test("invalid input is rejected as malformed, and causes no other error", async (t) => {
  await fc.assert(
    fc.property(fc.uint8Array(), (garbage) => {
      try {
        TREE.decode(garbage);
        return true;
      } catch (error) {
        return (error as { code?: string }).code === "malformed-protobuf";
      }
    }),
    { numRuns: 5_000 },
  );
  t.throws(() => TREE.decode(Buffer.from("0a05616263", "hex")), { code: "malformed-protobuf" }, "truncated");
  let deep: Uint8Array = new Uint8Array(0);
  for (let depth = 0; depth < 1_000; depth++)
    deep = Buffer.concat([Buffer.from("a206", "hex"), lengthOf(deep), deep]);
  t.throws(() => TREE.decode(deep), { message: /nesting exceeds/ });
});

t.test("every field counts against the limit, whether it is nested, packed or unknown", async (t) => {
  for (const [kind, encoded] of [
    ["repeated", "2a002a002a00"],
    ["nested", "2a0410011801"],
    ["packed", "32020102"],
    ["unknown", "780178017801"],
    ["in an unknown group", "7b08017c"],
  ] as const) {
    const three = Buffer.from(encoded, "hex");
    t.doesNotThrow(() => TREE.decode(three, 3), kind);
    t.throws(() => TREE.decode(three, 2), { code: "malformed-protobuf", message: /too many fields/ }, kind);
  }
});

t.test("encode() returns bytes that share their buffer with nothing else", async (t) => {
  const encoded = TREE.encode({ name: "testing" });
  t.equal(encoded.buffer.byteLength, encoded.byteLength);
});

function lengthOf({ byteLength }: Uint8Array): Uint8Array {
  // Encodes the length as a varint, by dropping the tag of an integer field.
  return TREE.encode({ size: byteLength }).subarray(1);
}

t.test("an infinite number is an error, not an endless varint", async (t) => {
  t.throws(() => message({ limit: int(1) }).encode({ limit: Number.POSITIVE_INFINITY }), RangeError);
});
