import { request } from "node:http";
import { text } from "node:stream/consumers";
import { t } from "tap";
import { fc } from "../../harness/fast-check.ts";
import { parameter } from "../../harness/parameter.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

/** Whatever a client sends, a real agent responds without an internal error. */

const RUNS = parameter("RUNS", 1_500);

const routes = [
  "POST db/execute",
  "POST db/execute",
  "POST db/query",
  "POST db/query",
  "GET db/query",
  "POST db/request",
  "POST db/session",
  "GET db/backup",
  "POST db/load",
  "POST boot",
  "GET status",
  "GET nodes",
  "GET leader",
  "GET score",
  "GET readyz",
  "GET livez",
  "GET metrics",
  "GET overview",
  "GET ",
  "GET objects",
  "GET objects/a",
  "GET objects/a/b",
  "GET objects/a/b/c",
  "PUT objects/a/b/c",
  "DELETE objects/a/b/c",
  "POST cluster/lead",
  "POST cluster/remove",
  "POST cluster/tokens",
  "GET cluster/access",
  "POST cluster/access",
  "HEAD status",
];
const words = ["db", "query", "objects", "node", "a", "..", "%2e%2e", "%00", "%", "é", "cluster", "tokens"];
const names = [
  "q",
  "level",
  "timeout",
  "transaction",
  "associative",
  "blob_array",
  "timings",
  "pretty",
  "queue",
  "wait",
  "session",
  "sequence",
  "redirect",
  "freshness",
  "ver",
  "nonvoters",
  "limit",
  "after",
  "watch",
  "from",
  "revision",
  "fmt",
  "vacuum",
  "compress",
  "noleader",
  "sync",
  "node",
  "name",
  "role",
  "uses",
  "ttl",
];
const statements = [
  "SELECT 1",
  "SELECT ?",
  "SELECT :a, @b",
  "CREATE TABLE IF NOT EXISTS f (x)",
  "INSERT INTO f VALUES (?)",
  "DELETE FROM f",
  "BEGIN",
  "",
  ";",
  "SELECT * FROM _trivet_sessions",
  "PRAGMA user_version",
  "SELECT 'é",
  "\0",
  "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 100) SELECT i FROM n",
];

const value = fc.oneof(fc.constantFrom("", "1", "-1", "5s", "0", "none", "strong", "sql", "on"), fc.string());
const queryParameter = fc.tuple(
  fc.oneof({ weight: 9, arbitrary: fc.constantFrom(...names) }, fc.string()),
  value,
);
const sql = fc.oneof({ weight: 4, arbitrary: fc.constantFrom(...statements) }, fc.string());
const parameters = fc.oneof(fc.array(fc.jsonValue()), fc.dictionary(fc.string(), fc.jsonValue()));
const body = fc.oneof(
  fc
    .array(fc.oneof(sql, fc.tuple(sql, parameters), fc.tuple(sql, fc.jsonValue(), fc.jsonValue())))
    .map(toJson),
  fc.json(),
  fc.string(),
  fc.uint8Array({ maxLength: 2_000 }).map((bytes) => Buffer.from(bytes)),
  fc.constantFrom(
    "",
    "SQLite format 3\0",
    "[".repeat(5_000),
    '{"a":'.repeat(500),
    "\u001f\u008b\b",
    "\ufeff[]",
  ),
);
const header = fc.tuple(
  fc.constantFrom(
    "content-type",
    "if-match",
    "if-none-match",
    "authorization",
    "accept-encoding",
    "expect",
    "origin",
  ),
  fc.constantFrom(
    "*",
    '"7"',
    "W/",
    "Basic Og==",
    "Bearer x",
    "gzip",
    "text/plain",
    "application/json",
    "null",
  ),
);
const odd = fc.record({
  method: fc.constantFrom("GET", "POST", "POST", "POST", "PUT", "DELETE", "HEAD", "OPTIONS", "PATCH"),
  path: fc.array(fc.oneof({ weight: 9, arbitrary: fc.constantFrom(...words) }, fc.string()), {
    maxLength: 5,
  }),
  query: fc.array(queryParameter, { maxLength: 4 }),
  headers: fc.array(header, { maxLength: 2 }),
  body,
});
const usual = fc.record({
  route: fc.constantFrom(...routes),
  query: fc.array(queryParameter, { maxLength: 2 }),
  body,
});
const sent = fc.oneof(odd, {
  weight: 4,
  arbitrary: usual.map(({ route, ...rest }) => ({ ...rest, ...partsOf(route), headers: [] })),
});

function partsOf(route: string): { readonly method: string; readonly path: readonly string[] } {
  const [method = "", path = ""] = route.split(" ");
  return { method, path: path.split("/") };
}

function toJson(found: unknown): string {
  return JSON.stringify(found);
}

t.test("an agent answers whatever it is sent", async (t) => {
  const cluster = await TestCluster.start(1);
  t.teardown(() => cluster.end());
  const [agent] = cluster.agents;
  if (agent === undefined) throw new Error("one agent");
  const { pid } = agent;
  const statuses = new Map<number, number>();

  await fc.assert(
    fc.property(sent, async ({ method, path, query, headers, body }) => {
      // Encode characters that are illegal in a URL, but keep the unusual ones that are legal.
      const target = encodeURI(`/${path.join("/")}`)
        .replace(/%25/g, "%")
        .replaceAll("#", "%23");
      const parameters = query.map((pair) => pair.map(encodeURIComponent).join("=")).join("&");
      const options = {
        method,
        path: `${target.replaceAll("?", "%3f")}?${parameters}`,
        headers: { ...Object.fromEntries(headers), "content-length": Buffer.byteLength(body) },
      };
      const { status, answer } = await new Promise<{ status: number; answer: string }>((resolve, reject) => {
        const signal = AbortSignal.timeout(DEADLINE_MS);
        const outgoing = request(agent.url, { ...options, signal }, (incoming) => {
          // A watch never ends by itself.
          if (query.some(([name]) => name === "watch")) incoming.once("data", () => outgoing.destroy());
          const end = (answer: string): void => resolve({ status: incoming.statusCode ?? 0, answer });
          text(incoming).then(end, () => end(""));
        });
        outgoing.on("error", reject);
        outgoing.end(body);
      });
      statuses.set(status, (statuses.get(status) ?? 0) + 1);
      if (status === 500 || status < 200) throw new Error(`${status}: ${answer}`);
      if (status >= 400 && method !== "HEAD" && !/"code":|\[/.test(answer))
        throw new Error(`no reason: ${answer}`);
    }),
    { numRuns: RUNS },
  );
  t.comment([...statuses].map(([status, count]) => `${status}: ${count}`).join(", "));
  t.equal(agent.pid, pid);
  t.match(await agent.execute(["CREATE TABLE done (x)"]), { status: 200 });
});

// This needs the bundle, because build.mjs patches `lossless-json`.
t.test("a large string beside a 64-bit integer does not exhaust the store's heap", async (t) => {
  const cluster = await TestCluster.start(1, ["--body-limit", String(8 * 1024 * 1024)]);
  t.teardown(() => cluster.end());
  const agent = await cluster.untilLed();
  const query = (length: number) =>
    agent.post(
      "/db/query",
      `[["SELECT length(?), CAST(? AS TEXT)", "${"x".repeat(length)}", 9007199254740993]]`,
    );
  t.match(await query(2_000_000), { results: [{ values: [[2_000_000, "9007199254740993"]] }] });
  t.match(await query(8_000_000), { code: "too-large" });
});
