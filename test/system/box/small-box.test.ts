import { existsSync } from "node:fs";
import { mkdir, mkdtemp, rm, rmdir, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import { HERE } from "../../harness/agent-place.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { needRoot } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";

const MIB = 1024 * 1024;
/** More than any agent may sort. */
const INDEX_MIB = 300;
const [ROOT, LIMIT_FILE] = existsSync("/sys/fs/cgroup/memory")
  ? ["/sys/fs/cgroup/memory", "memory.limit_in_bytes"]
  : ["/sys/fs/cgroup", "memory.max"];

const group = join(ROOT, `trivet-test-${process.pid}`);
needRoot();
await mkdir(group);
await writeFile(join(group, LIMIT_FILE), String(256 * MIB));

const series = (count: number): string =>
  `WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ${count})`;

t.test("an agent with 256 MB", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
  const [http = 0] = await freePorts(1);
  const enter = [...HERE.enter, "sh", "-ec", `echo $$ > ${group}/cgroup.procs; exec "$@"`, "sh"];
  const agent = new AgentProcess({
    name: "small",
    directory: join(directory, "small"),
    http,
    mqtt: null,
    args: ["--bootstrap-expect", "1"],
    place: { ...HERE, enter },
  });
  const cluster = await TestCluster.startAll(agent.directory, [agent]);
  t.teardown(async () => {
    await cluster.end();
    await rmdir(group);
    await rm(directory, { recursive: true });
  });
  const trivet = (...args: readonly string[]) =>
    runTrivet([...args, "--api", agent.url, "--data", agent.directory], {
      cwd: directory,
      timeoutMs: 600_000,
    });

  await t.test("refuses to sort 240 MB, and survives", async (t) => {
    const sorted = `${series(2_400)} SELECT zeroblob(100000) || i AS a FROM n ORDER BY 1`;
    const refusal = { code: "query-failed", error: /out of memory/ };
    t.match(await agent.post("/db/query?timeout=25s", JSON.stringify([sorted])), refusal);
    t.match(await agent.execute([`CREATE TABLE t AS ${sorted}`], "?timeout=25s"), refusal);
    t.ok(agent.isRunning);
  });

  await t.test("restores its own backup, whose index it could not sort", async (t) => {
    await agent.execute(["CREATE TABLE t (key TEXT)", "CREATE INDEX by_key ON t (key)"]);
    for (let mib = 0; mib < INDEX_MIB; mib += 5) {
      const fill = `${series(5_500)} INSERT INTO t SELECT printf('%04d%0950d', ${mib}, i) FROM n`;
      t.match(await agent.execute([fill], "?timeout=25s"), { results: [{ rows_affected: 5_500 }] });
    }
    const count = "SELECT count(*) FROM t INDEXED BY by_key WHERE key > ''";
    const before = await agent.rows(count);
    t.match(await trivet("backup", "create", "big.db"), { code: 0 });
    await agent.execute(["CREATE TABLE later (a)"]);
    t.match(await trivet("restore", "--yes", "--no-backup", "big.db"), { code: 0, stderr: /^$/ });
    t.strictSame(await agent.rows(count), before);
    t.match(await agent.query("SELECT * FROM later"), { results: [{ error: /no such table/ }] });
  });
});
