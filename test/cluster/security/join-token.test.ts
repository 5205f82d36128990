import { existsSync } from "node:fs";
import { mkdtemp, readdir, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type Test, t } from "tap";
import { AgentProcess, type AgentProcessOptions } from "../../harness/agent-process.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { newKeyFile, operate, untilOneKey } from "../../harness/key-cluster.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { SiteBroker } from "../../harness/site-broker.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Simulates a box whose clock starts in 1970. */
const WITHOUT_CLOCK = "data:text/javascript,const now=Date.now;const start=now();Date.now=()=>now()-start;";

interface Boxes {
  readonly directory: string;
  /** Starts an agent, which runs a broker if `hasBroker` is set. */
  readonly open: (
    name: string,
    args: readonly string[],
    more?: { readonly hasBroker?: boolean; readonly program?: NonNullable<AgentProcessOptions["program"]> },
  ) => Promise<AgentProcess>;
}

async function boxesOf(t: Test): Promise<Boxes> {
  const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
  const agents: AgentProcess[] = [];
  t.teardown(async () => {
    await Promise.all(agents.map((agent) => (agent.isRunning ? agent.kill() : null)));
    await rm(directory, { recursive: true });
  });
  const open: Boxes["open"] = async (name, args, { hasBroker = true, program } = {}) => {
    const [http = 0, mqtt = 0] = await freePorts(2);
    const place = { name, directory: join(directory, name), http, mqtt: hasBroker ? mqtt : null };
    const agent = new AgentProcess({
      ...place,
      key: null,
      args,
      ...(program && { program }),
    });
    agents.push(agent);
    agent.start();
    return agent;
  };
  return { directory, open };
}

const isIn = (agent: AgentProcess) =>
  agent.untilStatus(
    "it has a leader",
    ({ raft, cluster }) => cluster.name === "shop" && raft.leader !== null,
  );

t.test("new nodes join with a token", async (t) => {
  const { directory, open } = await boxesOf(t);
  const first = await open("n1", ["--cluster", "shop", "--key", await newKeyFile(directory)]);
  await first.untilStatus("it leads", ({ raft }) => raft.role === "leader");
  await untilOneKey([first], 1);
  const tokenFile = join(directory, "token");
  const isRefused = (agent: AgentProcess) =>
    until("no node admits it", DEADLINE_MS, async () =>
      agent.lines.some((line) => line.includes("join token yet")) ? true : null,
    );

  await t.test(
    "a box that was already in use can join, and the admitting node keeps its own cluster",
    async (t) => {
      await operate(first, "token", "create", "till-3", "--role", "reader");
      const { cluster } = await first.status();
      const tried = await open("n0", ["--cluster", "shop"]);
      await tried.untilStatus("it leads alone", ({ raft }) => raft.role === "leader");
      t.match(await tried.execute(["CREATE TABLE tried (x)"]), { status: 200 });
      await tried.stop();
      await writeFile(tokenFile, await operate(first, "token", "create", "--join"));
      const admitted = await open("n0", ["--token-file", tokenFile]);
      await admitted.untilStatus("it follows the other", ({ raft }) => raft.leader?.name === "n1");
      t.equal((await admitted.status()).cluster.id, cluster.id);
      t.equal((await first.status()).cluster.id, cluster.id);
      t.match(await operate(first, "token", "list"), "till-3");
      const [slot = ""] = await readdir(join(admitted.directory, "quarantine"));
      t.ok(existsSync(join(admitted.directory, "quarantine", slot, "app.db")), "its old data is quarantined");
      t.match(await admitted.administer("/cluster/leave"), { status: 200, left: true });
      await admitted.exited();
      await untilOneKey([first], 1);

      await rm(join(admitted.directory, "left"));
      await writeFile(tokenFile, await operate(first, "token", "create", "--join"));
      const back = await open("n0", ["--token-file", tokenFile]);
      await back.untilStatus("it is back", ({ raft }) => raft.leader?.name === "n1");
      await untilOneKey([first, back], 1);
      t.match(await back.administer("/cluster/leave"), { status: 200, left: true });
      await untilOneKey([first], 1);
      await operate(first, "key", "rotate");
      t.strictSame(
        JSON.parse(await operate(first, "token", "list", "--json")).join,
        [],
        "a rotation deletes the join tokens",
      );
      await untilOneKey([first], 2);
    },
  );

  await first.execute(["CREATE TABLE t (x)"]);

  await t.test(
    "a node can join without a clock, from an empty cluster of another name, and then no longer needs the token",
    async (t) => {
      const alone = await open("n2", []);
      await alone.untilStatus("it has its own", ({ raft, cluster }) => {
        return raft.role === "leader" && cluster.name === "trivet";
      });
      await alone.stop();
      const token = await operate(first, "token", "create", "--join", "--uses", "1", "--ttl", "3600");
      await writeFile(tokenFile, token);
      const program = ["--import", WITHOUT_CLOCK, BUNDLE, "agent"];
      const second = await open("n2", ["--token-file", tokenFile], { program });
      await isIn(second);
      t.match(await operate(first, "token", "list"), /1 of 1/);
      await until("it has saved the addresses of its peers", DEADLINE_MS, async () =>
        existsSync(join(second.directory, "peers.json")) ? true : null,
      );
      await second.kill();
      // It does not need a key file either, although its settings still name both files.
      const none = join(directory, "none");
      const again = await open("n2", ["--token-file", none, "--key", none]);
      await isIn(again);
      t.match(await again.execute(["INSERT INTO t VALUES (1)"]), { status: 200 });
      await untilOneKey([first, again], 1);
    },
  );

  await t.test("a token that is used up, revoked or expired is rejected", async (t) => {
    const [id = ""] = /^[0-9a-f]{8}/m.exec(await operate(first, "token", "list")) ?? [];
    const late = await open("n3", ["--token-file", tokenFile]);
    await isRefused(late);
    t.match(await operate(first, "token", "revoke", id), id);
    await operate(first, "token", "create", "--join", "--ttl", "1ms");
    await until("the token has expired", DEADLINE_MS, async () =>
      /\d of \d/.test(await operate(first, "token", "list")) ? null : true,
    );
    t.ok(late.isRunning, "it keeps retrying");
    t.equal(await late.stop(), 0, "it can be stopped while it waits");
  });

  await t.test("only a user who can read the keys can create a token", async (t) => {
    const asked = await runTrivet([
      "token",
      "create",
      "--join",
      "--api",
      first.url,
      "--data",
      join(directory, "nowhere"),
    ]);
    t.equal(asked.code, 1);
    t.match(asked.stderr, /--data/);
    t.match(await first.post("/cluster/tokens", ""), { status: 403, code: "not-operator" });
  });

  await t.test("a malformed token gets a clear error", async (t) => {
    const { code, stderr } = await runTrivet([
      "agent",
      "--data",
      join(directory, "x"),
      "--token",
      "trivet-abc",
    ]);
    t.equal(code, 78);
    t.match(stderr, /join token/);
    t.notMatch(stderr, /trivet-abc/);
  });
});

