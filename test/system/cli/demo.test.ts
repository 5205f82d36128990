import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readdirSync, readFileSync, rmSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { stripVTControlCharacters } from "node:util";
import { chromium } from "playwright-core";
import { t } from "tap";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { needRoot, pathOf } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { until } from "../../harness/until.ts";

/**
 * The README's demo, started by npx from the npm package of a release. It needs the default ports, so this file runs itself again in a
 * network namespace. npx cannot download anything there.
 */

const DEADLINE_MS = 90_000;
const INSIDE = "--in-namespace";
const NODES = [1, 2, 3];
const apiOf = (node: number): string => `http://127.0.0.1:${4000 + node}`;
const trivet = (...args: readonly string[]) => runTrivet(args, { timeoutMs: DEADLINE_MS });
const sql = (text: string) => trivet("sql", "--mode", "csv", text);

needRoot();
if (process.argv.includes(INSIDE)) await demo();
else {
  const env = Object.fromEntries(
    Object.entries(process.env).filter(([name]) => !/^(?:TRIVET|npm)_/.test(name)),
  );
  const args = ["--net", ...KILL_WITH_PARENT, process.execPath, fileURLToPath(import.meta.url), INSIDE];
  t.spawn("unshare", args, { env, timeout: 10 * DEADLINE_MS }, "the README's demo");
}

/** Runs one script of `npm run release`, and returns the name of the file that it writes to the empty `folder`. */
function make(script: string, folder: string): string {
  execFileSync(process.execPath, [projectPath("packaging", script), "--to", folder]);
  return readdirSync(folder)[0] ?? "";
}

