import { mkdtemp, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { type Test, t } from "tap";
import { sendRequest } from "../../../agent/cli/api-client.ts";
import type { ApiAddress } from "../../../agent/cli/api-flags.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { newKeyFile, operate } from "../../harness/key-cluster.ts";
import { newCertificate } from "../../harness/new-certificate.ts";
import { plugIn } from "../../harness/plug-in.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const INSERT = '["INSERT INTO t VALUES (1)"]';

interface Answer {
  readonly status: number;
  readonly text: string;
  readonly headers: Readonly<Record<string, unknown>>;
}

function networkUrlOf(agent: AgentProcess): Promise<string> {
  return until(`${agent.name} serves the network`, DEADLINE_MS, async () => {
    const [, found = null] = /https=(https:\S+)/.exec(agent.lines.join("\n")) ?? [];
    return found;
  });
}

/** The URL of the agent's network API, and what a client needs to verify it. */
async function networkOf(agent: AgentProcess): Promise<ApiAddress> {
  const url = await networkUrlOf(agent);
  const { stdout } = await runTrivet(["key", "show", "--ca", "--data", agent.directory]);
  return { url, token: null, authorities: stdout };
}

/** Sends a GET, or a POST if there is a body. `proof` is an access token or a complete Authorization header. */
async function ask(api: ApiAddress, path: string, proof: string | null, body?: string): Promise<Answer> {
  const authorization = proof?.includes(" ") ? proof : `Bearer ${proof}`;
  const incoming = await sendRequest(api, {
    method: body === undefined ? "GET" : "POST",
    path,
    headers: proof === null ? {} : { authorization },
    body: body ?? "",
    signal: AbortSignal.timeout(DEADLINE_MS),
  });
  return { status: incoming.statusCode ?? 0, text: await text(incoming), headers: incoming.headers };
}

async function filesBelow(directory: string): Promise<readonly string[]> {
  const entries = await readdir(directory, { recursive: true, withFileTypes: true });
  return entries.filter((entry) => entry.isFile()).map(({ parentPath, name }) => join(parentPath, name));
}

async function clusterOfTwo(t: Test, directory: string): Promise<readonly [AgentProcess, AgentProcess]> {
  const args = ["--key", await newKeyFile(directory), "--https", "127.0.0.1:0", "--log-level", "debug"];
  const [first, second] = await plugIn(t, 2, { args });
  if (first === undefined || second === undefined) throw new Error("there are no agents");
  first.start();
  await first.untilStatus("it leads", ({ raft }) => raft.role === "leader");
  second.start();
  await second.untilStatus(
    "it has a replica",
    ({ raft }) => raft.role === "follower" || raft.role === "learner",
  );
  await first.execute(["CREATE TABLE t (x)"]);
  return [first, second];
}

t.test("the network API requires TLS and access tokens", async (t) => {
  const directory = t.testdir();
  const [first, second] = await clusterOfTwo(t, directory);
  const here = await networkOf(first);
  const there = await networkOf(second);
  const create = (...args: readonly string[]): Promise<string> => operate(first, "token", "create", ...args);
  const reader = await create("wall");
  const writer = await create("till-3", "--role", "writer");
  const admin = await create("boss", "--role", "admin");
  const answers: Answer[] = [];
  const asks = async (...args: Parameters<typeof ask>): Promise<Answer> => {
    const answer = await ask(...args);
    answers.push(answer);
    return answer;
  };
  await until("the other node knows them", DEADLINE_MS, async () =>
    (await asks(there, "/status", admin)).status === 200 ? true : null,
  );

  await t.test("a token grants what its role allows, on every node", async (t) => {
    for (const api of [here, there]) {
      t.match(await asks(api, "/status", null), { status: 401, text: /"no-token".*trivet token/ });
      t.match((await asks(api, "/status", null)).headers, { "www-authenticate": /^Basic / });
      t.match(await asks(api, "/livez", null), { status: 200 });
      t.match(await asks(api, "/db/query?q=SELECT+1", reader), { status: 200 });
      t.match(await asks(api, "/db/execute", reader, INSERT), {
        status: 403,
        text: /"role-too-low".*writer/,
      });
      t.match(await asks(api, "/db/execute", writer, INSERT), { status: 200 });
      t.match(await asks(api, "/cluster/remove?node=n9", writer, ""), { status: 403, text: /admin role/ });
      t.match(await asks(api, "/cluster/tokens", writer), { status: 403 });
      t.match(await asks(api, "/cluster/tokens", admin), { status: 200 });
    }
    const login = (password: string): string => `Basic ${Buffer.from(`any:${password}`).toString("base64")}`;
    t.match(await asks(here, "/db/execute", login(writer), INSERT), { status: 200 });
    t.match(await asks(here, "/db/execute", login(`${writer}x`), INSERT), {
      status: 401,
      text: /wrong-token/,
    });
  });

  await t.test("rqlite clients get the network addresses of the other nodes", async (t) => {
    const { text } = await asks(here, "/nodes?ver=2&nonvoters", reader);
    const listed = (JSON.parse(text) as { nodes: { api_addr: string }[] }).nodes;
    t.strictSame(new Set(listed.map(({ api_addr }) => api_addr)), new Set([here.url, there.url]));
    t.match(await asks(there, "/leader", reader), { text: `"api_addr":"${here.url}"` });
    const redirected = await asks(there, "/db/query?q=SELECT+1&redirect", reader);
    t.match(redirected, { status: 301, headers: { location: `${here.url}/db/query?q=SELECT+1&redirect` } });
  });

  await t.test("a token can be used to back up and restore all data", async (t) => {
    const backup = await asks(there, "/db/backup?fmt=sql", reader);
    t.match(backup, { status: 200, text: /CREATE TABLE t / });
    const script = "CREATE TABLE loaded (x);";
    t.match(await asks(there, "/db/load", writer, script), { status: 403, text: /admin role/ });
    t.match(await asks(there, "/db/load", admin, script), { status: 200 });
  });

  await t.test("the CLI sends the token", async (t) => {
    const tokenFile = join(directory, "token");
    const caFile = join(directory, "ca.pem");
    await writeFile(tokenFile, `${writer}\n`);
    await writeFile(caFile, here.authorities ?? "");
    const sql = ["sql", "SELECT 7 AS n", "--api", there.url];
    const files = ["--api-token-file", tokenFile, "--api-ca", caFile];
    t.match(await runTrivet([...sql, ...files]), { code: 0, stdout: /7/ });
    t.match(await runTrivet([...sql, ...files.slice(0, 2)]), { code: 1, stderr: /--api-ca/ });
    t.match(await runTrivet([...sql, ...files.slice(2)]), { code: 1, stderr: /Access token required/ });
    const plain = ["sql", "SELECT 7 AS n", "--api", "http://192.0.2.1:4001", ...files];
    t.match(await runTrivet(plain), { code: 2, stderr: /use https/ });
    t.match(await operate(first, "token", "list"), /till-3 +writer +never +operator\n.*wall +reader/);
  });

  await t.test("repeated bad tokens are rate-limited, but a valid token is not", async (t) => {
    const wrong = `access.wall.${"x".repeat(43)}`;
    const tried = await Promise.all(Array.from({ length: 60 }, () => asks(here, "/status", wrong)));
    t.ok(tried.some(({ status, text }) => status === 429 && text.includes("too-many-failures")));
    t.match(await asks(here, "/status", reader), { status: 200 });
  });

  await t.test("a revoked token stops working, even in the middle of a watch", async (t) => {
    const watch = await sendRequest(there, {
      method: "GET",
      path: "/objects?watch",
      headers: { authorization: `Bearer ${reader}` },
      body: "",
      signal: AbortSignal.timeout(DEADLINE_MS),
    });
    t.equal(watch.statusCode, 200);
    await Promise.all([
      t.rejects(text(watch), { code: "ECONNRESET" }),
      operate(first, "token", "revoke", "wall"),
    ]);
    t.match(await asks(there, "/status", reader), { status: /401|429/ });
    t.match(await asks(there, "/status", writer), { status: 200 });
    await t.rejects(operate(first, "token", "revoke", "wall"), { message: /no access token named "wall"/ });
  });

  await t.test("tokens are never shown or stored", async (t) => {
    const secrets = [reader, writer, admin].map((token) => token.split(".").at(-1) ?? "");
    const files = [first, second].map(({ directory: data }) => filesBelow(data));
    const texts = [
      ...[first, second].map(({ name, lines }) => [`log of ${name}`, lines.join("\n")] as const),
      ...answers.map((answer) => ["an answer", answer.text] as const),
      ["status", JSON.stringify([await first.status(), await second.status()])] as const,
    ];
    for (const path of (await Promise.all(files)).flat()) {
      const found = (await readFile(path).catch(() => Buffer.alloc(0))).toString("latin1");
      t.notOk(
        secrets.some((secret) => found.includes(secret)),
        path,
      );
    }
    for (const [what, said] of texts)
      t.notOk(
        secrets.some((secret) => said.includes(secret)),
        what,
      );
  });

  await t.test("an agent does not reveal the cluster key or a join token either", async (t) => {
    const key = Buffer.from((await readFile(join(directory, "cluster.key"), "utf8")).trim(), "hex");
    const token = await operate(first, "token", "create", "--join");
    const secrets = [key.toString("hex"), key.toString("base64"), token, token.slice("trivet-".length)];
    const paths = [
      "/",
      "/overview",
      "/score",
      "/metrics",
      "/status",
      "/nodes?ver=2",
      "/leader",
      "/objects/token",
      "/objects/cluster",
    ];
    for (const path of paths) {
      const { status, text } = await ask(here, path, admin);
      t.equal(status, 200, path);
      t.notOk(
        secrets.some((secret) => text.includes(secret)),
        `${path} reveals no secret`,
      );
    }
    const logs = [first, second].flatMap(({ lines }) => lines).join("\n");
    t.notOk(
      secrets.some((secret) => logs.includes(secret)),
      "the logs contain no secret",
    );
  });
});

t.test("an agent can require tokens on loopback and serve a custom certificate", async (t) => {
  // Socket paths must be short.
  const directory = await mkdtemp(join(tmpdir(), "trivet-access-"));
  t.teardown(() => rm(directory, { recursive: true }));
  const certFile = join(directory, "c");
  const keyFile = join(directory, "k");
  const socket = join(directory, "s");
  const { cert, key, authority } = newCertificate();
  await writeFile(certFile, cert);
  await writeFile(keyFile, key);
  const pair = ["--https", "127.0.0.1:0", "--https-cert", certFile, "--https-key", keyFile];
  const [agent] = await plugIn(t, 1, { args: [...pair, "--http-tokens", "on", "--socket", socket] });
  if (agent === undefined) throw new Error("there is no agent");
  agent.start();
  const unix = { url: `unix:${socket}`, token: null, authorities: null };
  await until("it leads", DEADLINE_MS, async () => {
    const status = await ask(unix, "/status", null).catch(() => null);
    return status !== null && /"role":"leader"/.test(status.text) ? true : null;
  });
  const loopback = { ...unix, url: agent.url };
  t.match(await ask(loopback, "/status", null), { status: 401 });
  const { stdout } = await runTrivet(["token", "create", "me", "--api", unix.url]);
  const network = { ...unix, url: await networkUrlOf(agent), authorities: authority };
  await until("it knows the token", DEADLINE_MS, async () =>
    (await ask(loopback, "/status", stdout.trim())).status === 200 ? true : null,
  );
  t.match(await ask(network, "/status", stdout.trim()), { status: 200 });

  const other = ["--data", join(directory, "other"), "--http", "127.0.0.1:0", "--mqtt", "off"];
  const twice = await runTrivet(["agent", ...other, "--socket", socket]);
  t.match(twice, { code: 78, stderr: /in use by another program/ });
});
