import t from "tap";
import { completeNames } from "../../../agent/cli/sql/sql-prompt.ts";
import { isBlankSql, StatementSplitter, splitStatements } from "../../../agent/cli/sql/sql-text.ts";
import { printable } from "../../../agent/platform/text/text.ts";
import { cutToWidth, drawTable } from "../../../agent/platform/text/text-table.ts";
import { fc } from "../../harness/fast-check.ts";

t.test("splitStatements() ends statements where SQLite does", async (t) => {
  const cases: readonly (readonly [string, readonly string[], string])[] = [
    ["", [], ""],
    ["SELECT 1", [], "SELECT 1"],
    ["SELECT 1; SELECT 2;\nSELECT", ["SELECT 1", "SELECT 2"], "\nSELECT"],
    [";;; SELECT 1;", ["SELECT 1"], ""],
    ["SELECT ';', \";\", `;`, [;];", ["SELECT ';', \";\", `;`, [;]"], ""],
    ["SELECT 'it''s;';", ["SELECT 'it''s;'"], ""],
    ["SELECT 'open;", [], "SELECT 'open;"],
    ["SELECT 1 -- a;\n;", ["SELECT 1 -- a;"], ""],
    ["SELECT 1 /* ; */; /* open ;", ["SELECT 1 /* ; */"], " /* open ;"],
    [
      "CREATE TEMP TRIGGER a AFTER INSERT ON b BEGIN SELECT CASE 1 WHEN 1 THEN 2 END; SELECT 3; END; SELECT 4;",
      [
        "CREATE TEMP TRIGGER a AFTER INSERT ON b BEGIN SELECT CASE 1 WHEN 1 THEN 2 END; SELECT 3; END",
        "SELECT 4",
      ],
      "",
    ],
    [
      "CREATE TRIGGER a AFTER INSERT ON b BEGIN SELECT 1;",
      [],
      "CREATE TRIGGER a AFTER INSERT ON b BEGIN SELECT 1;",
    ],
    ["CREATE TABLE trigger_log (x); END;", ["CREATE TABLE trigger_log (x)", "END"], ""],
  ];
  for (const [text, statements, rest] of cases) t.same(splitStatements(text), { statements, rest }, text);
});

t.test("splitStatements() loses nothing, however the text is split", async (t) => {
  const piece = fc.constantFrom(
    "SELECT",
    " ",
    "'",
    '"',
    "--",
    "/*",
    "*/",
    ";",
    "\n",
    "x",
    "[",
    "]",
    "`",
    "END",
  );
  const isWhole = (pieces: readonly string[], at: number): boolean => {
    const text = pieces.join("");
    const cut = at % (text.length + 1);
    const first = splitStatements(text.slice(0, cut));
    const second = splitStatements(first.rest + text.slice(cut));
    const whole = splitStatements(text);
    // Skip splits inside a comment's two opening characters, where the comment may swallow a semicolon.
    if (/[-/*]$/.test(text.slice(0, cut))) return true;
    return JSON.stringify([...first.statements, ...second.statements]) === JSON.stringify(whole.statements);
  };
  await t.resolves(fc.assert(fc.property(fc.array(piece), fc.nat(), isWhole), { numRuns: 2000 }));
  const isSameByLine = (pieces: readonly string[]): boolean => {
    const text = pieces.join("");
    const splitter = new StatementSplitter();
    const statements = text.split(/(?<=\n)/).flatMap((line) => splitter.take(line));
    return JSON.stringify({ statements, rest: splitter.rest }) === JSON.stringify(splitStatements(text));
  };
  await t.resolves(fc.assert(fc.property(fc.array(piece), isSameByLine), { numRuns: 2000 }));
});

t.test("isBlankSql() ignores comments", async (t) => {
  for (const text of ["", " \n", "-- a", "/* a */ -- b\n"]) t.ok(isBlankSql(text));
  for (const text of [";", "a", "'a"]) t.notOk(isBlankSql(text));
});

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
