import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { copyFile, mkdir, readdir, readFile, symlink, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { promisify } from "node:util";
import { chromium } from "playwright-core";
import { type Test, t } from "tap";
import { freePorts } from "../../harness/free-ports.ts";
import { NPM_PACKAGES, needPrograms, pathOf } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("prometheus", "promtool");

const EXAMPLES = projectPath("examples/");
const run = promisify(execFile);

/** The command that runs each type of example. Its program must be installed. */
const PROGRAMS: Readonly<Record<string, readonly [program: string, ...args: string[]]>> = {
  ".py": ["python3"],
  ".mjs": [process.execPath],
  ".go": ["go", "run"],
};
const ARGUMENTS: Readonly<Record<string, readonly string[]>> = {
  "one-at-a-time.sh": ["count", "echo", "250"],
  "retry.sh": ["INSERT INTO node_sale (what, cents) VALUES ('\"250\" \\', 250) RETURNING cents"],
};

t.test("every program in examples/ does what it says", async (t) => {
  const [pagePort = 0] = await freePorts(1);
  const cluster = await TestCluster.start(3, ["--http-origin", `HTTP://localhost:${pagePort}/`]);
  t.teardown(() => cluster.end());
  const { url } = await cluster.untilLed();
  const env = { ...process.env, TRIVET_API: url };
  const cwd = join(cluster.directory, "examples");
  await mkdir(cwd);
  await symlink(pathOf(NPM_PACKAGES), join(cwd, "node_modules"));
  const names = await readdir(EXAMPLES);
  // One example writes to a table that another creates.
  for (const name of names.sort((a, b) => Number(a.endsWith(".sh")) - Number(b.endsWith(".sh")))) {
    const [program, ...args] =
      PROGRAMS[name.slice(name.lastIndexOf("."))] ?? (name.endsWith(".sh") ? ["bash"] : []);
    if (program === undefined) continue;
    await t.test(name, async (t) => {
      needPrograms(program);
      let path = join(EXAMPLES, name);
      if (name.endsWith(".mjs")) {
        path = join(cwd, name);
        await copyFile(join(EXAMPLES, name), path);
      }
      const { stdout } = await run(program, [...args, path, ...(ARGUMENTS[name] ?? [])], { cwd, env });
      t.match(stdout, /250/);
    });
  }
  await t.test("rules and dashboard for Prometheus", (t) => askPrometheus(t, cluster, cwd));
  await t.test("till.html sells 200 items to 32 clients, and no more", (t) => sellOut(t, cluster, pagePort));
});

async function sellOut(t: Test, cluster: TestCluster, port: number): Promise<void> {
  const till = await readFile(join(EXAMPLES, "till.html"));
  const apis = Array.from({ length: 32 }, (_, nth) => cluster.agents[nth % 3]?.url);
  const shop = apis.map((api) => `<iframe src="till.html?api=${api}"></iframe>`).join("");
  const server = createServer(({ url }, response) => {
    response.setHeader("content-type", "text/html").end(url === "/" ? shop : till);
  });
  await once(server.listen(port, "127.0.0.1"), "listening");
  t.teardown(() => server.close());
  const browser = await chromium.launch({ executablePath: pathOf("chromium") });
  t.teardown(() => browser.close());
  const page = await browser.newPage();
  page.setDefaultTimeout(DEADLINE_MS);

  await page.goto(`http://127.0.0.1:${port}/till.html?api=${apis[0]}`);
  await page.getByText("No response").waitFor();
  const [agent] = cluster.agents;
  const query = (sql: string) => fetch(`${agent?.url}/db/query?${new URLSearchParams({ q: sql })}`);
  t.match(await (await query("SELECT * FROM stock")).text(), /no such table/, "another origin is refused");

  await page.goto(`http://localhost:${port}/`);
  const tills = page.mainFrame().childFrames();
  // Each client goes on until its till says "Sold out". The limit ends the test if that never happens.
  const buy = `(async () => {
    const [button, status] = document.querySelectorAll("button, p");
    let count = 0;
    while (count <= 200 && (await button.onclick(), / left$/.test(status.textContent))) count += 1;
    return [count, status.textContent];
  })()`;
  for (const each of tills) await each.getByText("200 left").waitFor();
  const ends = await Promise.all(tills.map((each) => each.evaluate<[number, string]>(buy)));
  t.strictSame(
    ends.map(([, status]) => status),
    Array(32).fill("Sold out"),
  );
  t.equal(
    ends.reduce((sum, [count]) => sum + count, 0),
    200,
  );
  const stored = await query("SELECT n, (SELECT count(*) FROM till_sale) FROM stock");
  t.match(await stored.json(), { results: [{ values: [[0, 200]] }] });
}

async function askPrometheus(t: Test, cluster: TestCluster, directory: string): Promise<void> {
  const rules = join(EXAMPLES, "prometheus-rules.yml");
  await run("promtool", ["check", "rules", rules]);
  const targets = JSON.stringify(cluster.agents.map(({ url }) => new URL(url).host));
  const config = join(directory, "prometheus.yml");
  const job = `{ job_name: trivet, scrape_interval: 1s, static_configs: [{ targets: ${targets} }] }`;
  await writeFile(config, `scrape_configs: [${job}]\nrule_files: [${rules}]\n`);
  const [port] = await freePorts(1);
  const args = [
    `--config.file=${config}`,
    `--storage.tsdb.path=${directory}/tsdb`,
    `--web.listen-address=127.0.0.1:${port}`,
  ];
  const prometheus = spawn("prometheus", [...args, "--log.level=debug"], {
    stdio: ["ignore", "ignore", "pipe"],
  });
  // At this level, its log says why a scrape has failed.
  const log = text(prometheus.stderr);
  t.teardown(async () => {
    prometheus.kill();
    const lines = await log;
    if (!t.passing()) process.stderr.write(lines);
  });
  const ask = async (query: string): Promise<readonly unknown[]> => {
    const answer = await fetch(`http://127.0.0.1:${port}/api/v1/query?${new URLSearchParams({ query })}`);
    const { data } = (await answer.json()) as { data: { result: readonly unknown[] } };
    return data.result;
  };
  const { panels } = JSON.parse(await readFile(join(EXAMPLES, "grafana-dashboard.json"), "utf8"));
  const queries: readonly string[] = panels.flatMap(({ targets }: { targets: readonly { expr: string }[] }) =>
    targets.map(({ expr }) => expr),
  );
  for (const query of queries)
    await until(query, DEADLINE_MS, async () =>
      (await ask(query).catch(() => [])).length > 0 ? true : null,
    );
  t.pass(`${queries.length} queries return data`);
  // An alert that is not firing returns no data, so check that the metrics it uses exist.
  const expressions = [...(await readFile(rules, "utf8")).matchAll(/expr: (.*)$/gm)].map(
    ([, expr = ""]) => expr,
  );
  const names = new Set(expressions.flatMap((expr) => expr.match(/trivet_\w+/g) ?? []));
  // No node of this cluster writes backups.
  names.delete("trivet_backup_last_success_timestamp_seconds");
  for (const name of names) t.ok((await ask(name)).length > 0, name);
}
