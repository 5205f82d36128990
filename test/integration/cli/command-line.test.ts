import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import { createServer as createHttpServer } from "node:http";
import { type AddressInfo, createServer } from "node:net";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { setTimeout as delay } from "node:timers/promises";
import t, { type Test } from "tap";
import { startApiServer } from "../../../agent/core/api/start-api-server.ts";
import type { SqlService } from "../../../agent/core/datastore/sql-service.ts";
import type { ProblemId } from "../../../agent/core/status/problem-kinds.ts";
import { createProblem } from "../../../agent/core/status/problems.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { createLineLogger } from "../../../agent/platform/logger.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { MemorySqlService } from "../../harness/api/memory-sql-service.ts";
import { noControl } from "../../harness/api/no-control.ts";
import { noDatabase } from "../../harness/api/no-database.ts";
import { noObjects } from "../../harness/api/no-objects.ts";
import { sampleScore } from "../../harness/api/sample-score.ts";
import { sampleStatus } from "../../harness/api/sample-status.ts";
import { runTrivet, startTrivet } from "../../harness/run-trivet.ts";
import { testScope } from "../../harness/test-scope.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

/** An API over a database in memory, or over `sql`. */
async function startApi(t: Test, sql?: SqlService): Promise<string> {
  const memory = new MemorySqlService();
  const scope = testScope();
  const server = await startApiServer({
    scope,
    listen: { host: "127.0.0.1", port: 0 },
    loopbackRole: "local",
    sql: sql ?? memory,
    objects: noObjects,
    ...noDatabase,
    control: noControl,
    status: sampleStatus,
    fullStatus: sampleStatus,
    score: sampleScore,
    limits: {
      bodyBytesMax: 1e6,
      requestTimeoutMs: 5_000,
      queryTimeoutMs: 5_000,
      requestTimeoutMsMax: 10_000,
    },
    logger: createLineLogger({
      level: () => "error",
      journal: false,
      write: (line) => line.startsWith("audit") || t.fail(line),
    }),
    clock: systemClock,
  });
  t.teardown(async () => {
    await scope.close();
    memory.close();
  });
  return server.url;
}

/** The URL of a server that accepts connections and treats them as `onBytes` says. With `reset`, it still answers status requests. */
async function startSilent(
  t: Test,
  onBytes: "nothing" | "reset",
): Promise<{ url: string; connections: () => number }> {
  let connections = 0;
  const server = createServer((socket) => {
    connections++;
    socket.on("error", () => undefined);
    socket.on("data", (bytes) => {
      if (onBytes === "nothing") return;
      if (bytes.toString().startsWith("GET /status")) socket.end("HTTP/1.1 200 OK\r\n\r\n{}");
      else socket.resetAndDestroy();
    });
    t.teardown(() => socket.destroy());
  });
  server.listen(0, "127.0.0.1");
  await once(server, "listening");
  t.teardown(() => server.close());
  const { port } = server.address() as AddressInfo;
  return { url: `http://127.0.0.1:${port}`, connections: () => connections };
}

/** A URL at which nothing listens. */
async function deadUrl(t: Test): Promise<string> {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  await new Promise((resolve) => server.close(resolve));
  t.comment(`nothing on port ${port}`);
  return `http://127.0.0.1:${port}`;
}

t.test("trivet prints its version and its help", async (t) => {
  t.match(await runTrivet(["version"]), { code: 0, stdout: /^trivet \d+\.\d+\.\d+\S*\n$/, stderr: "" });
  t.match(await runTrivet(["--version"]), { code: 0 });
  const json = async (...args: readonly string[]): Promise<unknown> =>
    JSON.parse((await runTrivet([...args, "--json"])).stdout);
  t.match(await json("version"), { version: /^\d+\.\d+\.\d+/ });
  t.match(await json("key", "create"), { key: /^[\da-f]{64}$/ });
  const help = await runTrivet(["help"]);
  t.match(help, { code: 0, stdout: /^Everyday:\n {2}status /m, stderr: "" });
  t.notMatch(help.stdout, /^ {2}(?:installer|hook) /m, "only systemd and hooks run them");
  t.match(await runTrivet(["help", "--all"]), { code: 0, stdout: /^ {2}status .*^ {2}installer /ms });
  t.match(await runTrivet(["--help"]), { code: 0 });
  t.match(await runTrivet([]), { code: 2, stdout: "", stderr: /usage: trivet COMMAND/ });
  for (const command of ["agent", "dev", "status", "score", "sql"]) {
    t.match(await runTrivet([command, "--help"]), {
      code: 0,
      stdout: new RegExp(`usage: trivet ${command}`),
      stderr: "",
    });
  }
  t.match(await runTrivet(["help", "sql"]), { code: 0, stdout: /usage: trivet sql/ });
  t.match(await runTrivet(["site"]), { code: 2, stdout: "", stderr: /site COMMAND.*\n {2}create /s });
  const enrol = await runTrivet(["site", "create", "--help"]);
  t.match(enrol, { code: 0, stdout: /^usage: trivet site create .*--password-file/s });
  t.notMatch(enrol.stdout, /--soak/, "a subcommand lists only its own flags");
  t.strictSame(await runTrivet(["help", "site", "create"]), enrol);
});

