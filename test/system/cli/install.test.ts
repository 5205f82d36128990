import { execFile } from "node:child_process";
import { cpSync, existsSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { promisify } from "node:util";
import { type Test, t } from "tap";
import { newDirectory } from "../../harness/bundle.ts";
import { DevProcess } from "../../harness/dev-process.ts";
import { projectPath } from "../../harness/project.ts";

/** Installs the command from a repository of this tree's files. npm gets the build's tools from its cache, which `npm ci` has filled. */

const DEADLINE_MS = 600_000;
// Not t.testdir(): inside the project, npm and Node would find its package.json and its node_modules.
const scratch = newDirectory("install");
// `npm test` passes its own settings on in these variables.
const env = Object.fromEntries(
  Object.entries(process.env).filter(([name]) => !/^(?:TRIVET|npm)_/.test(name)),
);

async function run(cwd: string, program: string, ...args: readonly string[]): Promise<string> {
  const { stdout } = await promisify(execFile)(program, args, { cwd, env, timeout: DEADLINE_MS });
  return stdout.trim();
}

const repository = join(scratch, "repository");
const files = await run(projectPath(), "git", "ls-files", "--cached", "--others", "--exclude-standard");
for (const file of files.split("\n").filter((each) => existsSync(projectPath(each))))
  cpSync(projectPath(file), join(repository, file));
await run(repository, "git", "init");
await run(repository, "git", "add", "--all");
await run(
  repository,
  "git",
  "-c",
  "user.name=test",
  "-c",
  "user.email=test@localhost",
  "commit",
  "-qm",
  "test",
);

async function installAndWrite(t: Test, source: string): Promise<void> {
  const prefix = newDirectory("prefix");
  await run(
    scratch,
    "npm",
    "install",
    "--global",
    "--allow-git=all",
    "--prefer-offline",
    "--prefix",
    prefix,
    source,
  );
  t.strictSame(
    readdirSync(join(prefix, "lib/node_modules/trivet")).sort(),
    ["LICENSE", "README.md", "dist", "docs", "package.json"],
    "no library is installed beside the bundle",
  );
  const trivet = join(prefix, "bin/trivet");
  const dev = new DevProcess(t, ["--data", join(prefix, "data")], [], env, [trivet]);
  const [, api = ""] = await dev.line(/^all nodes agree on a leader; .* --api (\S+)/);
  const sql = (text: string) => run(scratch, trivet, "sql", "--api", api, "--mode", "csv", text);
  await sql("CREATE TABLE sale (what TEXT); INSERT INTO sale VALUES ('coffee')");
  t.match(await sql("SELECT what FROM sale"), /^what\s+coffee$/);
  t.equal(await dev.end("SIGTERM"), 0);
}

await t.test("npm install -g from a git URL leaves a command that works", (t) =>
  installAndWrite(t, `git+file://${repository}`),
);

await t.test(
  "so does the result of npm pack in a fresh clone, which is also a release's package",
  async (t) => {
    await run(scratch, "git", "clone", repository, "clone");
    const clone = join(scratch, "clone");
    const name = await run(clone, "npm", "pack", "--silent", "--prefer-offline");
    await installAndWrite(t, join(clone, name));
    await run(clone, process.execPath, "packaging/make-npm.mjs", "--to", scratch);
    await t.resolves(run(scratch, "cmp", name, join(clone, name)));
  },
);