async function demo(): Promise<void> {
  execFileSync("ip", ["link", "set", "lo", "up"]);
  // Not t.testdir(): inside the project, npx and Node would find its package.json and its node_modules.
  const scratch = mkdtempSync(join(tmpdir(), "trivet-demo-"));
  // Not t.teardown(): on the root test, it makes tap end as soon as no subtest is running.
  process.once("exit", () => rmSync(scratch, { recursive: true, force: true, maxRetries: 5 }));
  process.env["npm_config_cache"] = join(scratch, "npm-cache");
  const directory = mkdtempSync(join(scratch, "empty-"));
  const tarball = make("make-npm.mjs", directory);
  // Run it in a terminal, so that it accepts key presses.
  const line = `stty rows 40 cols 200; exec ${[...KILL_WITH_PARENT, "npx", "--yes", `./${tarball}`].join(" ")} dev`;
  const [program = "", ...args] = [...KILL_WITH_PARENT, "script", "--quiet", "--command", line, "/dev/null"];
  const dev = spawn(program, args, { cwd: directory, stdio: ["pipe", "pipe", "inherit"] });
  let screen = "";
  dev.stdout.on("data", (text) => {
    screen += text;
  });
  const browser = await chromium.launch({ executablePath: pathOf("chromium") });
  const isUp = (node: number): Promise<boolean> =>
    fetch(`${apiOf(node)}/livez`).then(
      ({ ok }) => ok,
      () => false,
    );
  const press = async (node: number): Promise<void> => {
    const wasUp = await isUp(node);
    screen = "";
    dev.stdin.write(String(node));
    const row = new RegExp(`node-${node} +${wasUp ? "killed" : "(leader|follower|learner|.*candidate)"} `);
    await until(`node-${node} is switched`, DEADLINE_MS, async () => row.test(screen) || null);
  };
  const untilHealthy = (node: number) =>
    until("all is well", DEADLINE_MS, async () => {
      const status = await fetch(`${apiOf(node)}/status`).then((answer) => answer.text(), String);
      return status.includes("HA: yes") || null;
    });
  await untilHealthy(1);

  await t.test("the command that the demo suggests runs the installed package", async (t) => {
    const [, hint = ""] = /Try it +(.*")/.exec(stripVTControlCharacters(screen)) ?? [];
    t.match(hint, join(scratch, "npm-cache"));
    t.match(execFileSync("sh", ["-c", hint], { cwd: directory, encoding: "utf8" }), /\b3\.\d+\.\d+/);
  });

  await t.test("the SBOM lists exactly the packages whose licences are in the npm package", async (t) => {
    const folder = mkdtempSync(join(scratch, "sbom-"));
    const { components } = JSON.parse(readFileSync(join(folder, make("make-sbom.mjs", folder)), "utf8"));
    const listed: string[] = components.map(({ name }: { name: string }) => name);
    const notices = execFileSync("tar", ["-xOf", join(directory, tarball), "package/dist/LICENSES.txt"]);
    const licensed = [...String(notices).matchAll(/^-{80}\n\n(\S+) /gm)].map(([, name]) => name);
    t.strictSame(listed.toSorted(), licensed.toSorted());
    for (const name of ["node-sqlite3-wasm", "preact", "ws"]) t.ok(listed.includes(name), name);
    t.notOk(listed.includes("esbuild"));
    t.notMatch(JSON.stringify(components), /"optional"|:development/);
  });

  await sql("CREATE TABLE sale (id INTEGER PRIMARY KEY, what TEXT)");

  for (const node of NODES) {
    await t.test(
      `the command and the dashboard keep working when the leader node-${node} is killed`,
      async (t) => {
        await untilHealthy(node);
        await until("it leads", DEADLINE_MS, async () => {
          return (await trivet("node", "transfer", "--api", apiOf(node))).code === 0 || null;
        });
        const page = await browser.newPage();
        page.setDefaultTimeout(DEADLINE_MS);
        await page.goto(apiOf(node));
        await page.getByRole("row", { name: `node-${node} leader` }).waitFor();
        await page.getByRole("textbox").fill(`SELECT what FROM sale WHERE id = ${node}`);
        await press(node);
        t.match(await sql("INSERT INTO sale (what) VALUES ('coffee') RETURNING id"), {
          code: 0,
          stdout: new RegExp(`^id\\s+${node}\\s*$`),
          ...(node === 1 && { stderr: /4001 is not responding; using node-[23] of cluster dev/ }),
        });
        t.match(await trivet("status", "--check"), { code: 3 });
        await page.getByRole("row", { name: `node-${node} unreachable` }).waitFor();
        await page.waitForFunction(() => /: degraded$/.test(document.title));
        await page.getByRole("button", { name: "Run" }).click();
        await page.getByRole("cell", { name: "coffee" }).waitFor();
        await page.close();
        await press(node);
      },
    );
  }

  await t.test(
    "a write whose response is lost is retried on another node, and is applied once",
    async (t) => {
      await untilHealthy(1);
      const status = await (await fetch(`${apiOf(1)}/status`)).text();
      await press(1);
      await until("a leader is found", DEADLINE_MS, async () => (await sql("SELECT 1")).code === 0 || null);
      let lostCount = 0;
      // It stands in for node-1, and dies as soon as a write has been committed.
      const dying = createServer(async (request, response) => {
        if (request.method === "GET") return void response.end(status);
        const body = Buffer.concat(await request.toArray());
        const answer = await fetch(`${apiOf(2)}${request.url}`, { method: "POST", body });
        const text = await answer.text();
        if (!text.includes('"affected_row_count":1')) return void response.writeHead(answer.status).end(text);
        lostCount += 1;
        response.destroy();
      }).listen(4001, "127.0.0.1");
      await once(dying, "listening");
      t.match(await sql("INSERT INTO sale (what) VALUES ('once')"), { code: 0 });
      t.equal(lostCount, 1);
      dying.close().closeAllConnections();
      t.match(await sql("SELECT count(*) AS n FROM sale WHERE what = 'once'"), { stdout: /^n\s+1\s*$/ });
    },
  );

  await t.test("a restore needs no token, and nodes that have restarted since are found", async (t) => {
    for (const node of [2, 2, 3, 3]) await press(node);
    await until("a leader is found", DEADLINE_MS, async () => (await sql("SELECT 1")).code === 0 || null);
    const file = join(directory, "shop.db");
    t.match(await trivet("backup", "create", file), { code: 0 });
    t.match(await trivet("restore", file), { code: 0, stdout: /4 rows/ });
  });

  await t.test("neither of them switches to another cluster that has taken over a port", async (t) => {
    const page = await browser.newPage();
    await page.goto(apiOf(3));
    await page.getByText("as seen by node-3").waitFor({ timeout: DEADLINE_MS });
    const script = spawn(process.execPath, [BUNDLE, "sql"], { timeout: DEADLINE_MS });
    const ended = once(script, "close");
    let errors = "";
    script.stderr.on("data", (text) => {
      errors += text;
    });
    await until(
      "the command has chosen its nodes",
      DEADLINE_MS,
      async () => /using node/.test(errors) || null,
    );
    await press(2);
    const place = { name: "other", directory: join(directory, "other"), http: 4002, mqtt: null };
    const other = new AgentProcess({ ...place, args: ["--cluster", "dev", "--discovery", "off"] });
    t.teardown(() => other.kill());
    other.start();
    await other.untilStatus("it leads", ({ raft }) => raft.role === "leader");
    const probe = page.waitForEvent("requestfailed", {
      predicate: (request) => request.url().startsWith(`${apiOf(2)}/livez`),
      timeout: DEADLINE_MS,
    });
    await press(3);
    script.stdin.end("CREATE TABLE stray (a);");
    t.match([await ended, errors], [[1], /belongs to a different cluster/], "while running");
    t.match(await sql("CREATE TABLE stray (a)"), { code: 1, stderr: /ECONNREFUSED/ }, "started later");
    t.strictSame(await other.rows("SELECT name FROM sqlite_schema"), []);
    await probe;
    t.equal(new URL(page.url()).origin, apiOf(3));
  });

  await browser.close();
  dev.stdin.write("q");
  await once(dev, "close");
}
