import { t } from "tap";
import { LineSet } from "../../../agent/desk/apps/line-set.ts";
import { compareLists, formatValues } from "../../../agent/desk/apps/table-lists.ts";
import { describeBlob, type TableSchema } from "../../../agent/protocol/apps/release.ts";
import { packRows, unpackRows } from "../../../agent/protocol/apps/rows-blob.ts";
import { seededRng } from "../../harness/rng.ts";

const SCHEMA: TableSchema = {
  columns: [
    { name: "cents", type: "INTEGER", isRequired: false },
    { name: "sku", type: "TEXT", isRequired: false },
  ],
  key: ["sku"],
};

type Prices = ReadonlyMap<string, number>;

const rng = seededRng(1);
const drawSku = (): string => `${rng.pick(["", "a", "é", "\n", "😀", "\uff21"])}${rng.below(1_000)}`;
const drawPrices = (count: number): Prices =>
  new Map(Array.from({ length: count }, () => [drawSku(), rng.below(2)]));
const linesOf = (prices: Iterable<readonly [string, number]>): string[] =>
  Array.from(prices, ([sku, cents]) => `+${formatValues([cents, sku])}`);

t.test("a LineSet numbers its lines like a Map, and sorts them by their bytes", async (t) => {
  const skus = ["", ...Array.from({ length: 5_000 }, drawSku)];
  const lines = new LineSet();
  const model = new Map<string, number>();
  t.strictSame(
    skus.map((sku) => [lines.indexOf(sku), lines.add(sku)]),
    skus.map((sku) => [model.get(sku) ?? -1, model.getOrInsert(sku, model.size)]),
  );
  t.strictSame(
    [...lines],
    [...model.keys()].sort((one, other) => Buffer.from(one).compare(Buffer.from(other))),
  );
});

t.test(
  "compareLists() makes a patch of exactly what differs, whatever the order of the old lines",
  async (t) => {
    for (const [oldCount, newCount] of [
      [0, 5],
      [5, 0],
      [5_000, 5_000],
    ] as const) {
      const old = drawPrices(oldCount);
      const next = drawPrices(newCount);
      const blob = await packRows(SCHEMA, linesOf(old));
      const before = { ...SCHEMA, for: {}, rows: old.size, full: describeBlob(blob), patch: null };
      const lines = new LineSet();
      for (const line of linesOf(next)) lines.add(line);
      const { patch, ...counts } = await compareLists(before, blob, SCHEMA, lines);

      const removed = [...old.keys()].filter((sku) => !next.has(sku));
      const written = [...next].filter(([sku, cents]) => old.get(sku) !== cents);
      const changed = written.filter(([sku]) => old.has(sku)).length;
      t.strictSame(counts, { added: written.length - changed, changed, removed: removed.length });
      const patched = await Array.fromAsync(unpackRows(patch?.source as Buffer));
      t.strictSame(
        patched.sort(),
        [...removed.map((sku) => `-${formatValues([sku])}`), ...linesOf(written)].sort(),
      );
    }
  },
);
