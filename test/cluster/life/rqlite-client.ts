import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { DataApiClient, StatusApiClient } from "rqlite-js";
import type { Test } from "tap";
import { needPrograms } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import type { TestCluster } from "../../harness/test-cluster.ts";

/** The number of concurrent writers while the leader dies. */
const CLIENTS = 8;
const WRITES_AFTER_KILL = 25;
/** The path under Debian's system Python, the only Python that sees Debian's packages. */
const SQLALCHEMY = "/usr/lib/python3/dist-packages/sqlalchemy/__init__.py";
const SCRIPT = projectPath("test/cluster/life/rqlite-sqlalchemy.py");

/** rqlite's own client. */
export async function rqliteClient(t: Test, cluster: TestCluster): Promise<void> {
  const hosts = cluster.agents.map(({ url }) => url);
  const client = new DataApiClient(hosts);

  await t.test("writes and reads, by position and by name", async (t) => {
    const created = await client.execute("CREATE TABLE sale (id INTEGER PRIMARY KEY, what TEXT)");
    t.equal(created.getFirstError(), undefined);
    const written = await client.execute([
      ["INSERT INTO sale (what) VALUES (?)", "tea"],
      ["INSERT INTO sale VALUES (:id, :what)", { id: 7, what: "salt" }],
    ]);
    t.strictSame(
      [0, 1].map((nth) => [written.get(nth).getLastInsertId(), written.get(nth).getRowsAffected()]),
      [
        [1, 1],
        [7, 1],
      ],
    );
    await cluster.untilEqual();
    for (const level of ["none", "weak", "strong", "linearizable"]) {
      const read = await client.query("SELECT what FROM sale WHERE id = 7", { level, timings: true });
      t.strictSame(read.toArray(), [{ what: "salt" }], level);
      t.ok(read.getTime() > 0);
    }
    const rows = await client.query([["SELECT id FROM sale WHERE what = ?", "tea"]]);
    t.strictSame(rows.toArray(), [{ id: 1 }]);
  });

  await t.test("rolls back a failed transaction completely", async (t) => {
    const statements = ["INSERT INTO sale VALUES (8, 'oil')", "INSERT INTO sale VALUES (1, 'twice')"];
    const failed = await client.execute(statements, { atomic: true });
    t.match(failed.getFirstError()?.message, /UNIQUE constraint/);
    const found = await client.query("SELECT count(*) AS found FROM sale WHERE id = 8");
    t.strictSame(found.toArray(), [{ found: 0 }]);
  });

  await t.test("finds the leader in the status of each node", async (t) => {
    const leader = (await (await cluster.untilLed()).status()).node.id;
    const answers = await new StatusApiClient(hosts).statusAllHosts();
    t.strictSame(
      answers.map(({ host }) => host),
      hosts,
    );
    for (const { response } of answers) {
      t.match(response.body, { store: { leader: { node_id: leader }, nodes: { length: 3 }, ready: true } });
    }
    for (const agent of cluster.agents) {
      const nodes = (await (await fetch(`${agent.url}/nodes?ver=2`)).json()) as { nodes: object[] };
      t.equal(nodes.nodes.length, 3);
      t.match(await (await fetch(`${agent.url}/leader`)).json(), { id: leader, leader: true, voter: true });
    }
  });

  await t.test("is redirected to the leader on request", async (t) => {
    const leader = await cluster.untilLed();
    const [follower] = cluster.agents.filter((agent) => agent !== leader);
    const target = "/db/query?q=SELECT+1&redirect";
    const redirected = await fetch(`${follower?.url}${target}`, { redirect: "manual" });
    t.equal(redirected.status, 301);
    t.equal(redirected.headers.get("location"), `${leader.url}${target}`);
    t.equal((await fetch(`${leader.url}${target}`, { redirect: "manual" })).status, 200);
    const synced = await fetch(`${follower?.url}/readyz?sync`);
    t.match(await synced.text(), "[+]node ok\n[+]leader ok\n[+]store ok\n[+]sync ok\n");
  });

  await t.test("reads and writes in one request", async (t) => {
    const statements =
      '["SELECT what FROM sale WHERE id = 7", "UPDATE sale SET what = what WHERE id = 7", "SELECT id FROM no_sale"]';
    const mixed = await cluster.agents[0]?.post("/db/request?associative", statements);
    const results = [{ rows: [{ what: "salt" }] }, { rows_affected: 1 }, { error: /no such table/ }];
    t.match(mixed, { status: 200, results });
  });

  await t.test("treats queued writes as ordinary ones", async (t) => {
    const first = await cluster.agents[0]?.execute(["INSERT INTO sale VALUES (20, 'queued')"], "?queue");
    t.match(first, { status: 200, results: [{ rows_affected: 1 }] });
    t.match(await cluster.agents[0]?.execute(["INSERT INTO sale VALUES (21, 'too')"], "?queue&wait"), {
      results: [{ rows_affected: 1 }],
    });
    const found = await client.query("SELECT id FROM sale WHERE id >= 20 ORDER BY id");
    t.strictSame(found.toArray(), [{ id: 20 }, { id: 21 }], "in order");
  });

  needPrograms(SQLALCHEMY);
  await t.test("SQLAlchemy makes, uses and reflects tables as with sqlite3", async (t) => {
    await client.execute("DROP TABLE sale");
    const { stdout } = await promisify(execFile)("/usr/bin/python3", [SCRIPT, hosts[0] ?? ""]);
    t.match(stdout, /answers are the same/);
  });

  await t.test("survives a kill -9 of the leader with only retryable errors", async (t) => {
    const leader = await cluster.untilLed();
    const first = hosts.indexOf(leader.url);
    // List the node that will be killed first, so that every client is connected to it.
    const order = [...hosts.slice(first), ...hosts.slice(0, first)];
    await client.execute("CREATE TABLE kept (id INTEGER PRIMARY KEY)");
    let isKilled = false;
    const writeAll = async (nth: number): Promise<readonly number[]> => {
      const writer = new DataApiClient(order);
      const ids: number[] = [];
      for (let left = WRITES_AFTER_KILL; left > 0; left -= isKilled ? 1 : 0) {
        const id = nth * 1_000_000 + ids.length;
        // The client resends a request that got no response, so it may write twice.
        const results = await writer.execute([["INSERT OR IGNORE INTO kept VALUES (?)", id]]);
        t.equal(results.getFirstError(), undefined);
        ids.push(id);
        if (nth === 0 && ids.length === 10) {
          leader.signal("SIGKILL");
          isKilled = true;
        }
      }
      return ids;
    };
    const written = (await Promise.all(Array.from({ length: CLIENTS }, (_, nth) => writeAll(nth)))).flat();
    await leader.exited();
    const found = await new DataApiClient(order).query("SELECT id FROM kept ORDER BY id");
    t.strictSame(
      found.toArray().map(({ id }) => id),
      written.sort((a, b) => a - b),
    );
  });
}
