import t from "tap";
import { COMMAND, endOfLoad } from "../../../agent/core/store/command.ts";
import { RESULTS, SENT_RESULTS } from "../../../agent/core/store/data/codecs.ts";
import type { ObjectWrite } from "../../../agent/core/store/data/objects.ts";
import {
  type BatchCommand,
  isBatchOf,
  type SqlParameters,
  type SqlStatement,
} from "../../../agent/core/store/data/types.ts";

const seed = Uint8Array.from({ length: 16 }, (_, at) => at);

function commandWith(parameters: SqlParameters): BatchCommand {
  const write = {
    kind: "sql",
    session: null,
    transaction: true,
    statements: [{ sql: "SELECT ?", parameters }],
  } as const;
  return { kind: "batch", timeMs: 1_700_000_000_000, seed, session: null, of: "sql", writes: [write] };
}

function roundTrip(command: BatchCommand): readonly SqlStatement[] {
  const decoded = COMMAND.decode(COMMAND.encode(command));
  if (!isBatchOf("sql", decoded)) throw new Error(`it became ${decoded.kind}`);
  return decoded.writes.flatMap(({ statements }) => statements);
}

t.test("COMMAND.encode() keeps the type of every value", async (t) => {
  const values = [null, 0, -1, 1.5, 2 ** 53, 1e300, "", "a\0b", "žluťoučký 🐎", 2n ** 63n - 1n, -(2n ** 63n)];
  const parameters = [...values, Uint8Array.of(), Uint8Array.of(0, 255)];
  const decoded = roundTrip(commandWith(parameters));
  t.strictSame(
    decoded[0]?.parameters,
    parameters.map((value) => (value instanceof Uint8Array ? Buffer.from(value) : value)),
  );
});

t.test("COMMAND.encode() keeps named parameters, and empty ones", async (t) => {
  t.same(roundTrip(commandWith({ a: 1, b: "x" }))[0]?.parameters, {
    a: 1,
    b: "x",
  });
  t.same(roundTrip(commandWith([])), [{ sql: "SELECT ?", parameters: [] }]);
  t.ok(COMMAND.encode(commandWith([])).byteLength < 56, "a small command stays small");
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

t.test("the details of rows travel between nodes, and leave the bytes of format 1 as they are", async (t) => {
  const rows = { kind: "rows", columns: ["a"], types: ["numeric"], values: [[2], [2]] } as const;
  const detailed = [{ ...rows, details: { declaredTypes: ["ANY"], wholeReals: [1], lastInsertId: 7 } }];
  t.equal(RESULTS.encode(detailed).toString("hex"), "81840081616181676e756d657269638281028102");
  t.strictSame(SENT_RESULTS.decode(SENT_RESULTS.encode(detailed)), detailed);
  t.strictSame(RESULTS.decode(SENT_RESULTS.encode(detailed)), [rows], "an older node skips them");
  t.strictSame(SENT_RESULTS.decode(RESULTS.encode(detailed)), [rows], "and sends none");
});
