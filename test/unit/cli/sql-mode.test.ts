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

/**
 * Each value as SQL, as the API returns it, and its type. The digits of the last ones depend on the version of sqlite3, so they are
 * not compared with its output.
 */

t.test("only the modes for humans print anything for a write", async (t) => {
  t.strictSame([formatResult(write, "csv"), formatResult(write, "json")], [[], []]);
  for (const mode of ["table", "line"] as const) t.strictSame(formatResult(write, mode), ["2 rows affected"]);
});
