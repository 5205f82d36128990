import { execFile } from "node:child_process";
import { mkdir, readdir, readFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import type { Test } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import { needPrograms } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import type { Outcome } from "../../harness/run-trivet.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import type { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

needPrograms("curl", "sqlite3");

const ROOT = projectPath();
/** The default API address, which the documents use. */
const USUAL = "127.0.0.1:4001";
/** A command that never ends fails with its script in the error, instead of timing out the whole file. */
const PAGE_MS = 2 * DEADLINE_MS;
/** `sh` blocks are run. `sh boxes` needs root or other boxes, and `sh npm` is slow, so only their commands and flags are checked. */
const BLOCK = /^```(sh(?: \w+)?)\n(.*?)^```$/gms;

/** Checks that the commands in the README and docs work. `docs-site.test.ts` checks their links. */
export async function documents(t: Test, cluster: TestCluster): Promise<void> {
  const { scripts } = JSON.parse(await readFile(join(ROOT, "package.json"), "utf8"));
  const docs = await readdir(join(ROOT, "docs"));
  for (const page of [
    "README.md",
    ...docs.filter((name) => name.endsWith(".md")).map((name) => `docs/${name}`),
  ]) {
    const text = await readFile(join(ROOT, page), "utf8");
    const blocks = [...text.matchAll(BLOCK)];
    await run(
      t,
      cluster,
      page,
      blocks.filter(([, kind]) => kind === "sh").map(([, , block = ""]) => block),
    );
    for (const [, , block = ""] of blocks) {
      for (const [, name = ""] of block.matchAll(/npm run ([\w:]+)/g))
        t.ok(name in scripts, `${page}: npm run ${name}`);
      // A command's help does not list the flags that select a remote box.
      const local = block.replace(/(?<=\btrivet) --site \S+| --node \S+/g, "");
      for (const [, line = ""] of local.matchAll(/\btrivet(?:\.mjs)? ([a-z][^\n|;&#)>]*)/g))
        await checkWords(t, page, line);
    }
  }
}

async function run(t: Test, cluster: TestCluster, page: string, blocks: readonly string[]): Promise<void> {
  if (blocks.length === 0) return;
  const leader = await cluster.untilLed();
  const tables = await leader.rows(
    "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite_%'",
  );
  if (tables.length > 0)
    t.match(await leader.execute(tables.map(([name]) => `DROP TABLE "${name}"`)), { status: 200 });
  const cwd = join(cluster.directory, page.replaceAll("/", "-"));
  await mkdir(cwd);
  const begin = `set -e\ntrivet() { "${process.execPath}" "${BUNDLE}" "$@"; }\ncurl() { command curl -sS --fail-with-body "$@"; echo; }\n`;
  const script = begin + blocks.join("").replaceAll(USUAL, new URL(leader.url).host);
  const env = { ...process.env, TRIVET_API: leader.url, TRIVET_DATA: leader.directory };
  const { stdout } = await promisify(execFile)("bash", ["-c", script], { cwd, env, timeout: PAGE_MS });
  t.notMatch(stdout, /"error"/, page);
  t.comment(stdout);
}

const helps = new Map<string, Outcome>();

/** Checks that the command and its flags exist. */
async function checkWords(t: Test, page: string, line: string): Promise<void> {
  const [command = "", ...words] = line.trim().split(/\s+/);
  const args = ["help", command, ...words.slice(0, 1).filter((word) => /^[a-z]+$/.test(word))];
  const help = helps.get(args.join()) ?? (await runTrivet(args));
  helps.set(args.join(), help);
  const { code, stdout } = help;
  t.equal(code, 0, `${page}: trivet ${command}`);
  // These flags belong to kubectl.
  if (command === "kubectl") return;
  for (const flag of words.filter((word) => /^--[a-z]/.test(word)))
    t.ok(stdout.includes(`  ${flag} `), `${page}: trivet ${command} ${flag}`);
}
