import { spawnSync } from "node:child_process";
import { cp, mkdtempDisposable, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import { projectPath } from "../../harness/project.ts";

/** A Biome plugin that stops matching, after an upgrade for example, reports nothing. These tests would notice. */

const PARTIAL_ASSERTIONS = [
  "match",
  "notMatch",
  "matchStrict",
  "notMatchStrict",
  "has",
  "notHas",
  "hasStrict",
  "notHasStrict",
  "resolveMatch",
  "rejects",
  "throws",
];

/** Lints `lines` as a test file with the project's configuration, and returns those that a plugin rejects. */
async function findRejected(lines: readonly string[]): Promise<readonly string[]> {
  await using directory = await mkdtempDisposable(join(tmpdir(), "trivet-lint-"));
  for (const path of ["biome.json", "test/lint"])
    await cp(projectPath(path), join(directory.path, path), { recursive: true });
  await writeFile(join(directory.path, "test/sample.test.ts"), lines.join("\n"));
  const flags = ["--vcs-enabled=false", "--reporter=github", "--max-diagnostics=none"];
  const { stdout } = spawnSync(
    projectPath("node_modules/.bin/biome"),
    ["lint", ...flags, "test/sample.test.ts"],
    {
      cwd: directory.path,
      encoding: "utf8",
    },
  );
  const reports = [...stdout.matchAll(/title=plugin,.*?,line=(\d+),/g)];
  const numbers = new Set(reports.map(([, number]) => Number(number)));
  return lines.filter((_, nth) => numbers.has(nth + 1));
}

t.test("the lint rejects an empty pattern in each partial assertion, at any depth", async (t) => {
  const lines = [
    ...PARTIAL_ASSERTIONS.map((name) => `t.${name}(found, []);`),
    ...PARTIAL_ASSERTIONS.map((name) => `t.${name}(found, { list: [] });`),
    "t.match(found, {});",
    "t.match(found, [{}, { a: 1 }]);",
    "t.match(found, [[1], []]);",
    "t.match(found, { a: [{ b: { c: [] } }] });",
    't.match(found, [], "with a message");',
    "t.match(found, [] as const);",
    "t.match(found, [/* nothing */]);",
    "t.match(found, isEmpty ? [] : [1]);",
    "t.match(found, { ...rest, list: wanted ?? [] });",
    "await t.rejects(() => run(), { list: [] });",
    "test.match(found, []);",
  ];
  t.strictSame(await findRejected(lines), lines);
});

t.test("the lint accepts an empty value that is compared in full, or is not the pattern", async (t) => {
  const wrong = "t.match(found, []);";
  const lines = [
    "t.strictSame(found, { list: [] });",
    "t.matchOnlyStrict(found, { id: Number, list: [] });",
    "t.match(run([], {}), { list: [1] });",
    "t.throws(() => run([]));",
    't.match(found, [1], "with options", {});',
    "t.match(found, { list: Array });",
    "text.match(/a/) ?? [];",
    "set.has([]);",
  ];
  t.strictSame(await findRejected([...lines, wrong]), [wrong], "the wrong line shows that the lint ran");
});

t.test("the lint rejects packed lines, and accepts the forms that do real work", async (t) => {
  const packed = [
    "const [a, b] = [x, y];",
    "let [c, d]: [number, number] = [1, 2];",
    "[c, d] = [x, y];",
    "run({ ...{ a, b }, c });",
    "run([...[a, b], c]);",
    "run(Object(found).code);",
  ];
  const plain = [
    "const [first, second] = [...found];",
    "[c, d] = found;",
    "run({ ...(isOn && { a }), c });",
    "run([...[a, b].map(String), c]);",
    "run(Object.keys(found));",
  ];
  t.strictSame(await findRejected([...plain, ...packed]), packed);
});

t.test("the lint rejects a string that a browser would have to evaluate again and again", async (t) => {
  const strings = ['await page.waitForFunction("isDone");', "await page.waitForFunction(`isDone`);"];
  t.strictSame(await findRejected([...strings, 'await page.waitForFunction(() => a === "b");']), strings);
});
