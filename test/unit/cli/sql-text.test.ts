import t from "tap";
import { completeNames } from "../../../agent/cli/sql/sql-prompt.ts";
import { printable } from "../../../agent/platform/text/text.ts";
import { cutToWidth, drawTable } from "../../../agent/platform/text/text-table.ts";
import { fc } from "../../harness/fast-check.ts";

t.test("printable() neutralizes all terminal control sequences", async (t) => {
  const control = /[\p{Cc}\p{Bidi_Control}]/u;
  await t.resolves(
    fc.assert(fc.property(fc.string({ unit: "binary" }), (text) => !control.test(printable(text)))),
  );
  t.equal(printable("a\tb\u001b[31m\u202e"), "a\\tb\\u001b[31m\\u202e");
});

t.test("drawTable() aligns columns, wide characters outside the basic plane too", async (t) => {
  const columns = [
    { title: "n", align: "right" },
    { title: "name", align: "left" },
  ] as const;
  t.same(
    drawTable(columns, [
      ["1", "𝄞"],
      ["100", "ab"],
    ]),
    ["  n  name", "---  ----", "  1  𝄞", "100  ab"],
  );
});

t.test("drawTable() gives Japanese characters two cells, and combining accents none", async (t) => {
  const rows = [
    ["東京駅前店", "1"],
    ["ﾄｳｷｮｳ", "2"],
    ["cafe\u0301", "3"],
  ];
  t.same(drawTable(["店名", "n"], rows), [
    "店名        n",
    "----------  -",
    "東京駅前店  1",
    "ﾄｳｷｮｳ       2",
    "cafe\u0301        3",
  ]);
  t.equal(drawTable(["n"], [["東".repeat(2_500)]])[1], "-".repeat(5_000), "a long cell");
});

t.test("cutToWidth() keeps only the characters that fit completely", async (t) => {
  t.same(
    [0, 1, 2, 3, 9].map((width) => cutToWidth("a東京", width)),
    ["", "a", "a", "a東", "a東京"],
  );
});

t.test("completeNames() quotes the names that SQLite would not take without quotes", async (t) => {
  const names = async () => ["order", "orders", "or so", "till"];
  t.strictSame(await completeNames("SELECT OR", names), [['"order"', "orders", '"or so"'], "OR"]);
});
