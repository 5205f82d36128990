import { execFile } from "node:child_process";
import { join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";
import { formatResult } from "../../../agent/cli/sql-mode.ts";
import { needPrograms } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";

needPrograms("sqlite3");

const AWKWARD: readonly (readonly [sql: string, value: unknown])[] = [
  ["NULL", null],
  ["''", ""],
  ["'NULL'", "NULL"],
  ["' a'", " a"],
  ["'a '", "a "],
  ["'a,b;c'", "a,b;c"],
  ["'a;b|c#\\'", "a;b|c#\\"],
  [`'"it''s"'`, `"it's"`],
  ["'two\nlines'", "two\nlines"],
  ["'Zoë 😀'", "Zoë 😀"],
  ["'007'", "007"],
  ["'1e3'", "1e3"],
  ["9223372036854775807", 9223372036854775807n],
  ["-5", -5],
  ["5.0", [5]],
  ["-0.5", [-0.5]],
  ["0.0001", [0.0001]],
  ["3e-7", [3e-7]],
  ["1e14", [1e14]],
  ["1e100", [1e100]],
  ["2.5e20", [2.5e20]],
  ["9e999", [Number.POSITIVE_INFINITY]],
  ["-9e999", [Number.NEGATIVE_INFINITY]],
];

t.test("awkward values look as sqlite3 prints them", async (t) => {
  const answer = {
    columns: AWKWARD.map((_, nth) => (nth === 0 ? "the first" : `c${nth % 5}`)),
    values: [AWKWARD.map(([, value]) => value), AWKWARD.map(([, value]) => value)],
  };
  const select = `SELECT ${AWKWARD.map(([sql], nth) => `${sql} AS "${answer.columns[nth]}"`)}`;
  for (const mode of ["raw-csv", "line", "json"] as const) {
    const sql = `${select} UNION ALL ${select}`;
    const flag = `-${mode.replace("raw-", "")}`;
    const { stdout } = await promisify(execFile)("sqlite3", [flag, "-header", ":memory:", sql]);
    const printed = `${formatResult(answer, mode).join("\n")}\n`;
    if (mode === "json") t.strictSame(JSON.parse(printed), JSON.parse(stdout));
    else t.equal(printed, stdout, mode);
  }
});

t.test("trivet fleet sql prints a long result as one", async (t) => {
  const file = join(t.testdir(), "head-office.db");
  await promisify(execFile)("sqlite3", [
    file,
    "CREATE TABLE sale AS SELECT value AS id FROM generate_series(1, 4001)",
  ]);
  const print = async (mode: string, rows: number): Promise<string> =>
    (await runTrivet(["fleet", "sql", "--file", file, "--mode", mode, `SELECT * FROM sale LIMIT ${rows}`]))
      .stdout;
  for (const rows of [0, 4_000, 4_001]) t.equal(JSON.parse(await print("json", rows)).length, rows);
  t.strictSame((await print("table", 4_001)).match(/\d+ rows?/g), ["4001 rows"]);
});
