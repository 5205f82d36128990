import { once } from "node:events";
import { readFile, writeFile } from "node:fs/promises";
import { connect } from "node:net";
import { gzipSync } from "node:zlib";
import t, { type Test } from "tap";
import type { AgentStatus, MemberStatus } from "../../../agent/core/status/agent-status.ts";
import { ScratchDirectory } from "../../../agent/platform/files/scratch-directory.ts";
import { bodyOf, post, readUntil, start, statusOf, talk } from "../../harness/api/api-fixture.ts";
import { MemorySqlService } from "../../harness/api/memory-sql-service.ts";
import { noDatabase } from "../../harness/api/no-database.ts";
import { sampleStatus } from "../../harness/api/sample-status.ts";

const member = (nodeId: string, more: Partial<MemberStatus> = {}): MemberStatus => ({
  nodeId,
  memberId: nodeId,
  name: nodeId,
  role: "voter",
  reachable: true,
  replication: null,
  api: `http://${nodeId}:4001`,
  https: null,
  etcd: null,
  awayMs: null,
  host: null,
  ...more,
});

/** The status of `a1` in a cluster of three, in which `a2` is the leader and `a3` has no vote. */
function followerStatus(): AgentStatus {
  const status = sampleStatus();
  return {
    ...status,
    node: { ...status.node, api: "http://a1:4001" },
    raft: { ...status.raft, role: "follower", leader: { nodeId: "a2", name: "a2", api: "http://a2:4001" } },
    members: [member("a1"), member("a2"), member("a3", { role: "learner", reachable: false })],
  };
}

const get = async (url: string): Promise<unknown> => (await fetch(url)).json();

t.test("/nodes and /leader use rqlite's formats", async (t) => {
  const { url } = await start(t, { status: followerStatus });
  const a2 = {
    id: "a2",
    api_addr: "http://a2:4001",
    addr: "a2",
    voter: true,
    reachable: true,
    leader: true,
    time: 0,
  };
  const a1 = { ...a2, id: "a1", api_addr: "http://a1:4001", addr: "a1", leader: false };
  t.strictSame(await get(`${url}/nodes`), { a1, a2 });
  t.strictSame(await get(`${url}/nodes?ver=2`), { nodes: [a1, a2] });
  t.match(await get(`${url}/nodes?nonvoters`), {
    a3: { voter: false, reachable: false, error: "not reachable" },
  });
  t.strictSame(await get(`${url}/leader`), a2);
});

t.test("/nodes and /leader leave out an address that only the node itself can use", async (t) => {
  const status = followerStatus();
  const members = status.members.map((each) => ({ ...each, api: "http://127.0.0.1:4001" }));
  const { url } = await start(t, { status: () => ({ ...status, members }) });
  t.notOk("api_addr" in ((await get(`${url}/leader`)) as object));
  t.notMatch(await get(`${url}/nodes`), { a2: { api_addr: String } });
});

t.test("rqlite's parameters that would change a response work or are refused", async (t) => {
  const sql = new MemorySqlService();
  const query = t.capture(sql, "query", sql.query);
  const { url } = await start(t, { sql });
  const send = (path: string) => fetch(`${url}${path}`, { method: "POST", body: '["SELECT 1"]' });
  for (const path of ["/db/query", "/db/execute", "/db/request"])
    for (const parameter of ["qualify_columns", "raft_index", "vtypes", "errors=v2", "db_timeout=soon"]) {
      const error = new RegExp(parameter.replace(/=.*/, ""));
      t.match(await (await send(`${path}?${parameter}`)).json(), { code: "bad-parameter", error });
    }
  t.equal((await fetch(`${url}/status?key=store.leader`)).status, 400);
  const harmless = "noparse&norwrandom&norwtime&retries=2&errors=v1&linearizable_timeout=1s&db_timeout=0s";
  t.equal((await send(`/db/query?${harmless}`)).status, 200);
  await send("/db/query?db_timeout=2s");
  t.match(
    query().map(({ args }) => args[1]),
    [{ timeoutMs: 5_000 }, { timeoutMs: 2_000 }],
  );
});

t.test("/leader returns 503 if there is no leader", async (t) => {
  const status = followerStatus();
  const { url } = await start(t, { status: () => ({ ...status, raft: { ...status.raft, leader: null } }) });
  const response = await fetch(`${url}/leader`);
  t.equal(response.status, 503);
  t.match(await response.json(), { code: "no-leader" });
});

t.test("redirect points to the leader, except for reads that any node can serve", async (t) => {
  const { url } = await start(t, { status: followerStatus });
  const statusOf = async (path: string): Promise<number> =>
    (await fetch(`${url}${path}`, { redirect: "manual" })).status;
  t.equal(await statusOf("/db/query?q=SELECT+1&redirect"), 301);
  t.equal(await statusOf("/db/query?q=SELECT+1&redirect=false"), 200);
  t.equal(await statusOf("/db/query?q=SELECT+1&redirect&level=none"), 200);
  t.equal(await statusOf("/db/query?q=SELECT+1"), 200);
});

