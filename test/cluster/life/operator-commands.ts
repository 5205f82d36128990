import { execFile } from "node:child_process";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import type { Test } from "tap";
import { COLUMNS, drawRows, selectExactly } from "../../harness/drawn-rows.ts";
import { SEED } from "../../harness/parameter.ts";
import { seededRng } from "../../harness/rng.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import type { TestCluster } from "../../harness/test-cluster.ts";

/** Tests the CLI commands that an operator uses. */
export async function operatorCommands(t: Test, cluster: TestCluster): Promise<void> {
  const agent = await cluster.untilLed();
  const file = join(cluster.directory, "shop.db");
  const api = ["--api", "http://127.0.0.1:1", "--api", agent.url];

  await t.test("trivet backup create and restore", async (t) => {
    await agent.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY)", "INSERT INTO sale VALUES (1), (2)"]);
    t.match(await runTrivet(["backup", "create", file, ...api]), { code: 0, stdout: /shop\.db: \d+ bytes/ });
    t.match(await runTrivet(["backup", "create", "--sql", "-", ...api]), {
      stdout: /^PRAGMA.*CREATE TABLE sale/s,
    });
    await agent.execute(["DROP TABLE sale"]);
    await agent.execute(["CREATE TABLE other (id INTEGER PRIMARY KEY)"]);
    const { code, stdout } = await runTrivet(["restore", file, ...agent.adminFlags]);
    t.match([code, stdout], [0, /^Restored .*: 2 rows/]);
    t.strictSame(await agent.rows("SELECT id FROM sale"), [[1], [2]]);
    const [, replaced = ""] = /is saved in (.*)\.$/m.exec(stdout) ?? [];
    t.match(await runTrivet(["restore", "--no-backup", replaced, ...agent.adminFlags]), { code: 0 });
    t.strictSame(
      await agent.rows("SELECT name FROM sqlite_schema WHERE type = 'table'"),
      [["other"]],
      "the restore can be undone",
    );
    t.match(await runTrivet(["restore", "--no-backup", file, ...agent.adminFlags]), { code: 0 });
  });

  await t.test("trivet recovery-key says that Kubernetes is disabled", async (t) => {
    const path = join(cluster.directory, "recovery.key");
    t.match(await runTrivet(["key", "export", "--recovery", path, ...agent.adminFlags]), {
      code: 1,
      stderr: /Kubernetes is disabled on this box/,
    });
  });

  await t.test("a command that fails changes nothing and says why", async (t) => {
    const none = join(cluster.directory, "none.db");
    t.match(await runTrivet(["restore", none, ...api]), { code: 2, stderr: /cannot read .*none\.db/ });
    await writeFile(none, "no database");
    t.match(await runTrivet(["restore", none, ...agent.adminFlags]), {
      code: 1,
      stderr: /not a SQLite database/,
    });
    t.match(await runTrivet(["backup", "create", join(none, "x"), ...api]), { code: 1, stderr: /ENOTDIR/ });
    t.match(await runTrivet(["backup", "create", none, "--api", "http://127.0.0.1:1"]), {
      code: 1,
      stderr: /REFUSED/,
    });
    t.strictSame(await agent.rows("SELECT id FROM sale"), [[1], [2]]);
  });

  await t.test("trivet node list", async (t) => {
    const leader = await cluster.untilLed();
    t.match(await runTrivet(["node", "list", "--api", leader.url]), {
      code: 0,
      stdout: new RegExp(`${leader.name} +leader`),
    });
    const { stdout } = await runTrivet(["node", "list", "--json", "--api", leader.url]);
    t.match(JSON.parse(stdout), [
      { name: leader.name, isLeader: true, isUp: true, role: "voter" },
      { isLeader: false },
      { isLeader: false },
    ]);
    const [follower] = cluster.agents.filter((each) => each !== leader);
    const asked = await runTrivet(["node", "list", "--json", "--api", follower?.url ?? ""]);
    const behind = (JSON.parse(asked.stdout) as { behind: number | null }[]).map((node) => node.behind);
    t.strictSame(behind.filter(Number.isInteger).length, 2, "any node reports how far the followers lag");
  });

  await t.test("a table of any size can be exported as CSV and imported again", async (t) => {
    const rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 120)";
    await agent.execute(["CREATE TABLE wide (i INTEGER, texts TEXT)"]);
    await agent.executeSlow([`${rows} INSERT INTO wide SELECT i, hex(zeroblob(40000)) || ',"' || i FROM n`]);
    await agent.execute(["INSERT INTO wide VALUES (0, ''), (-1, NULL)"]);
    const select = "SELECT * FROM wide ORDER BY i";
    t.match(await runTrivet(["sql", select, ...api]), {
      code: 1,
      stderr: /exceeds the limit of.*--mode csv/,
    });
    const csv = join(cluster.directory, "wide.csv");
    await writeFile(csv, (await runTrivet(["sql", "--mode", "raw-csv", select, ...api])).stdout);
    await agent.execute(["CREATE TABLE again (i INTEGER, texts TEXT)"]);
    t.match(await runTrivet(["import", csv, "again", ...api]), { code: 0, stdout: /again: 122 rows/ });
    t.strictSame(await agent.rows("SELECT count(*) FROM (SELECT * FROM wide EXCEPT SELECT * FROM again)"), [
      [0],
    ]);
    await writeFile(csv, "i,texts\n1,a\n2\n");
    t.match(await runTrivet(["import", csv, "again", ...api]), { code: 1, stderr: /line 3 has 1 field/ });
    t.match(await agent.execute(["DROP TABLE wide", "DROP TABLE again"]), { status: 200 });
  });

  await t.test(
    "a table whose values fit their types is equal after a raw export and an import",
    async (t) => {
      const rng = seededRng(SEED);
      await agent.execute([`CREATE TABLE drawn (${COLUMNS})`, `CREATE TABLE copy (${COLUMNS})`]);
      await agent.execute([`INSERT INTO drawn VALUES ${drawRows(rng, 2_000)}`]);
      await agent.execute(["INSERT INTO drawn DEFAULT VALUES"]);
      const csv = join(cluster.directory, "drawn.csv");
      await writeFile(
        csv,
        (await runTrivet(["sql", "--mode", "raw-csv", "SELECT * FROM drawn", ...api])).stdout,
      );
      const imported = await runTrivet(["import", "--all-rows", csv, "copy", ...api]);
      t.match(imported, { code: 0, stdout: /copy: 2001 rows/ });
      t.strictSame(await agent.rows(`${selectExactly("drawn")} EXCEPT ${selectExactly("copy")}`), []);
      await agent.execute(["DROP TABLE drawn", "DROP TABLE copy"]);
    },
  );

  await t.test("an agent's responses are available as JSON", async (t) => {
    const json = async (...args: readonly string[]): Promise<unknown> =>
      JSON.parse((await runTrivet([...args, "--json", ...api])).stdout);
    t.match(await json("backup", "create", file), { path: file, bytes: Number });
    t.match(await json("restore", file, "--data", agent.directory), { rows: 2 });
    t.match(await json("status"), { node: { name: String } });
    t.match(await json("sql", "SELECT 1 AS a"), { results: [{ columns: ["a"], values: [[1]] }] });
  });

  await t.test("trivet completion", async (t) => {
    const { stdout: script } = await runTrivet(["completion", "bash"]);
    const complete = async (...words: readonly string[]): Promise<string> => {
      const line = `COMP_WORDS=(${words.join(" ")}); COMP_CWORD=${words.length - 1}; _trivet; echo "\${COMPREPLY[*]}"`;
      const { stdout } = await promisify(execFile)("bash", ["-c", `${script}\n${line}`]);
      return stdout.trim();
    };
    t.equal(await complete("trivet", "sta"), "status");
    t.equal(await complete("trivet", "status", "--wat"), "--watch");
    t.equal(await complete("trivet", "token", "cr"), "create");
    t.equal(await complete("trivet", "help", "site", "re"), "rekey");
    t.equal(await complete("trivet", "rollout", "run", "a.rollout", "--s"), "--soak --stop-at --skip");
    t.match(await runTrivet(["completion", "fish"]), { code: 2, stderr: /the commands are bash, zsh/ });
  });

  await t.test("trivet node transfer", async (t) => {
    const next = cluster.agents.find((other) => other !== agent);
    if (next === undefined) throw new Error("three agents");
    t.match(await runTrivet(["node", "transfer", ...next.adminFlags]), { code: 0 });
    t.equal((await next.status()).raft.role, "leader");
    t.equal(await cluster.untilLed(), next);
    t.match(await runTrivet(["node", "transfer", ...next.adminFlags]), { code: 0 }, "it leads already");
  });
}
