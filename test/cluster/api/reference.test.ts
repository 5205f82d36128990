import { execFile } from "node:child_process";
import { createPrivateKey } from "node:crypto";
import { readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { connectAsync, type IPublishPacket } from "mqtt";
import { t } from "tap";
import type { Role } from "../../../agent/core/security/access-tokens.ts";
import { formatKeyLine } from "../../../agent/protocol/keys/signature.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { KUBERNETES_OPERATIONS } from "../../../docs/generate/api/admin-operations.ts";
import { BACKUP_OPERATIONS } from "../../../docs/generate/api/backup-operations.ts";
import { OPERATIONS } from "../../../docs/generate/api/groups.ts";
import { FLEET_TOPICS, VERIFY_PROGRAM } from "../../../docs/generate/mqtt.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { assertDescribed, assertReportDescribed } from "../../harness/openapi.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Checks docs/reference/openapi.yaml and mqtt.md against three real agents. The subtests build on each other. */

const SERVED = OPERATIONS.filter(
  (operation) => ![...KUBERNETES_OPERATIONS, ...BACKUP_OPERATIONS].includes(operation),
);
const LOWEST_FIRST: readonly Role[] = ["anyone", "monitor", "reader", "writer", "local", "admin"];
const run = promisify(execFile);

const [devicePort = 0, brokerPort = 0] = await freePorts(2);
const mosquitto = await Mosquitto.start({ port: brokerPort, users: null });
t.teardown(() => mosquitto.end());
const cluster = await TestCluster.start(3, (name) => (name === "n1" ? [] : ["--http-admin", "on"]));
t.teardown(() => cluster.end());
const [n1, n2, n3] = cluster.agents as [AgentProcess, AgentProcess, AgentProcess];

const tokens = new Map<Role, string>();
for (const role of ["monitor", "reader", "writer", "admin"] as const) {
  const answer = await n1.administer(`/cluster/access?name=${role}&role=${role}`);
  tokens.set(role, (answer as { readonly token?: string }).token ?? "");
}
// From here on, a request without a token has the role `anyone` on n1, and `local` on the others.
await n1.stop();
n1.start("--http-tokens", "on", "--device-mqtt", `127.0.0.1:${devicePort}`);
await until("n1 is ready, and knows the tokens", DEADLINE_MS, async () => {
  const response = await send("admin", "GET", "/db/query?q=SELECT+1").catch(() => null);
  return response?.ok || null;
});

interface Sending {
  /** Text is sent as JSON, and bytes as a file. */
  readonly body?: string | Buffer;
  readonly agent?: AgentProcess;
  readonly accept?: string;
}

function send(
  role: Role,
  method: string,
  path: string,
  { body, agent, accept = "*/*" }: Sending = {},
): Promise<Response> {
  const token = tokens.get(role);
  const { url } = agent ?? (role === "local" ? n2 : n1);
  const headers = { accept, ...(token && { authorization: `Bearer ${token}` }) };
  return fetch(`${url}${path}`, { method, headers, body: body ?? null, redirect: "manual" });
}

const called = new Set<string>();

/** Sends `METHOD URL` with the lowest role that the reference allows. Rejects unless it describes both the request and the response. */
async function call(request: string, options: Sending & { readonly status?: number } = {}): Promise<Buffer> {
  const [method = "", url = ""] = request.split(" ");
  const { pathname, searchParams } = new URL(url, n1.url);
  const operation = SERVED.find(({ route }) =>
    RegExp(`^${route.replace(/{\w+}/g, "[^/]+")}$`).test(`${method} ${pathname}`),
  );
  if (operation === undefined) throw new Error(`${request} is not in the reference`);
  const { route, role, parameters = {}, responseHeaders = {} } = operation;
  const { body, status = 200 } = options;
  called.add(route);
  for (const name of searchParams.keys())
    if (!(name in parameters)) throw new Error(`${route} has no parameter ${name}`);
  if (body !== undefined)
    assertDescribed(
      route,
      "request",
      typeof body === "string" ? "application/json" : "application/octet-stream",
      `${body}`,
    );

  const response = await send(role, method, url, options);
  const [mediaType = ""] = response.headers.get("content-type")?.split(";") ?? [];
  const isEndless = /ndjson|event-stream/.test(mediaType);
  const content = isEndless ? await readLines(response, 2) : Buffer.from(await response.arrayBuffer());
  if (response.status !== status) throw new Error(`${request} has the status ${response.status}: ${content}`);
  assertDescribed(route, status, mediaType, `${content}`);
  const headers = Object.keys(responseHeaders).map((name) => name.toLowerCase());
  for (const name of response.headers.keys())
    if (/^(?:etag|trivet-)/.test(name) && !headers.includes(name))
      throw new Error(`${route} has no header ${name}`);
  return content;
}

/** Reads at least `count` whole lines, and disconnects. */
async function readLines({ body }: Response, count: number): Promise<Buffer> {
  let text = "";
  for await (const piece of body ?? []) {
    text += Buffer.from(piece);
    if (text.endsWith("\n") && text.split("\n").length > count) break;
  }
  return Buffer.from(text);
}

t.test("the reference has exactly the agent's paths and methods", async (t) => {
  const paths = new Set(SERVED.map(({ route }) => route.replace(/^\w+ /, "")));
  const notFound = await (await send("monitor", "GET", "/nothing")).text();
  const listed = /Available paths: (.*)\./.exec(notFound)?.[1]?.split(", ");
  t.strictSame([...new Set([...paths].map((path) => path.replace(/\/{.*/, "")))].sort(), listed?.sort());
  // The agent lists a path only up to its first variable, so look for routes with any number of variables after that.
  const shapes =
    listed?.flatMap((path) => [0, 1, 2, 3, 4].map((count) => `${path}${"/x".repeat(count)}`)) ?? [];
  const routes: string[] = [];
  for (const path of shapes) {
    const allowed = (await send("monitor", "PATCH", path)).headers.get("allow")?.split(", ") ?? [];
    routes.push(...allowed.filter((method) => method !== "HEAD").map((method) => `${method} ${path}`));
  }
  t.strictSame(SERVED.map(({ route }) => route.replace(/{\w+}/g, "x")).sort(), routes.sort());
});

// `call` shows that the role in the reference is enough.
t.test("each route refuses the role below the one in the reference", async (t) => {
  for (const { route, role } of SERVED) {
    const lower = LOWEST_FIRST[LOWEST_FIRST.indexOf(role) - 1];
    if (lower === undefined) continue;
    const [method = "", path = ""] = route.replace(/{\w+}/g, "x").split(" ");
    const response = await send(lower, method, path);
    t.equal(response.status, lower === "anyone" ? 401 : 403, `${route} is not for ${lower}`);
    assertDescribed(route, response.status, "application/json", await response.text());
  }
});

t.test("the examples in http.md print what it says", async (t) => {
  const withoutIds = (text: string): string =>
    text.trim().replace(/(?<="(?:uid|revision|createdRevision)":)[^,}]+/g, "");
  for (const { route, example: [command, output] = [] } of SERVED) {
    if (command === undefined || output === undefined) continue;
    const { stdout } = await run("bash", ["-c", command.replace("127.0.0.1:4001", new URL(n2.url).host)]);
    t.equal(withoutIds(stdout), withoutIds(output), route);
  }
});

t.test("SQL, objects and the stream", async () => {
  const insert = { sql: "INSERT INTO sale (what) VALUES (?)", parameters: [[1, 2]], expect: 1 };
  const read = '["SELECT *, NULL, 0.5 FROM sale", "SELECT nothing"]';
  const { session } = JSON.parse(`${await call("POST /db/session")}`);
  await call(`POST /db/execute?session=${session}&sequence=1&timings`, { body: JSON.stringify([insert]) });
  await call("POST /db/request?associative", { body: JSON.stringify([insert, ["SELECT :a", { a: true }]]) });
  await call("POST /db/query", { body: read });
  await call("POST /db/query?associative&blob_array&level=weak", { body: read });
  await call("GET /db/query?q=SELECT+1");
  for (const version of ["v2", "v3"]) {
    await call(`GET /${version}`);
    await call(`POST /${version}/pipeline`, {
      body: '{"requests": [{"type": "sequence", "sql": "SELECT 1"}]}',
    });
  }
  await call("POST /v3/cursor", { body: '{"batch": {"steps": [{"stmt": {"sql": "SELECT 1"}}]}}' });

  await call("PUT /objects/till/-/till-4?revision=0", { body: Buffer.from("new") });
  await call("PUT /objects/till/-/till-4?revision=0", { body: Buffer.from("new"), status: 412 });
  await call("GET /objects/till/-/till-4");
  await call("GET /objects/till?limit=1");
  await call("GET /objects/till/-");
  await call("DELETE /objects/till/-/till-4");
  await call("DELETE /objects/till/-/missing");
  for (const path of ["", "/till", "/till/-", "/till/-/till-4"])
    await call(`GET /objects${path}?watch&from=1`);

  await call("POST /stream/capture", { body: '{"table": "sale", "off": false}' });
  await call("POST /stream/snapshot", { body: '{"table": "sale", "begin": true}' });
  await call("POST /stream/snapshot", { body: '{"table": "sale"}' });
  await call("GET /stream?from=0");
  await call("GET /stream?from=1000000");
  await call("GET /stream?from=0", { accept: "text/event-stream" });

  await call("GET /db/backup?fmt=sql");
  await call("GET /db/backup?compress");
  const body = await call("GET /db/backup");
  await call("POST /db/execute", { body: '["DROP TABLE sale"]' });
  for (const path of ["/db/add", "/db/load", "/boot"]) await call(`POST ${path}`, { body });
  await call("POST /boot?keep", { body });
  await call("GET /db/replaced");
  await call("DELETE /db/replaced?revision=1");
});

t.test("a site uses the fleet's topics as mqtt.md says, and its report has the fields there", async (t) => {
  const cwd = t.testdir({});
  const trivet = async (...args: readonly string[]): Promise<void> => {
    const { code, stdout, stderr } = await runTrivet(args, { cwd });
    // `fleet status` exits with 3 if this machine gives the site a problem, such as a nearly full disk.
    t.ok(code === 0 || code === 3, `trivet ${args.join(" ")}`, { stdout, stderr });
  };
  const topics = fleetTopics({ fleet: "shop", site: "0421" });
  const latest = new Map<string, IPublishPacket>();
  const listener = await connectAsync(mosquitto.url, { protocolVersion: 5 });
  t.teardown(() => listener.endAsync());
  listener.on("message", (topic, _payload, packet) => latest.set(topic, packet));
  await listener.subscribeAsync("#", { qos: 1, rap: true });

  await call("GET /fleet");
  await trivet("fleet", "init", "shop", "--broker", mosquitto.url);
  await trivet("site", "create", "0421");
  const to = formatKeyLine(createPrivateKey(await readFile(join(cwd, "secrets/collector.key"))));
  // JSON is valid YAML.
  await writeFile(
    join(cwd, "fleet.yaml"),
    JSON.stringify({ fleet: "shop", send: { to, topics: ["$rows/#"] } }),
  );
  await trivet("fleet", "publish");
  await call("POST /fleet/join", { body: await readFile(join(cwd, "secrets/0421.site"), "utf8") });
  await trivet("--site", "0421", "status");
  await until("the site has sent data", DEADLINE_MS, async () => latest.get(topics.data) ?? null);
  await trivet("fleet", "status");
  await call("GET /fleet");

  for (const name of ["fleet", "poll", "online", "status", "tunnelIn", "tunnelOut", "echo"] as const)
    t.ok(latest.has(topics[name]), `${topics[name]} was used`);
  for (const [topic, { retain, qos }] of latest) {
    const name = (Object.keys(topics) as (keyof typeof topics)[]).find((each) => topics[each] === topic);
    t.match(name && FLEET_TOPICS[name], { isRetained: retain, qos }, topic);
  }

  const real = `${latest.get(topics.status)?.payload}`;
  t.comment(real);
  assertReportDescribed(real);
  const verify = async (report: string): Promise<string> => {
    await writeFile(join(cwd, "report.json"), report);
    return (await run(process.execPath, ["--input-type=module", "--eval", VERIFY_PROGRAM], { cwd })).stdout;
  };
  t.equal(await verify(real), "true\n");
  t.equal(await verify(real.replace('"nodes":', '"nodes":1')), "false\n");
});

t.test("monitoring and maintenance", async () => {
  // Only the leader reports on replication.
  await call("POST /cluster/lead");
  for (const agent of [n1, n2])
    for (const path of ["/status", "/overview"]) await call(`GET ${path}`, { agent });
  for (const path of [
    "/",
    "/readyz?sync",
    "/livez",
    "/metrics",
    "/nodes",
    "/nodes?ver=2",
    "/leader",
    "/score",
  ])
    await call(`GET ${path}`);
  for (const path of ["/logs", "/apps", "/apps/evidence", "/doctor", "/hardware", "/settings", "/agents"])
    await call(`GET ${path}`);
  // A restart needs systemd. The compiler checks the schema of its response, as it does for `/agents`.
  await call("POST /agents/restart", { body: '{"node": "n2"}', status: 400 });
});

t.test("keys and tokens", async () => {
  await call("POST /cluster/access?name=fridges&role=writer&topics=fridge/%23&ttl=1h&share=10");
  await call("GET /cluster/access");
  await call("POST /cluster/certificates?name=ana&role=view");
  await call("POST /cluster/adopt?name=fridges");
  await call("DELETE /cluster/access/fridges?cascade");
  const { id } = JSON.parse(`${await call("POST /cluster/tokens?uses=2&ttl=1h")}`);
  await call("GET /cluster/tokens");
  await call(`DELETE /cluster/tokens/${id}`);
  await call("GET /cluster/key");
});

t.test("membership, and a key rotation", async (t) => {
  // A recovery is refused for 30 seconds after the start, so recover.test.ts checks the responses of a real one.
  await call("GET /cluster/recover", { status: 409 });
  await call("POST /cluster/recover", { status: 409 });
  // damage.test.ts checks the responses after a real loss.
  await call("GET /cluster/salvage", { status: 404 });
  await call("POST /cluster/dismiss?node=n1", { status: 404 });
  await n1.kill();
  await n2.untilStatus(
    "n1 is down, and n2 has run long enough to remove it",
    ({ node, members }) => node.uptimeMs > 12_000 && members.some(({ reachable }) => !reachable),
  );
  await cluster.untilLed();
  await call("GET /nodes", { agent: n2 });
  await call("POST /cluster/remove?node=n1");
  await call("POST /cluster/leave", { agent: n3 });
  await n3.exited();
  await cluster.untilLed();
  await call("POST /cluster/key/rotate", { agent: n2 });
  t.strictSame([...called].sort(), SERVED.map(({ route }) => route).sort(), "every route was called");
});
