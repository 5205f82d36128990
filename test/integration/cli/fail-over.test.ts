import { once } from "node:events";
import { readdir, readFile, writeFile } from "node:fs/promises";
import { createServer, type RequestListener } from "node:http";
import type { AddressInfo } from "node:net";
import { dirname, join } from "node:path";
import t, { type Test } from "tap";
import { runTrivet, startTrivet } from "../../harness/run-trivet.ts";

/** Starts a fake agent that responds with `answer`, and returns the arguments that point to it. */
async function agent(t: Test, answer: RequestListener): Promise<readonly string[]> {
  const server = createServer(answer).listen(0, "127.0.0.1");
  await once(server, "listening");
  t.teardown(() => {
    server.close();
    server.closeAllConnections();
  });
  return ["--api", `http://127.0.0.1:${(server.address() as AddressInfo).port}`];
}

const busy: RequestListener = (incoming, outgoing) => {
  incoming.resume();
  outgoing.writeHead(503).end('{"code": "busy", "error": "Not now."}');
};

t.test("trivet restore fails over to the next agent if one says that nothing was done", async (t) => {
  const file = join(t.testdir({ "shop.db": "the data" }), "shop.db");
  const received: Buffer[] = [];
  const ready = await agent(t, async (incoming, outgoing) => {
    received.push(...(await incoming.toArray()));
    outgoing.end('{"results": [{"rows_affected": 2}]}');
  });
  const busyOne = await agent(t, busy);
  t.match(await runTrivet(["restore", "--no-backup", file, ...busyOne, ...ready]), {
    code: 0,
    stdout: /2 rows/,
  });
  t.equal(Buffer.concat(received).toString(), "the data");
  t.match(await runTrivet(["restore", "--no-backup", file, ...busyOne]), { code: 1, stderr: /Not now/ });
  t.match(await runTrivet(["restore", dirname(file), ...ready]), { code: 2, stderr: /not a regular file/ });
});

t.test("trivet restore refuses a database whose newest data is in another file", async (t) => {
  const file = join(t.testdir({ "shop.db": "the data", "shop.db-wal": "more" }), "shop.db");
  const api = await agent(t, (_, outgoing) => outgoing.end('{"results": [{"rows_affected": 2}]}'));
  t.match(await runTrivet(["restore", file, ...api]), {
    code: 2,
    stderr: /shop\.db-wal\.\n.*wal_checkpoint/,
  });
  await writeFile(`${file}-wal`, "");
  t.match(await runTrivet(["restore", file, ...api]), { code: 0, stdout: /2 rows/ });
});

t.test("trivet backup create fails over to the next agent if one is busy or dies mid-transfer", async (t) => {
  const directory = t.testdir();
  const dying = await agent(t, (_, outgoing) => {
    outgoing.writeHead(200, { "content-length": 8 }).write("the", () => outgoing.destroy());
  });
  const ready = await agent(t, (_, outgoing) => outgoing.end("the data"));
  const agents = [...(await agent(t, busy)), ...dying, ...ready];
  t.match(await runTrivet(["backup", "create", join(directory, "shop.db"), ...agents]), { code: 0 });
  t.strictSame(await readdir(directory), ["shop.db"]);
  t.equal(await readFile(join(directory, "shop.db"), "utf8"), "the data");
});

t.test("trivet sql does not retry a hung or busy agent for each statement", async (t) => {
  const asked = { hanging: 0, busy: 0 };
  const hanging = await agent(t, () => {
    asked.hanging++;
  });
  const busyOne = await agent(t, (incoming, outgoing) => {
    asked.busy++;
    busy(incoming, outgoing);
  });
  const ready = await agent(t, (incoming, outgoing) => {
    incoming.resume();
    const changed = { cols: [], rows: [], affected_row_count: 1, last_insert_rowid: null };
    const results = [{ result: { step_results: [changed], step_errors: [null] } }, { is_autocommit: true }];
    outgoing.end(
      JSON.stringify({ session: 1, baton: null, results: results.map((response) => ({ response })) }),
    );
  });
  // Use UPDATE, because INSERTs would be batched into one request.
  const input = "UPDATE a SET b = 1;\n".repeat(9);
  const { code, stdout } = await runTrivet(["sql", ...hanging, ...busyOne, ...ready], { input });
  t.strictSame([code, stdout], [0, "1 row affected\n".repeat(9)]);
  // Each is asked once to see whether it responds, and again if this machine was too slow to tell.
  t.ok(asked.hanging <= 2 && asked.busy <= 2, `asked ${JSON.stringify(asked)}`);
});

t.test("trivet backup create fails over to the next agent if one hangs, also mid-transfer", async (t) => {
  const file = join(t.testdir(), "shop.db");
  const hanging = await agent(t, () => undefined);
  let isStopped = false;
  const stopping = await agent(t, ({ url }, outgoing) => {
    if (isStopped) return;
    isStopped = url !== "/status";
    if (isStopped) outgoing.writeHead(200, { "content-length": 8 }).write("the");
    else outgoing.end("{}");
  });
  const ready = await agent(t, (_, outgoing) => outgoing.end("the data"));
  t.match(await runTrivet(["backup", "create", file, ...hanging, ...stopping, ...ready]), { code: 0 });
  t.equal(await readFile(file, "utf8"), "the data");
  t.match(await runTrivet(["backup", "create", file, ...hanging]), { code: 1, stderr: /stopped responding/ });
});

t.test(
  "a server that is not an agent is reported as such, and so is an agent that requires a token",
  async (t) => {
    const file = join(t.testdir({ "shop.db": "the data" }), "shop.db");
    const stranger = await agent(t, (incoming, outgoing) => {
      incoming.resume();
      outgoing.writeHead(404).end("<html>\n<p>not found");
    });
    const closed = await agent(t, (incoming, outgoing) => {
      incoming.resume();
      outgoing.writeHead(401).end('{"code": "no-token", "error": "Show a token."}');
    });
    const commands = [
      "status",
      "score",
      "node list",
      "node transfer",
      "sql SELECT",
      `backup create ${file}`,
      `restore ${file}`,
    ];
    for (const command of commands) {
      const args = command.split(" ");
      const refused = /^trivet: Unexpected response from \S+ .*\n$/;
      t.match(await runTrivet([...args, ...stranger]), { code: 1, stderr: refused }, command);
      const asked = await runTrivet([...args, ...closed]);
      t.strictSame([asked.code, asked.stderr], [1, "trivet: Show a token.\n"], command);
    }
  },
);

t.test("Ctrl-C during trivet backup create leaves the existing file intact", async (t) => {
  const directory = t.testdir();
  const file = join(directory, "shop.db");
  await writeFile(file, "an older one");
  const slow = await agent(t, (_, outgoing) => outgoing.write("the"));
  const child = startTrivet(["backup", "create", file, ...slow]);
  while (!(await readdir(directory)).includes("shop.db.part")) await new Promise(setImmediate);
  child.kill("SIGINT");
  t.strictSame(await once(child, "close"), [null, "SIGINT"]);
  t.strictSame(await readdir(directory), ["shop.db"]);
  t.equal(await readFile(file, "utf8"), "an older one");
});
