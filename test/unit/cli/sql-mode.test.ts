import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { t } from "tap";
import { formatResult } from "../../../agent/services/sql-mode.ts";
import { needPrograms } from "../../harness/programs.ts";

const withoutSqlite = await needPrograms({ sqlite3: "sqlite3" });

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

/**
 * Each value as SQL, as the API returns it, and its type. The digits of the last ones depend on the version of sqlite3, so they are
 * not compared with its output.
 */
const AWKWARD: readonly (readonly [sql: string, value: unknown, type: string])[] = [
  ["NULL", null, ""],
  ["''", "", "text"],
  ["'NULL'", "NULL", "text"],
  ["' a'", " a", "text"],
  ["'a '", "a ", "text"],
  ["'a,b;c'", "a,b;c", "text"],
  ["'a;b|c#\\'", "a;b|c#\\", "text"],
  [`'"it''s"'`, `"it's"`, "text"],
  ["'two\nlines'", "two\nlines", "text"],
  ["'Zoë 😀'", "Zoë 😀", "text"],
  ["'007'", "007", "text"],
  ["'1e3'", "1e3", "text"],
  ["9223372036854775807", 9223372036854775807n, "integer"],
  ["-5", -5, "integer"],
  ["5.0", 5, "real"],
  ["-0.5", -0.5, "real"],
  ["0.0001", 0.0001, "real"],
  ["3e-7", 3e-7, "real"],
  ["1e14", 1e14, "real"],
  ["1e100", 1e100, "real"],
  ["2.5e20", 250000000000000000000n, "real"],
  ["9e999", Number.POSITIVE_INFINITY, "real"],
  ["-9e999", Number.NEGATIVE_INFINITY, "real"],
];

t.test("awkward values look as sqlite3 prints them", { skip: withoutSqlite ?? false }, async (t) => {
  const answer = {
    columns: AWKWARD.map((_, nth) => (nth === 0 ? "the first" : `c${nth % 5}`)),
    types: AWKWARD.map(([, , type]) => type),
    values: [AWKWARD.map(([, value]) => value), AWKWARD.map(([, value]) => value)],
  };
  const select = `SELECT ${AWKWARD.map(([sql], nth) => `${sql} AS "${answer.columns[nth]}"`)}`;
  for (const mode of ["csv", "line", "json"] as const) {
    const sql = `${select} UNION ALL ${select}`;
    const { stdout } = await promisify(execFile)("sqlite3", [`-${mode}`, "-header", ":memory:", sql]);
    const printed = `${formatResult(answer, mode).join("\n")}\n`;
    if (mode === "json") t.strictSame(JSON.parse(printed), JSON.parse(stdout));
    else t.equal(printed, stdout, mode);
  }
});

t.test("only the modes for humans print anything for a write", async (t) => {
  t.strictSame([formatResult(write, "csv"), formatResult(write, "json")], [[], []]);
  for (const mode of ["table", "line"] as const) t.strictSame(formatResult(write, mode), ["2 rows affected"]);
});
