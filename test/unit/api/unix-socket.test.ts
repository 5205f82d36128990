import { spawn } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { mkdir, mkdtemp, rm, stat, writeFile } from "node:fs/promises";
import { globalAgent } from "node:http";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import t, { type Test } from "tap";
import { sendRequest } from "../../../agent/cli/api-client.ts";
import { listenOnPath } from "../../../agent/platform/listen.ts";
import { start } from "../../harness/api/api-fixture.ts";
import { sampleStatus } from "../../harness/api/sample-status.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

async function newPath(t: Test): Promise<string> {
  const directory = await mkdtemp(join(tmpdir(), "trivet-socket-"));
  t.teardown(() => rm(directory, { recursive: true, force: true }));
  return join(directory, "api.sock");
}

/** Sends a POST if there is a body, even an empty one. */
async function ask(
  socketPath: string,
  path: string,
  body?: string,
): Promise<{ readonly status: number; readonly text: string }> {
  const method = body === undefined ? "GET" : "POST";
  const request = { method, path, headers: {}, body: body ?? "", signal: AbortSignal.timeout(DEADLINE_MS) };
  const api = { url: `unix:${socketPath}`, token: null, authorities: null };
  const incoming = await sendRequest(api, request);
  return { status: incoming.statusCode ?? 0, text: await text(incoming) };
}

t.test("the API serves on a unix socket, too, for its own user and root", async (t) => {
  const socketPath = await newPath(t);
  const { close } = await start(t, { socketPath });
  t.match(await ask(socketPath, "/status"), { status: 200, text: /"raft"/ });
  const created = await ask(socketPath, "/db/execute", '["CREATE TABLE t (a)"]');
  t.match(created, { status: 200, text: '{"results":[{}]}' });
  t.equal((await stat(socketPath)).mode & 0o777, 0o600);
  const command = ["status", "--api", `unix:${socketPath}`];
  t.match(await runTrivet(command), { code: 0, stdout: /leader/ });
  await close();
  await t.rejects(stat(socketPath), { code: "ENOENT" });
  // The client could otherwise reuse a pooled connection whose close it has not noticed yet, and get EPIPE.
  globalAgent.destroy();
  await t.rejects(ask(socketPath, "/status"), { code: "not-connected" });
});

t.test("a unix socket client is not redirected to another node, where it would need a token", async (t) => {
  const socketPath = await newPath(t);
  const status = sampleStatus();
  const leader = { nodeId: "a2", name: "a2", api: "http://a2:4001" };
  const members = status.members.map((member) => ({ ...member, ...leader }));
  await start(t, { socketPath, status: () => ({ ...status, members, raft: { ...status.raft, leader } }) });
  t.match(await ask(socketPath, "/db/query?q=SELECT+1&redirect"), { status: 200 });
});

t.test("the API does not close before it has answered over the socket", async (t) => {
  const socketPath = await newPath(t);
  const events = new EventEmitter();
  const asked = once(events, "asked");
  const none = (): Promise<never> => Promise.reject(new Error("not asked for"));
  const openSession = async (): Promise<number> => {
    events.emit("asked");
    const [id] = await once(events, "answer");
    return id;
  };
  const { close } = await start(t, {
    socketPath,
    sql: { execute: none, query: none, transact: () => Promise.reject(new Error("not used")), openSession },
  });
  const answer = ask(socketPath, "/db/session", "");
  await asked;
  const closed = close();
  events.emit("answer", 12);
  t.match(await answer, { status: 200, text: '{"session":12}\n' });
  await closed;
});

t.test("listenOnPath() replaces a stale socket, and nothing else", async (t) => {
  const path = await newPath(t);
  const first = createServer();
  await listenOnPath(first, path);
  t.teardown(() => first.close());
  await t.rejects(listenOnPath(createServer(), path), {
    code: "cannot-start",
    message: /another program.*--socket/,
  });
  t.ok(first.listening);

  const left = `${path}-left`;
  const script =
    'require("node:net").createServer().listen(process.argv[1], () => process.kill(process.pid, 9))';
  await once(spawn(process.execPath, ["-e", script, left]), "close");
  t.ok((await stat(left)).isSocket(), "kill -9 leaves it");
  const second = createServer();
  await listenOnPath(second, left);
  t.equal((await stat(left)).mode & 0o777, 0o600);
  second.close();

  const file = `${path}-file`;
  await writeFile(file, "kept");
  await mkdir(`${path}-dir`);
  for (const taken of [file, `${path}-dir`, join(path, "nowhere"), `/${"x".repeat(107)}`])
    await t.rejects(
      listenOnPath(createServer(), taken),
      { code: "cannot-start", message: /Cannot listen on/ },
      taken,
    );
  t.ok((await stat(file)).isFile());
});