t.test("a node joins, and comes back, over a broker of the site", async (t) => {
  const { directory, open } = await boxesOf(t);
  const broker = await SiteBroker.open();
  t.teardown(() => broker.close());
  const key = await newKeyFile(directory);
  const seed = ["--peer", `mqtt://127.0.0.1:${broker.port}`];
  const first = await open("n1", ["--cluster", "shop", "--key", key, ...seed], { hasBroker: false });
  await first.untilStatus("it leads", ({ raft }) => raft.role === "leader");
  const before = await untilOneKey([first], 1);
  const token = await operate(first, "token", "create", "--join");
  await first.kill();
  const second = await open("n2", ["--token", token], { hasBroker: false });
  await until("its request has gone unanswered", DEADLINE_MS, async () =>
    second.lines.some((line) => line.includes("join token yet")) ? true : null,
  );
  first.start();
  await isIn(second);
  await untilOneKey([first, second], before);
  await second.kill();
  await operate(first, "key", "rotate");
  await first.untilStatus("it has another key", (status) => {
    const { inUse, isChanging, lacking } = status.cluster.keys;
    return inUse > before && !isChanging && lacking.length === 1;
  });
  second.start();
  await isIn(second);
  await untilOneKey([first, second], before + 1);
});

t.test("an agent without a key runs alone until it is given one, and keeps its data", async (t) => {
  const { directory, open } = await boxesOf(t);
  const first = await open("n1", ["--cluster", "shop"]);
  await isIn(first);
  const { cluster, node, problems } = await first.untilStatus("it has caught up", ({ problems }) =>
    problems.every(({ id }) => id !== "a-node-is-catching-up"),
  );
  t.match(cluster, { keys: { isProvisional: true } });
  t.match(problems, [{ severity: "notice", text: /only a provisional key/ }]);
  t.match(node.broker, /^mqtts:\/\/127\.0\.0\.1:/);
  await first.execute(["CREATE TABLE t (x)", "INSERT INTO t VALUES (7)"]);
  await t.rejects(operate(first, "token", "create", "--join"), /only a provisional key/);
  await t.rejects(operate(first, "key", "rotate"), /only a provisional key/);
  await first.kill();
  const peer = ["--peer", `${node.broker}`];
  for (const flags of [
    peer,
    ["--bootstrap-expect", "3"],
    ["--https", "127.0.0.1:0"],
    ["--mqtt", "192.0.2.1:8883"],
  ]) {
    const refused = await runTrivet(["agent", "--data", first.directory, ...flags]);
    t.match(refused, { code: 78, stderr: /cluster key.*--key/ }, flags.join(" "));
  }

  const key = ["--key", await newKeyFile(directory)];
  first.start(...key);
  t.match((await isIn(first)).cluster, { id: cluster.id, keys: { isProvisional: false } });
  const second = await open("n2", ["--cluster", "shop", ...key, ...peer]);
  await isIn(second);
  t.strictSame((await second.query("SELECT x FROM t", "linearizable")).results?.[0]?.values, [[7]]);

  const other = await open("n4", ["--cluster", "depot"]);
  await other.untilStatus("it leads alone", ({ raft }) => raft.role === "leader");
  t.match(await other.execute(["CREATE TABLE t (x)"]), { status: 200 });
  await other.stop();
  const token = ["--token", await operate(first, "token", "create", "--join")];
  const refused = await runTrivet(["agent", "--data", other.directory, ...token]);
  t.match(refused, { code: 78, stderr: /belongs to cluster "depot"/ }, "another cluster's data is kept");

  const third = await open("n3", ["--cluster", "shop"]);
  await isIn(third);
  await third.stop();
  third.start(...token);
  await third.untilStatus("a join token replaces the key too", (status) => status.cluster.id === cluster.id);
});
