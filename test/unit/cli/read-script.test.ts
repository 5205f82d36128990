import { t } from "tap";
import { readScript, ScriptSplitter } from "../../../agent/cli/sql/read-script.ts";
import { fc } from "../../harness/fast-check.ts";

async function read(...pieces: readonly (string | Uint8Array)[]) {
  return (await Array.fromAsync(readScript(pieces.map((piece) => Buffer.from(piece))))).flat();
}

t.test("ScriptSplitter ends statements where SQLite does", async (t) => {
  const trigger =
    "CREATE TEMP TRIGGER a AFTER INSERT ON b BEGIN SELECT CASE 1 WHEN 1 THEN 2 END; SELECT 3; END";
  const cases: readonly (readonly [string, readonly string[], boolean])[] = [
    ["", [], false],
    ["SELECT 1; SELECT 2;\nSELECT", ["SELECT 1", "SELECT 2"], true],
    [";;; SELECT 1;", ["SELECT 1"], false],
    ["SELECT ';', \";\", `;`, [;];", ["SELECT ';', \";\", `;`, [;]"], false],
    ["SELECT 'it''s;';", ["SELECT 'it''s;'"], false],
    ["SELECT 'open;", [], true],
    ["SELECT 1 -- a;\n; -- b", ["SELECT 1"], false],
    [`${trigger}; EXPLAIN ${trigger};`, [trigger, `EXPLAIN ${trigger}`], false],
    ["CREATE TRIGGER a AFTER INSERT ON b BEGIN SELECT 1;", [], true],
    ["CREATE TABLE trigger_log (x); END;", ["CREATE TABLE trigger_log (x)", "END"], false],
  ];
  for (const [text, statements, isWithinStatement] of cases) {
    const splitter = new ScriptSplitter();
    const found = splitter.add(text).map(({ sql }) => sql);
    t.strictSame([found, splitter.isWithinStatement], [statements, isWithinStatement], text);
  }
});

t.test("readScript() gives each statement the line on which it begins", async (t) => {
  t.strictSame(await read("\ufeff-- a\r\nSELECT\r\n'\n'; SELECT 2;\n\n", "SELECT 3"), [
    { sql: "SELECT\r\n'\n'", line: 2 },
    { sql: "SELECT 2", line: 4 },
    { sql: "SELECT 3", line: 6 },
  ]);
});

t.test("readScript() reads the same, wherever its input is cut", async (t) => {
  const words = [
    "SELECT",
    " ",
    "'",
    '"',
    "--",
    "/*",
    "*/",
    ";",
    "\n",
    "€",
    "[",
    "]",
    "END",
    "CREATE TRIGGER ",
    "BEGIN ",
  ];
  const isSame = async (pieces: readonly string[], at: number): Promise<boolean> => {
    const bytes = Buffer.from(pieces.join(""));
    const cut = at % (bytes.length + 1);
    return (
      JSON.stringify(await read(bytes.subarray(0, cut), bytes.subarray(cut))) ===
      JSON.stringify(await read(bytes))
    );
  };
  await t.resolves(
    fc.assert(fc.asyncProperty(fc.array(fc.constantFrom(...words)), fc.nat(), isSame), { numRuns: 2000 }),
  );
});

t.test("readScript() names the encodings that it refuses", async (t) => {
  await t.rejects(read(Buffer.from("\ufeffSELECT 1;", "utf16le")), {
    code: "not-loadable",
    message: /UTF-16/,
  });
  await t.rejects(read(Buffer.from("SELECT 'ü';", "latin1")), {
    code: "not-loadable",
    message: /WINDOWS-1252/,
  });
});

t.test("readScript() stops at a statement that never ends", async (t) => {
  function* endless(): Generator<Buffer> {
    yield Buffer.from("SELECT 1;\nSELECT '");
    for (const piece = Buffer.alloc(2 ** 16, ";"); ;) yield piece;
  }
  await t.rejects(Array.fromAsync(readScript(endless())), {
    code: "too-large",
    message: /line 2 .* limit of 48 MiB/,
  });
});

t.test("readScript() takes any number of tokens at once, but not in one statement", async (t) => {
  const statements = await read(`${`SELECT ${"1,".repeat(100_000)}1;\n`.repeat(6)}SELECT 2`);
  t.strictSame(
    statements.map(({ sql }) => sql.length),
    [...Array(6).fill(200_008), 8],
  );
  await t.rejects(
    read(`SELECT 1;\nSELECT ${"1,".repeat(300_000)}1;`),
    /line 2 .* limit of 262144 SQL tokens/,
  );
});
