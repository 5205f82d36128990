import { execFile } from "node:child_process";
import { mkdir, readdir, readFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import type { Test } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import { needPrograms } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import type { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

needPrograms("curl", "sqlite3");

const ROOT = projectPath();
/** The default API address, which the documents use. */
const USUAL = "127.0.0.1:4001";
/** A command that never ends fails with its script in the error, instead of timing out the whole file. */
const PAGE_MS = 2 * DEADLINE_MS;
/** `sh` blocks are run. `sh boxes` needs root or other boxes, and `sh npm` is slow, so they are not. */
const BLOCK = /^```(sh(?: \w+)?)\n(.*?)^```$/gms;

/** Checks that the commands in the README and docs work. `docs-site.test.ts` checks their links, and `mentions.test.ts` that all commands and flags exist. */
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