t.test("/db/request runs as a read if no statement writes", async (t) => {
  const { url, sql } = await start(t);
  await post(`${url}/db/request?level=weak`, '["SELECT 1", ["SELECT ?", 2]]');
  t.match(sql.lastOptions, { level: "weak" });
  const mixed = await post(`${url}/db/request?level=weak`, '["SELECT 1", "CREATE TABLE t (a)"]');
  t.match(sql.lastOptions, { transaction: false, session: null });
  t.equal(mixed.status, 200);
});

t.test("/db/execute?queue is an ordinary write, with its results and errors", async (t) => {
  const { url, sql } = await start(t);
  await post(`${url}/db/execute`, '["CREATE TABLE t (a)"]');
  for (const parameters of ["queue", "queue&wait"]) {
    const write = (body: string) => post(`${url}/db/execute?${parameters}`, body);
    t.match(await write('["INSERT INTO t VALUES (1)"]'), { status: 200, text: /"rows_affected":1/ });
    t.match(await write('["DELETE FROM missing"]'), { text: /no such table/ });
    t.match(await write("[]"), { status: 400 });
  }
  await post(`${url}/db/execute?queue&transaction`, '["DELETE FROM t"]');
  t.match(sql.lastOptions, { transaction: true });
});

const DATABASE = "SQLite format 3\0 and so on";

/** A fake node whose database is a string. */
async function wholeDatabase(t: Test) {
  const loaded: string[] = [];
  return {
    loaded,
    scratch: await ScratchDirectory.open(t.testdir(), 0),
    stream: noDatabase.stream,
    database: {
      ...noDatabase.database,
      backUp: (path: string, { format }: { readonly format: string }) => writeFile(path, `the ${format}`),
      async load(path: string, { isAdded }: { readonly isAdded: boolean }) {
        loaded.push(`${isAdded ? "added: " : ""}${await readFile(path, "utf8")}`);
        return { rows: 3, keys: null };
      },
    },
  };
}

t.test("/db/backup sends the node's backup", async (t) => {
  const { url } = await start(t, { whole: await wholeDatabase(t) });
  const backup = await fetch(`${url}/db/backup`);
  t.equal(backup.headers.get("content-type"), "application/vnd.sqlite3");
  t.equal(await backup.text(), "the database");
  t.equal(await (await fetch(`${url}/db/backup?fmt=sql`)).text(), "the sql");
  const packed = Buffer.from(await (await fetch(`${url}/db/backup?compress`)).arrayBuffer());
  t.strictSame([...packed.subarray(0, 2)], [0x1f, 0x8b]);
  for (const wrong of ["fmt=tar", "tables=a"])
    t.equal((await fetch(`${url}/db/backup?${wrong}`)).status, 400);
});

t.test("/db/load accepts a database, compressed or not, and SQL", async (t) => {
  const whole = await wholeDatabase(t);
  const { url, sql } = await start(t, { loopbackRole: "local", whole });
  for (const body of [DATABASE, gzipSync(DATABASE)]) {
    t.match(await post(`${url}/db/load`, body), { status: 200, text: /"rows_affected":3/ });
  }
  t.strictSame(whole.loaded, [DATABASE, DATABASE]);
  const script = "PRAGMA foreign_keys=OFF; BEGIN; CREATE TABLE t (a); INSERT INTO t VALUES (';'); COMMIT;";
  t.match(await post(`${url}/db/load`, script), { status: 200, text: /\{\},\{.*"rows_affected":1/ });
  t.match(sql.lastOptions, { transaction: true });
  for (const path of ["boot", "db/add"])
    t.match(await post(`${url}/${path}`, script), { status: 400, text: /not-a-database/ });
  t.match(await post(`${url}/db/add`, DATABASE), { status: 200, text: /"rows_affected":3/ });
  t.equal(whole.loaded.at(-1), `added: ${DATABASE}`);
  t.match(await post(`${url}/db/load`, gzipSync(DATABASE).subarray(0, 20)), {
    status: 400,
    text: /client-gone/,
  });
});

t.test("/db/load tolerates a slow connection that would time out other requests", async (t) => {
  const timeouts = {
    headersTimeout: 100,
    requestTimeout: 200,
    keepAliveTimeout: 100,
    connectionsCheckingInterval: 20,
  };
  const { port } = await start(t, { loopbackRole: "local", timeouts, whole: await wholeDatabase(t) });
  const head = (path: string, length: number): string =>
    `POST ${path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: ${length}\r\n\r\n`;
  const slow = connect(port, "127.0.0.1");
  await once(slow, "connect");
  slow.write(`${head("/db/load", DATABASE.length)}${DATABASE.slice(0, 5)}`);
  t.equal(statusOf(await talk(port, `${head("/db/execute", 9)}[`)), 408);
  slow.write(DATABASE.slice(5));
  const answer = await readUntil(slow, () => false);
  t.equal(statusOf(answer), 200);
  t.match(bodyOf(answer), { results: [{ rows_affected: 3 }] });
});
