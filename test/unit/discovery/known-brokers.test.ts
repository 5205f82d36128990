import t from "tap";
import { KnownBrokers } from "../../../agent/core/discovery/known-brokers.ts";
import { readWholeFile, replaceWholeFile } from "../../../agent/platform/files/atomic-file.ts";
import { nodeIdOf } from "../../harness/bus/bus-fixture.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";

type Broker = readonly [digit: string, port: number];

const up = (...brokers: readonly Broker[]) =>
  new Map(brokers.map(([digit, port]) => [nodeIdOf(digit), `mqtt://127.0.0.1:${port}`]));

const urlsOf = (known: KnownBrokers): readonly string[] => [...known.all.values()];

function onDisk() {
  const directory = new MemoryDirectory();
  const clock = new ManualClock();
  const lines: string[] = [];
  const logger = { log: (_level: string, message: string) => lines.push(message) };
  return { directory, clock, lines, open: () => KnownBrokers.open({ directory, clock, logger }) };
}

t.test("KnownBrokers writes rarely, and only what has changed", async (t) => {
  const { directory, clock, lines, open } = onDisk();
  const known = await open();
  const note = async (...brokers: readonly Broker[]) => {
    known.note(up(...brokers));
    await known.written();
    return directory.count("rename");
  };
  t.equal(await note(), 0);
  t.equal(await note(["a", 1]), 0, "more changes may follow shortly");
  t.equal(await note(["b", 2], ["a", 1]), 0);
  t.equal(await note(["a", 1], ["b", 2]), 1);
  t.equal(await note(["a", 1], ["b", 3]), 1);
  t.equal(await note(["a", 1], ["b", 3]), 1, "too soon");
  clock.advance(300_000);
  t.equal(await note(["a", 1], ["b", 3]), 2);
  clock.advance(300_000);
  t.equal(await note(), 2, "a node that is down is still known");
  t.equal(await note(["b", 3]), 2);
  t.strictSame(urlsOf(await open()).toSorted(), ["mqtt://127.0.0.1:1", "mqtt://127.0.0.1:3"]);
  t.strictSame(lines, []);
});

t.test("KnownBrokers is bounded, and keeps only valid brokers", async (t) => {
  const known = await onDisk().open();
  const digits = [..."0123456789abcdef"];
  known.note(up(...digits.map((digit) => [digit, 1] as const)));
  known.note(new Map([["0".repeat(31).concat("1"), "mqtt://127.0.0.1:2"]]));
  t.equal(urlsOf(known).length, 16);
  t.equal(urlsOf(known)[0], "mqtt://127.0.0.1:2", "those that are up come first");
  const before = urlsOf(known);
  for (const url of ["http://127.0.0.1:1", "mqtt://0.0.0.0:1883", "mqtt://a b"]) {
    known.note(new Map([["0".repeat(31).concat("2"), url]]));
    t.strictSame(urlsOf(known).toSorted(), before.toSorted());
  }
});

t.test(
  "KnownBrokers reserves half of its capacity for nodes that are down, until they are forgotten",
  async (t) => {
    const known = await onDisk().open();
    const brokers = (from: number, count: number) =>
      new Map(
        Array.from(
          { length: count },
          (_, nth) => [String(from + nth).padStart(32, "0"), "mqtt://h:1"] as const,
        ),
      );
    const lost = brokers(0, 8);
    known.note(lost);
    known.note(brokers(100, 20));
    t.equal(known.all.size, 16);
    t.strictSame([...known.all.keys()].slice(8), [...lost.keys()]);
    const [first = "", ...others] = lost.keys();
    known.forget([first]);
    t.strictSame([...known.all.keys()].slice(8), others);
  },
);

t.test("a damaged peers.json is replaced, and failing to write it is not fatal", async (t) => {
  const { directory, clock, lines, open } = onDisk();
  for (const text of ['{"a', '{"a":1}', "7", `{"${nodeIdOf("a")}":7}`]) {
    await replaceWholeFile(directory, "peers.json", Buffer.from(text));
    t.strictSame(urlsOf(await open()), []);
  }
  t.strictSame(new Set(lines.splice(0)), new Set(["Failed to read peers.json. The file will be replaced."]));

  const known = await open();
  lines.splice(0);
  directory.onCall = ({ operation }) => (operation === "write" ? "ENOSPC" : undefined);
  for (let round = 0; round < 3; round++) {
    known.note(up(["a", 1]));
    await known.written();
    clock.advance(300_000);
  }
  t.strictSame(lines, ["Failed to write peers.json."], "logged once");
  directory.onCall = undefined;
  known.note(up(["a", 1]));
  await known.written();
  t.match(String(await readWholeFile(directory, "peers.json")), /127\.0\.0\.1:1"/);
});
