import t from "tap";
import {
  bytes,
  checked,
  list,
  nullable,
  strict,
  struct,
  text,
  uint,
} from "../../../agent/platform/encoding/codec.ts";
import { fc } from "../../harness/fast-check.ts";

const MESSAGE = strict(struct({ id: uint, name: text, data: nullable(bytes), more: list(uint) }));
const ANYTHING = strict(checked<unknown>("anything", () => true));

const message = fc.record({
  id: fc.maxSafeNat(),
  name: fc.string({ unit: "grapheme", maxLength: 300, size: "max" }),
  data: fc.option(fc.uint8Array({ maxLength: 300, size: "max" }).map((data) => Buffer.from(data))),
  more: fc.array(fc.nat(), { maxLength: 40, size: "max" }),
});

t.test("strict() decodes what it has encoded, but no truncation and nothing appended", async () => {
  await fc.assert(
    fc.property(message, fc.nat(), (value, cut) => {
      const whole = MESSAGE.encode(value);
      const wrong = [whole.subarray(0, cut % whole.length), Buffer.concat([whole, Buffer.from([0])])];
      const isSame = JSON.stringify(MESSAGE.decode(whole)) === JSON.stringify(value);
      return isSame && wrong.every((each) => MESSAGE.tryDecode(each) === null);
    }),
    { numRuns: 1_000 },
  );
});

t.test("strict() refuses other types, other encodings, and more than it can afford", async (t) => {
  const refused = {
    "a number that has a shorter form": "1817",
    "a small number as a float": "fb3ff0000000000000",
    "a negative number": "20",
    "a map": "a0",
    "a tag": "c100",
    "an indefinite length": "9fff",
    "invalid UTF-8": "61ff",
    "an array that claims 4 billion items": "9affffffff",
    "a string that claims 4 GiB": "5affffffff",
    "deep nesting": `${"81".repeat(100_000)}00`,
  };
  for (const [name, hex] of Object.entries(refused))
    t.throws(() => ANYTHING.decode(Buffer.from(hex, "hex")), { code: "malformed-message" }, name);
});

t.test("strict() never throws from tryDecode(), whatever the bytes", async () => {
  await fc.assert(
    fc.property(fc.uint8Array({ maxLength: 50 }), (garbage) => void MESSAGE.tryDecode(garbage)),
    { numRuns: 2_000 },
  );
});
