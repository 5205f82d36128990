import { t } from "tap";
import { parseShard, readDurations, schedule } from "../../run/schedule.ts";
import { listTestFiles } from "../../run/tiers.ts";

const DURATIONS = { a: 10, b: 100, c: 40, d: 30, e: 25 };

function namesIn(names: readonly string[], number: number, count: number): readonly string[] {
  const files = names.map((name) => ({ name }));
  return schedule(files, DURATIONS, { number, count }).map(({ name }) => name);
}

t.test("schedule() starts the longest file first, and a new file early", async (t) => {
  t.strictSame(namesIn(["a", "b", "c", "new"], 1, 1), ["b", "new", "c", "a"]);
});

t.test("schedule() gives the shards about the same amount of work", async (t) => {
  const shards = [1, 2].map((number) => namesIn(Object.keys(DURATIONS), number, 2));
  t.strictSame(shards, [["b"], ["c", "d", "e", "a"]]);
});

t.test("every test file of the project is in exactly one shard", async (t) => {
  const files = listTestFiles();
  for (const count of [1, 3, 7]) {
    const shards = Array.from({ length: count }, (_, nth) => ({ number: nth + 1, count }));
    const names = shards.flatMap((shard) => schedule(files, readDurations(), shard)).map(({ name }) => name);
    t.strictSame(names.sort(), files.map(({ name }) => name).sort(), `${count} shards`);
  }
});

t.test("parseShard() accepts only a shard that exists", async (t) => {
  t.strictSame(parseShard("2/3"), { number: 2, count: 3 });
  for (const text of ["0/3", "4/3", "1/0", "1", "1/2/3", "a/b", ""]) t.equal(parseShard(text), null, text);
});