t.test("trivet exits with 2 and a hint on wrong usage", async (t) => {
  const wrong: readonly (readonly [readonly string[], RegExp])[] = [
    [["agnet"], /no command "agnet"; did you mean "agent"\?/],
    [["frobnicate"], /no command "frobnicate"; the commands are status, doctor/],
    [["nodes"], /no command "nodes"; did you mean "node"\?/],
    [["remove", "shop-3"], /no command "remove"; did you mean "node remove"/],
    [["agent", "--htpp", "127.0.0.1:1"], /no flag --htpp; did you mean "--http"\?/],
    [["fleet", "plan", "a", "--soak", "1"], /fleet plan has no flag --soak\n.*try trivet fleet plan --help/],
    [["key", "export"], /trivet key export needs --recovery FILE\n/],
    [
      ["key", "create", "--signing", "a", "--client", "b"],
      /--signing does not apply to a client certificate/,
    ],
    [["key", "create", "--days", "1"], /--days does not apply to a new cluster key/],
    [["key", "show", "--cluster", "shop"], /For the CA certificate, add --ca/],
    [["token", "create"], /needs NAME, or --join/],
    [["token", "create", "till", "--join"], /A join token has no name/],
    [["token", "create", "--join", "--role", "admin"], /--role does not apply to a join token/],
    [["token", "create", "till", "--uses", "2"], /--uses does not apply to a cluster's access token/],
    [["token", "create", "fridges", "--device"], /--device needs --topics/],
    [["token", "create", "fridges", "--device", "--topics", "#", "--ttl", "1d"], /--ttl does not apply/],
    [["fleet", "--json", "status"], /put flags after the command/],
    [["key", "rotat"], /trivet key has no command "rotat"; did you mean "rotate"\?/],
    [["agent", "-x"], /no flag -x/],
    [["agent", "--http"], /--http needs a value: HOST:PORT/],
    [["agent", "--data", "--http", "127.0.0.1:1"], /--data needs a value, found --http/],
    [["agent", "extra"], /"extra"/],
    [["dev", "--nodes", "0"], /from 1 to 9/],
    [["dev", "--nodes", "10"], /from 1 to 9/],
    [["dev", "--nodes", "three"], /from 1 to 9/],
    [["status", "--json=yes"], /--json takes no value/],
    [["status", "--api", "127.0.0.1:4001"], /it must be a URL such as http/],
    [["status", "--api", "http://127.0.0.1:4001/db"], /it must be a URL/],
    [
      ["node", "transfer", "--api", "http://[::1]:1", "--api", "http://[::1]:2"],
      /only one agent, the one that should lead/,
    ],
    [["sql", "--level", "best", "SELECT 1"], /must be none, weak, linearizable or strong/],
    [["sql", "--timeout", "0", "SELECT 1"], /duration from 1ms to 10m.*\ntrivet: try trivet sql --help\n$/],
    [["sql", "SELECT", "1"], /"1"/],
    [["sql", " .tables"], /\.tables only works at the interactive prompt/],
  ];
  for (const [args, message] of wrong) {
    t.match(await runTrivet(args), { code: 2, stdout: "", stderr: message }, args.join(" "));
  }
});

t.test("trivet agent exits with 78 and names what is wrong with its configuration", async (t) => {
  const directory = t.testdir({
    "wrong.yaml": "htpp: 127.0.0.1:1\nheartbeat-ms: fast\n",
    "trivet-key": "short",
  });
  const file = join(directory, "wrong.yaml");
  const wrong: readonly (readonly [readonly string[], NodeJS.ProcessEnv, RegExp])[] = [
    [["--http", "nowhere"], {}, /^trivet: --http: found "nowhere", but the value must be HOST:PORT.*\n$/],
    [[], { TRIVET_BOOTSTRAP_EXPECT: "many" }, /^trivet: TRIVET_BOOTSTRAP_EXPECT: found "many"/],
    [["--config", file], {}, /did you mean "http"\?\ntrivet: heartbeat-ms in .*wrong.yaml: found "fast"/],
    [["--config", join(directory, "none.yaml")], {}, /none.yaml: found ENOENT/],
    [["--mqtt", "0.0.0.0:1883"], {}, /only loopback .* without a cluster key/],
    [["--key", join(directory, "none.key")], {}, /none.key: found an error \(ENOENT.* a readable file/],
    [["--key", "ab".repeat(32)], {}, /^(?!.*abab)trivet: key: found what looks like a cluster key/s],
    [
      ["--mqtt", "0.0.0.0:1"],
      { TRIVET_KEY: file },
      /wrong.yaml: found .*\d+ characters.* with `trivet key create`/,
    ],
    [[], { CREDENTIALS_DIRECTORY: directory }, /trivet-key: found an invalid key \(5 characters\)/],
  ];
  for (const [args, env, stderr] of wrong) {
    t.match(await runTrivet(["agent", ...args], { env }), { code: 78, stdout: "", stderr }, args.join(" "));
  }
});

t.test("trivet key create generates a different key each time", async (t) => {
  const keys = await Promise.all([runTrivet(["key", "create"]), runTrivet(["key", "create"])]);
  for (const { code, stdout } of keys) t.match([code, stdout], [0, /^[0-9a-f]{64}\n$/]);
  t.not(keys[0]?.stdout, keys[1]?.stdout);
});

t.test(
  "a user who cannot read the agent's keys is pointed to flags that the command really has",
  async (t) => {
    const data = ["--data", join(t.testdir(), "none")];
    const authority = await runTrivet(["key", "show", "--ca", ...data]);
    t.match(authority, { code: 1, stderr: /Cannot read .*\n.*data directory with --data DIR/ });
    t.notMatch(authority.stderr, /--api/);
    t.match(await runTrivet(["key", "rotate", ...data]), { code: 1, stderr: /Cannot read/ });
  },
);

t.test("trivet status shows an agent's view, as text or JSON", async (t) => {
  const url = await startApi(t);
  const { code, stdout } = await runTrivet(["status", "--api", url]);
  t.equal(code, 0);
  t.match(stdout, /^HA: yes, 3 of 3 voters, tolerates 1 more failure\n/);
  t.match(stdout, /raft +leader, term 3, leader shop-1\n/);
  t.match(stdout, /mqtt:\/\/127.0.0.1:18832 +down: connection refused\n/);
  const json = await runTrivet(["status", "--json"], { env: { TRIVET_API: ` ${await deadUrl(t)}, ${url}` } });
  t.match([json.code, JSON.parse(json.stdout)], [0, { ...sampleStatus(), store: { ready: true } }]);
});

t.test("trivet status --check and --wait report the cluster's health to a script", async (t) => {
  const { cluster, raft, ...rest } = sampleStatus();
  const outputFor = async (
    health: string,
    failuresTolerated: number,
    ids: readonly ProblemId[],
    leader = raft.leader,
  ): Promise<string> => {
    const status = {
      ...rest,
      problems: ids.map((id) => createProblem(id, "cluster", "Something is wrong.")),
      raft: { ...raft, leader },
      cluster: { ...cluster, health, failuresTolerated },
    };
    const server = createHttpServer((_, answer) => answer.end(JSON.stringify(status))).listen(0, "127.0.0.1");
    await once(server, "listening");
    t.teardown(() => server.close());
    return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  };
  const lone = await outputFor("HA: no, 1 of 1 voter, tolerates no failure", 0, []);
  const lame = await outputFor("degraded: 2 of 3 voters, tolerates no failure", 0, ["a-node-is-unreachable"]);
  const dead = await outputFor(
    "no quorum: 1 of 3 voters",
    -1,
    ["a-node-is-unreachable", "there-is-no-quorum"],
    null,
  );
  for (const [api, code] of [
    [lone, 0],
    [lame, 3],
    [dead, 4],
    [
      await outputFor("no writes: 3 of 3 voters, the leader is low on disk space", 1, [
        "the-cluster-accepts-no-writes",
      ]),
      4,
    ],
  ] as const) {
    t.equal((await runTrivet(["status", "--check", "--api", api])).code, code);
    t.equal((await runTrivet(["status", "--api", api])).code, 0);
  }
  t.equal((await runTrivet(["status", "--wait", "leader", "--timeout", "60", "--api", lone])).code, 0);
  t.match(await runTrivet(["status", "--wait", "ha", "--timeout", "10ms", "--api", lame]), {
    code: 1,
    stderr: /Timed out after 0 s waiting for HA\. Status: degraded: 2 of 3 voters/,
  });
  t.match(await runTrivet(["status", "--wait", "3"]), {
    code: 2,
    stderr: /must be leader, ha, kubernetes or fleet/,
  });
});

t.test("trivet score shows every measurement and what would help, or the raw response", async (t) => {
  const url = await startApi(t);
  const { code, stdout } = await runTrivet(["score", "--api", url]);
  t.equal(code, 0);
  t.match(
    stdout,
    /^shop-1: \d\d of 100, eligible to vote\n {2}Raspberry Pi 4 Model B Rev 1.4\n {2}domain=rack-2\n/,
  );
  t.match(stdout, /\n {2}write latency \(4 KiB, p95\) +0.9 ms +92 % +-\d +500 ms \.\. 0.5 ms\n/);
  t.match(stdout, /\n {2}flash life left +unknown/);
  t.match(stdout, /To raise the score.*(\n +\+\d+ {2}.*)*Put the data on a faster disk/);
  const json = await runTrivet(["score", "--json", "--api", url]);
  t.same([json.code, JSON.parse(json.stdout)], [0, sampleScore()]);
  t.match(await runTrivet(["score", "--api", await deadUrl(t)]), { code: 1, stderr: /No agent responded/ });
});

t.test("trivet status gives up on agents that hang", async (t) => {
  const url = await startApi(t);
  const { url: hanging } = await startSilent(t, "nothing");
  t.match(await runTrivet(["status", "--api", hanging, "--api", url]), { code: 0, stdout: /HA: yes/ });
  t.match(await runTrivet(["status", "--api", hanging, "--api", hanging]), {
    code: 1,
    stderr: /timed out/,
  });
});

t.test("trivet status waits for a slow agent if no other responds", async (t) => {
  const slow = createServer((socket) => {
    socket.on("error", () => undefined).resume();
    setTimeout(() => socket.end(`HTTP/1.1 200 OK\r\n\r\n${JSON.stringify(sampleStatus())}`), 1_000);
  });
  await once(slow.listen(0, "127.0.0.1"), "listening");
  t.teardown(() => slow.close());
  const api = `http://127.0.0.1:${(slow.address() as AddressInfo).port}`;
  t.match(await runTrivet(["status", "--api", api]), { code: 0, stdout: /HA: yes/ });
});

t.test("trivet status and sql exit with 1 if there is no agent at the address", async (t) => {
  const api = await deadUrl(t);
  t.match(await runTrivet(["status", "--api", api]), {
    code: 1,
    stdout: "",
    stderr: /No agent responded .*ECONNREFUSED/,
  });
  t.match(await runTrivet(["sql", "--api", api, "SELECT 1"]), {
    code: 1,
    stdout: "",
    stderr: /No agent responded/,
  });
  const other = createServer((socket) =>
    socket.on("error", () => undefined).end("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}"),
  );
  other.listen(0, "127.0.0.1");
  await once(other, "listening");
  t.teardown(() => other.close());
  const { port } = other.address() as AddressInfo;
  for (const args of [["status"], ["sql", "SELECT 1"]]) {
    t.match(await runTrivet([...args, "--api", `http://127.0.0.1:${port}`]), {
      code: 1,
      stderr: /Unexpected response from/,
    });
  }
});

t.test("trivet sql runs statements and prints their rows", async (t) => {
  const api = ["--api", await startApi(t)];
  t.match(await runTrivet(["sql", ...api, "CREATE TABLE sale (id INTEGER PRIMARY KEY, what TEXT)"]), {
    code: 0,
    stdout: "ok\n",
  });
  const insert = "INSERT INTO sale VALUES (1, 'a' || char(27, 10)), (9007199254740993, NULL)";
  t.match(await runTrivet(["sql", "--timeout", "5s", ...api, insert]), {
    code: 0,
    stdout: "2 rows affected\n",
  });
  const rows = await runTrivet(["sql", ...api, "SELECT id, what FROM sale ORDER BY id"]);
  t.equal(
    rows.stdout,
    [
      "              id  what",
      "----------------  ---------",
      "               1  a\\u001b\\n",
      "9007199254740993  NULL",
      "2 rows",
      "",
    ].join("\n"),
  );
  const json = await runTrivet(["sql", "--json", ...api, "SELECT max(id) AS id FROM sale"]);
  t.equal(
    json.stdout,
    '{"results":[{"columns":["id"],"types":["integer"],"values":[[9007199254740993]]}]}\n',
  );
  t.match(await runTrivet(["sql", ...api, "SELECT * FROM nowhere"]), {
    code: 1,
    stdout: "",
    stderr: "trivet: no such table: nowhere\n",
  });
  t.match(await runTrivet(["sql", ...api, "PRAGMA user_version = 7"]), { code: 0 });
  t.match(await runTrivet(["recover", ...api, "--keep", "mine"]), {
    code: 2,
    stderr: "trivet: keep must be one of own, others.\n",
  });
  t.match(await runTrivet(["sql", ...api, "PRAGMA user_version"]), { code: 0, stdout: /7/ });
  t.match(await runTrivet(["sql", ...api, "EXPLAIN DELETE FROM sale"]), { code: 0, stdout: /Halt/ });
});

t.test("trivet sql takes statements from standard input, and stops at the first error", async (t) => {
  const api = ["--api", await startApi(t)];
  const input = [
    "CREATE TABLE a (x); -- a comment; with a semicolon",
    "CREATE TRIGGER b AFTER INSERT ON a BEGIN",
    "  UPDATE a SET x = x + 1;",
    "END;",
    "INSERT INTO a VALUES (1); INSERT INTO a VALUES (';",
    "');",
    "INSERT INTO nowhere VALUES (1);",
    "INSERT INTO a VALUES (3);",
  ];
  t.match(await runTrivet(["sql", ...api], { input: input.join("\n") }), {
    code: 1,
    stdout: "ok\nok\n1 row affected\n1 row affected\n",
    stderr: /Near line 7: no such table: nowhere\ntrivet: Writes committed before this error remain applied/,
  });
  const count = await runTrivet(["sql", ...api], { input: "SELECT count(*) AS n FROM a" });
  t.equal(count.stdout, "n\n-\n2\n1 row\n", "the last one needs no semicolon");
  t.match(await runTrivet(["sql", ...api], { input: "  -- nothing\n" }), { code: 0, stdout: "" });
  const wrong = await runTrivet(["sql", ...api], { input: "SELECT 1;\n\nSELECT\n nope;\nSELECT 2;\n" });
  t.match(wrong, { code: 1, stderr: "trivet: Near line 3: no such column: nope\n" });
  const afterInsert = await runTrivet(["sql", ...api], {
    input: "\nINSERT INTO a VALUES (4);\nSELECT nope;\n",
  });
  t.match(afterInsert.stderr, /^trivet: Near line 3: no such column/, "an INSERT that waited is not blamed");
});

t.test("trivet sql passes its input on unchanged, whatever the line endings", async (t) => {
  const api = ["--api", await startApi(t)];
  // This is longer than one read from a pipe, so characters get split between reads.
  const long = "€".repeat(100_000);
  const input = `CREATE TABLE a (x);\r\nINSERT INTO a VALUES ('a\r\nb\rc\u2028d\n'),\r\n('${long}');\r\n`;
  t.match(await runTrivet(["sql", ...api], { input }), { code: 0, stdout: "ok\n2 rows affected\n" });
  const query = "SELECT hex(replace(x, '€', '')) AS x FROM a";
  const kept = await runTrivet(["sql", "--mode", "csv", ...api, query]);
  t.equal(kept.stdout, 'x\n610D0A620D63E280A8640A\n""\n');
  const wrong = "SELECT '\r\n\r';\r\nSELECT\r\n nope;\r\nSELECT 2;";
  t.match(await runTrivet(["sql", ...api], { input: wrong }), {
    code: 1,
    stderr: "trivet: Near line 3: no such column: nope\n",
  });
});

t.test(
  "trivet sql reads a long string with many semicolons quickly",
  { timeout: DEADLINE_MS / 2 },
  async (t) => {
    const api = ["--api", await startApi(t)];
    const text = "a line; and it''s not the last;\n".repeat(30_000);
    const input = `SELECT length('${text}') AS n;`;
    const { stdout } = await runTrivet(["sql", "--mode", "csv", ...api], { input });
    t.equal(stdout, `n\n${30_000 * 31}\n`);
  },
);

t.test("trivet sql fails over to the next agent, and reports an unknown outcome", async (t) => {
  const refuse = (): Promise<never> => Promise.reject(new TrivetError("no-leader", "There is no leader."));
  const leaderless = await startApi(t, {
    execute: refuse,
    query: refuse,
    transact: refuse,
    openSession: refuse,
  });
  const reset = await startSilent(t, "reset");
  const url = await startApi(t);
  const apis = (...urls: string[]): string[] => urls.flatMap((api) => ["--api", api]);

  const fallback = await runTrivet(["sql", ...apis(await deadUrl(t), leaderless, url), "CREATE TABLE a (x)"]);
  t.match(fallback, { code: 0, stdout: "ok\n" });
  t.match(await runTrivet(["sql", ...apis(leaderless), "CREATE TABLE b (x)"]), {
    code: 1,
    stderr: /no leader/,
  });

  const read = await runTrivet(["sql", ...apis(reset.url, url), "SELECT 1 AS n"]);
  t.match(read, { code: 0, stdout: /1 row/ }, "a read can be retried");
  const write = await runTrivet(["sql", ...apis(reset.url, url), "INSERT INTO a VALUES (1)"]);
  t.match(
    write,
    { code: 0, stdout: /1 row affected/ },
    "so can a write, because its session applies it once",
  );
  t.match(await runTrivet(["sql", ...apis(url), "SELECT count(*) AS n FROM a"]), { stdout: /\n1\n/ });
  const lost = (): Promise<never> =>
    Promise.reject(new TrivetError("outcome-unknown", "The answer got lost."));
  const silent = await startApi(t, {
    execute: lost,
    query: lost,
    transact: lost,
    openSession: async () => 1,
  });
  t.match(
    await runTrivet(["sql", ...apis(silent, leaderless), "INSERT INTO a VALUES (2)"]),
    { code: 1, stdout: "", stderr: /may or may not have been applied/ },
    "a refusal by the last agent says nothing about the others",
  );
});

t.test("trivet prints no error when its output is closed", async (t) => {
  const api = await startApi(t);
  const sql =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50000) SELECT i FROM n";
  t.same(await runTrivet(["sql", "--api", api, sql], { readsOutput: false }), {
    code: 0,
    stdout: "",
    stderr: "",
  });
});

t.test("trivet writes all of its output, even if the reader is slow", async (t) => {
  const sql =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) SELECT printf('%900d', i) FROM n";
  const { stdout } = startTrivet(["sql", "--api", await startApi(t), sql]);
  await once(stdout, "readable");
  await delay(500);
  t.equal((await text(stdout)).split("\n").at(-2), "1000 rows");
});

t.test("no library runs a program while trivet loads", async (t) => {
  const guard = `import childProcess from "node:child_process";
    for (const name of ["execSync", "execFileSync", "spawnSync"]) childProcess[name] = () => process.exit(9);`;
  const env = { NODE_OPTIONS: `--import=data:text/javascript,${encodeURIComponent(guard)}` };
  t.match(await runTrivet(["version"], { env }), { code: 0, stderr: "" });
});

t.test("trivet dev refuses data that it cannot resume", async (t) => {
  const directory = t.testdir();
  const nodes = [{ name: "node-1", http: 1, mqtt: 2, etcd: 3, devices: 4 }];
  await writeFile(join(directory, "dev.json"), JSON.stringify({ nodes }));
  t.match(await runTrivet(["dev", "--data", directory]), { code: 1, stderr: /cluster of 1 node, not 3/ });
  await writeFile(join(directory, "dev.json"), "{}");
  t.match(await runTrivet(["dev", "--data", directory]), { code: 1, stderr: /dev\.json is corrupt/ });
});
