import { once } from "node:events";
import { connect, type Socket } from "node:net";
import t from "tap";
import type { SqlService } from "../../../agent/core/datastore/sql-service.ts";
import type { CommandResult } from "../../../agent/core/store/data/types.ts";
import { readUntil, start, statusOf } from "../../harness/api/api-fixture.ts";
import { noObjects } from "../../harness/api/no-objects.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { SimRandom } from "../../sim/model/sim-random.ts";

const BODY = '["SELECT 1"]';
const HEAD = `POST /db/execute HTTP/1.1\r\nHost: localhost\r\nContent-Length: ${BODY.length}\r\n\r\n`;
const LIVE = "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n";

/** Responds immediately with the statements that it was given. */
const echo = (asked: unknown): CommandResult => [
  { kind: "rows", columns: ["asked"], types: ["text"], values: [[JSON.stringify(asked)]] },
];
const sql: SqlService = {
  execute: async (statements) => echo(statements),
  query: async ({ json }) => echo(json),
  openSession: async () => 1,
  transact: () => Promise.reject(new Error("not used")),
};

async function open(port: number): Promise<Socket> {
  const socket = connect({ port, host: "127.0.0.1", noDelay: true }).setEncoding("latin1");
  await once(socket, "connect");
  return socket;
}

async function ask(socket: Socket, text: string): Promise<string> {
  socket.write(text, "latin1");
  return (await once(socket, "data"))[0];
}

t.test("a body may arrive after its headers", async (t) => {
  const { port } = await start(t, { sql, clock: new ManualClock() });
  const socket = await open(port);
  const other = await open(port);
  t.teardown(() => [socket, other].map((each) => each.destroy()));
  socket.write(HEAD + BODY.slice(0, 3));
  // Once this response arrives, the server has read the earlier bytes.
  await ask(other, LIVE);
  t.match(await ask(socket, BODY.slice(3)), /^HTTP\/1.1 200 .*SELECT 1/s);
  t.equal(statusOf(await ask(socket, HEAD + BODY)), 200, "the connection can be used again");
});

t.test("a pipelined request waits for the response to the previous one", async (t) => {
  const begun: (() => void)[] = [];
  const execute: SqlService["execute"] = (...request) =>
    new Promise((resolve) => begun.push(() => resolve(sql.execute(...request))));
  const { port } = await start(t, { sql: { ...sql, execute }, clock: new ManualClock() });
  const socket = await open(port);
  const other = await open(port);
  t.teardown(() => other.destroy());
  for (const request of [HEAD + BODY, HEAD.replace("execute", "query") + BODY.replace("1", "2"), LIVE]) {
    socket.write(request);
    await ask(other, LIVE);
    await ask(other, LIVE);
  }
  t.equal(socket.readableLength, 0);
  begun[0]?.();
  t.match(await readUntil(socket, (text) => text.includes("node ok")), /SELECT 1.*SELECT 2.*node ok/s);
});

t.test("a pipelined request is not run once its connection is closed", async (t) => {
  let writes = 0;
  const execute: SqlService["execute"] = async () => [
    { kind: "changed", lastInsertId: ++writes, rowsAffected: 1 },
  ];
  const object = {
    kind: "a",
    namespace: "b",
    name: "c",
    uid: "u",
    revision: 1,
    createdRevision: 1,
    body: Buffer.alloc(20_000_000),
  };
  const objects = { ...noObjects, get: async () => ({ revision: 1, object }) };
  const clock = new ManualClock();
  const { port } = await start(t, { sql: { ...sql, execute }, objects, clock });
  const socket = await open(port);
  const other = await open(port);
  t.teardown(() => [socket, other].map((each) => each.destroy()));
  socket.on("error", () => undefined).write(LIVE.replace("/livez", "/objects/a/b/c"));
  await once(socket, "readable");
  socket.write(HEAD + BODY);
  for (let round = 0; round < 2; round++) await ask(other, LIVE);
  // Let the client miss the deadline for reading its response.
  clock.advance(3_600_000);
  for (let round = 0; round < 2; round++) await ask(other, LIVE);
  t.equal(writes, 0);
});

const FIELDS = [
  "Host: localhost",
  "Host: evil.example",
  "Content-Length: 0",
  "Content-Length: 012",
  "Content-Length: +12",
  "Transfer-Encoding: chunked",
  "Transfer-Encoding : chunked",
  "Expect: 100-continue",
  "Expect: more",
  "Connection: close",
  "Connection: Keep-Alive",
  "Connection: upgrade",
  "Upgrade: h2c",
  "Proxy-Connection: close",
  "Origin: http://evil.example",
  "Sec-Fetch-Site: cross-site",
  "Content-Encoding: gzip",
  "Authorization: Bearer x",
  "Constructor: 1",
  "__proto__: 1",
  "Empty:",
  "Folded: a\r\n b",
  `Long: ${"x".repeat(17_000)}`,
];
const TARGETS = [
  "/db/query",
  "/db/query?q=SELECT+2",
  "/db/request?pretty",
  "/db/execute?timeout=0",
  "/db/execute#",
  "/db/execute/",
  "/objects/a/b/..",
  "/objects/a/b/%ff",
  "/objects/node/b/c",
  "http://localhost/db/execute",
];
const BYTES = ["", " ", "\t", "\r", "\n", "\r\n", "\0", ":", ",", "0", "9", "%", "\x7f", "\xff"];

function mutate(text: string, random: SimRandom): string {
  const at = Math.floor(random.float() * text.length);
  return random.pick([
    () => text.replace("\r\n", `\r\n${random.pick(FIELDS)}\r\n`),
    () => text.replace("\r\n\r\n", `\r\n${random.pick(FIELDS)}\r\n\r\n`),
    () => text.replace("/db/execute", random.pick(TARGETS)),
    () => text.replace("POST", random.pick(["GET", "PUT", "DELETE", "HEAD", "post"])),
    () => text.slice(0, at) + random.pick(BYTES) + text.slice(at + random.pick([0, 1])),
    () => text + random.pick([HEAD + BODY, "\r\n"]),
  ])();
}

t.test("1,500 mutated requests cause no internal error", async (t) => {
  const objects = { ...noObjects, get: async () => ({ object: null, revision: 0 }) };
  const { port, log } = await start(t, { sql, objects, clock: new ManualClock() });
  const random = new SimRandom(22);
  const statuses = new Set<number>();
  for (let nth = 0; nth < 1_500; nth++) {
    let request = HEAD + BODY;
    for (let changes = 0; changes <= nth % 3; changes++) request = mutate(request, random);
    const socket = await open(port);
    socket.end(request, "latin1");
    statuses.add(statusOf(await readUntil(socket, () => false)));
  }
  t.notOk(statuses.has(500));
  t.notMatch(log.join(""), /Internal error/);
  for (const status of [200, 400, 403, 405, 415]) t.ok(statuses.has(status), `a request got ${status}`);
});
