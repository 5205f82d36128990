import t from "tap";
import { COMMAND, endOfLoad } from "../../../agent/core/store/command.ts";
import type { ObjectWrite } from "../../../agent/core/store/data/objects.ts";
import type { SqlCommand, SqlParameters } from "../../../agent/core/store/data/types.ts";

const seed = Uint8Array.from({ length: 16 }, (_, at) => at);

function commandWith(parameters: SqlParameters): SqlCommand {
  const statements = [{ sql: "SELECT ?", parameters }];
  return { kind: "sql", timeMs: 1_700_000_000_000, session: null, seed, transaction: true, statements };
}

function roundTrip(command: SqlCommand): SqlCommand {
  const decoded = COMMAND.decode(COMMAND.encode(command));
  if (decoded.kind !== "sql") throw new Error(`it became ${decoded.kind}`);
  return decoded;
}

t.test("COMMAND.encode() keeps the type of every value", async (t) => {
  const values = [null, 0, -1, 1.5, 2 ** 53, 1e300, "", "a\0b", "žluťoučký 🐎", 2n ** 63n - 1n, -(2n ** 63n)];
  const parameters = [...values, Uint8Array.of(), Uint8Array.of(0, 255)];
  const decoded = roundTrip(commandWith(parameters));
  t.strictSame(
    decoded.statements[0]?.parameters,
    parameters.map((value) => (value instanceof Uint8Array ? Buffer.from(value) : value)),
  );
  t.match(decoded, { kind: "sql", timeMs: 1_700_000_000_000, session: null, transaction: true });
  t.same([...decoded.seed], [...seed]);
});

t.test("COMMAND.encode() keeps named parameters, and empty ones", async (t) => {
  t.same(roundTrip(commandWith({ a: 1, b: "x" })).statements[0]?.parameters, {
    a: 1,
    b: "x",
  });
  t.same(roundTrip(commandWith([])).statements, [{ sql: "SELECT ?", parameters: [] }]);
  t.ok(COMMAND.encode(commandWith([])).byteLength < 50, "a small command stays small");
});

t.test("COMMAND.encode() rejects what SQLite cannot hold", async (t) => {
  t.throws(() => COMMAND.encode(commandWith([2n ** 63n])), { code: "malformed-message" });
  t.throws(() => COMMAND.encode({ ...commandWith([]), timeMs: 1.5 }), { code: "malformed-message" });
  t.throws(() => COMMAND.encode({ ...commandWith([]), seed: seed.subarray(1) }), {
    code: "malformed-message",
  });
});

t.test("COMMAND.encode() rejects an invalid session or revision", async (t) => {
  for (const session of [
    { id: 0, sequence: 1 },
    { id: 7, sequence: 0 },
    { id: 7, sequence: 1.5 },
  ]) {
    t.throws(() => COMMAND.encode({ ...commandWith([]), session }), { code: "malformed-message" });
  }
  const compact: ObjectWrite = { kind: "compact", revision: -1 };
  t.throws(() => COMMAND.encode({ kind: "objects", timeMs: 1, session: null, writes: [compact] }), {
    code: "malformed-message",
  });
});

t.test("endOfLoad() finds the last command of a load, and no other", async (t) => {
  const load = { kind: "load", timeMs: 1, session: { id: 1, sequence: 1 }, chunk: null } as const;
  for (const end of [load, { ...load, adds: true as const }, { ...load, keysChunk: null }])
    t.strictSame(endOfLoad(COMMAND.encode(end)), end);
  for (const other of [{ ...load, chunk: seed }, commandWith([])])
    t.equal(endOfLoad(COMMAND.encode(other)), null);
});
