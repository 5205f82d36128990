import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { t } from "tap";
import { formatResult } from "../../../agent/cli/sql-mode.ts";
import { needPrograms } from "../../harness/programs.ts";

needPrograms("sqlite3");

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

t.test("awkward values look as sqlite3 prints them", async (t) => {
  const answer = {
    columns: AWKWARD.map((_, nth) => (nth === 0 ? "the first" : `c${nth % 5}`)),
    types: AWKWARD.map(([, , type]) => type),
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
