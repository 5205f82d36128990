import { t } from "tap";
import { formatResult } from "../../../agent/cli/sql-mode.ts";

const rows = {
  columns: ["id", "a,b"],
  values: [
    [9007199254740993n, 'x "y"'],
    [2, null],
  ],
};
const write = { rows_affected: 2 };

t.test("formatResult() prints rows as sqlite3 does in the mode of that name", async (t) => {
  t.strictSame(formatResult(rows, "csv"), ['id,"a,b"', '9007199254740993,"x ""y"""', "2,"]);
  t.strictSame(formatResult(rows, "json"), [
    '[{"id":9007199254740993,"a,b":"x \\"y\\""},\n{"id":2,"a,b":null}]',
  ]);
  t.strictSame(formatResult(rows, "line"), [
    "   id = 9007199254740993",
    '  a,b = x "y"',
    "",
    "   id = 2",
    "  a,b = ",
  ]);
  t.equal(formatResult(rows, "table").at(-1), "2 rows");
});

t.test("in CSV, text that a spreadsheet would run stays text, and numbers stay numbers", async (t) => {
  const fields = (mode: "csv" | "raw-csv", values: readonly unknown[]) =>
    formatResult({ columns: ["=name"], values: values.map((value) => [value]) }, mode);
  t.strictSame(fields("csv", ["=1+1", "+49 30", "-2+3", "@SUM(A1)", "\t=1", " =1", "＝1", "a;=1", "a=1"]), [
    `"'=name"`,
    `"'=1+1"`,
    `"'+49 30"`,
    `"'-2+3"`,
    `"'@SUM(A1)"`,
    `"'\t=1"`,
    `"' =1"`,
    `"'＝1"`,
    `"a;=1"`,
    "a=1",
  ]);
  t.strictSame(fields("csv", [-5, -0.5, -3e-7, -(2n ** 60n), "-2.50"]).slice(1), [
    "-5",
    "-0.5",
    "-3.0e-07",
    "-1152921504606846976",
    "-2.50",
  ]);
  t.strictSame(fields("raw-csv", ["=1+1", "-2+3"]), ["=name", "=1+1", "-2+3"]);
});

t.test("a result in parts is one JSON array, has one CSV header, and counts all of its rows", async (t) => {
  const inParts = (mode: "json" | "csv" | "table") => [
    ...formatResult({ columns: ["n"], values: [[1], [[2]]] }, mode, { rowsBefore: 0, isLast: false }),
    ...formatResult({ columns: ["n"], values: [[Uint8Array.of(97, 98)]] }, mode, {
      rowsBefore: 2,
      isLast: true,
    }),
  ];
  t.equal(inParts("json").join(""), '[{"n":1},\n{"n":2.0},{"n":"YWI="}]');
  t.strictSame(inParts("csv"), ["n", "1", "2.0", "YWI="]);
  t.strictSame(
    inParts("table").filter((line) => line.includes("row")),
    ["3 rows"],
  );
});

t.test("only the modes for humans print anything for a write", async (t) => {
  t.strictSame([formatResult(write, "csv"), formatResult(write, "json")], [[], []]);
  for (const mode of ["table", "line"] as const) t.strictSame(formatResult(write, mode), ["2 rows affected"]);
});
