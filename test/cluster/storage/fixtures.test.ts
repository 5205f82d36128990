import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { Readable } from "node:stream";
import { t } from "tap";
import { findFixtures, unpack } from "../../fixtures/fixture-files.ts";
import { type Clients, FixtureNode, PARTS, saleOf } from "../../fixtures/fixture-node.ts";
import { newDirectory } from "../../harness/bundle.ts";
import { base64, type Json } from "../../harness/etcd/gateway-client.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** The parts of a fixture, and the one that this test adds. */
const ALL = [...PARTS, "new"];

/** Resolves with the messages of sales and fridges, up to the last one that this test has written. */
async function readStream(node: FixtureNode): Promise<Json[]> {
  const { body } = await node.fetch("/stream?topic=$rows/sale,fridge/%23&from=0");
  const input = Readable.from(body ?? []);
  const messages = [];
  for await (const line of createInterface({ input })) {
    const { topic, payload, text } = JSON.parse(line);
    // The reset is older than the session that keeps the other messages, so it may have expired.
    if (topic !== undefined && payload?.op !== "reset") messages.push([topic, text ?? payload.row]);
    if (topic === "fridge/new") break;
  }
  input.destroy();
  return messages;
}

function untilCount(inbox: readonly string[], count: number): Promise<readonly string[]> {
  return until(`${count} MQTT messages`, DEADLINE_MS, async () => (inbox.length >= count ? inbox : null));
}

for (const { commit, path } of findFixtures("node.tar.gz"))
  t.test(`this build opens a node of ${commit}`, async (t) => {
    const directory = newDirectory("fixture");
    unpack(path, directory);
    const clients: Clients = JSON.parse(readFileSync(join(directory, "clients.json"), "utf8"));
    const node = await FixtureNode.create(directory);
    const { agent } = node;
    t.teardown(() => (agent.isRunning ? agent.kill() : null));
    await node.start();

    for (const [nth, part] of PARTS.entries()) {
      const retry = await agent.execute(saleOf(part), `?session=${clients[part].session}&sequence=1`);
      t.match(retry, { results: [{ last_insert_id: nth + 1 }] }, `${part}: a retry gets the first response`);
    }
    await node.write("new");
    // What this build has added must also survive its restart.
    t.equal(await agent.stop(), 0);
    await node.start();

    t.strictSame(
      await agent.rows("SELECT id, part, cents, weight, hex(code) FROM sale ORDER BY id"),
      ALL.map((part, nth) => [nth + 1, part, 250, 0.5, "00FF"]),
      "rows",
    );
    t.strictSame(await agent.rows("SELECT * FROM stock"), [["čaj", 7]], "the trigger ran once for each sale");

    for (const [nth, part] of ALL.entries()) {
      const { kvs } = await node.etcd("kv/range", { key: base64(`/till/${part}`) });
      t.has(kvs, [{ value: base64(part), mod_revision: `${nth + 2}` }], `${part}: etcd key`);
      t.equal(await (await node.fetch(`/objects/till/-/${part}`)).text(), part, `${part}: object`);
    }

    const messages = ALL.flatMap((part, nth) => [
      ["$rows/sale", { id: nth + 1, part, cents: 250, weight: 0.5, code: { hex: "00FF" } }],
      [`fridge/${part}`, part],
    ]);
    t.strictSame(await readStream(node), messages, "the stream");

    const missed: string[] = [];
    const retained: string[] = [];
    const kitchen = await node.connect("kitchen", missed);
    const screen = await node.connect("screen", retained);
    await screen.subscribeAsync("fridge/#");
    t.strictSame(
      (await untilCount(missed, messages.length)).map((message) => message.split("=")[0]),
      messages.map(([topic]) => topic),
      "an MQTT session gets what it has missed",
    );
    t.strictSame(
      (await untilCount(retained, ALL.length)).toSorted(),
      ALL.map((part) => `fridge/${part}=${part}`).sort(),
      "retained messages",
    );
    await Promise.all([kitchen.endAsync(), screen.endAsync()]);

    await agent.stop();
    agent.start("--http-tokens", "on");
    const statusWith = (token: string) =>
      until("the agent answers a query", DEADLINE_MS, async () => {
        const headers = { authorization: `Bearer ${token}` };
        const answer = await agent.post("/db/query", '["SELECT 1"]', headers).catch(() => null);
        return answer !== null && answer.status < 500 ? answer.status : null;
      });
    for (const part of PARTS) t.equal(await statusWith(clients[part].token), 200, `${part}: access token`);
    t.equal(await statusWith(`${clients.log.token}x`), 401, "a wrong token is refused");

    t.notOk(readdirSync(agent.directory).includes("quarantine"), "nothing was set aside as damaged");
  });
