import { mkdtemp, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import { inboxTopic, presenceFilter, presenceTopic } from "../../../agent/core/bus/topics.ts";
import { describeHealth } from "../../../agent/core/status/health.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import { eventually, nodeIdOf, rawClient } from "../../harness/bus/bus-fixture.ts";
import { untilServed } from "../../harness/clients/until-served.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";

const CLUSTER = "shop";
const A = nodeIdOf("a");
const B = nodeIdOf("b");
const PASSWORD = "p@ss,w/rd";
const KIB = 1024;
const CREATE_PULSE = "CREATE TABLE pulse (beat INTEGER)";
const BEAT = "INSERT INTO pulse VALUES (1)";

t.test("configs/mosquitto.conf and mosquitto.acl", async (t) => {
  const [port = 0] = await freePorts(1);
  const broker = await Mosquitto.start({ port, users: { [A]: PASSWORD, [B]: "b" } });
  t.teardown(() => broker.end());

  await t.test("reject clients without the right password", async (t) => {
    for (const login of [{}, { username: A, password: "b" }, { username: "c", password: "" }]) {
      const { client, ended } = await rawClient(broker.url, login);
      await ended;
      t.equal(client.connected, false);
    }
  });

  await t.test(
    "let a node write its own presence and any inbox, and read its own inbox and all presence",
    async (t) => {
      const heard: string[] = [];
      const { client: reader } = await rawClient(broker.url, { username: B, password: "b" });
      reader.on("message", (topic, payload) => heard.push(`${topic} ${payload}`));
      await reader.subscribeAsync(["#", presenceFilter(CLUSTER), inboxTopic(CLUSTER, A), "$SYS/#"], {
        qos: 1,
      });
      const { client: writer } = await rawClient(broker.url, { username: A, password: PASSWORD });
      const topics = [
        presenceTopic(CLUSTER, A),
        presenceTopic(CLUSTER, B),
        "trivet/1/broker",
        "shop/light",
        inboxTopic(CLUSTER, A),
        inboxTopic(CLUSTER, B),
      ];
      for (const topic of topics) await writer.publishAsync(topic, "x", { qos: 1, retain: false });
      const wanted = [presenceTopic(CLUSTER, A), inboxTopic(CLUSTER, B)].map((topic) => `${topic} x`);
      // The last permitted message arrives after all the others.
      await eventually("the permitted messages arrive", () => heard.includes(wanted[1] ?? ""));
      t.strictSame([...new Set(heard)], wanted);
      for (const client of [reader, writer]) client.end(true);
    },
  );

  await t.test("disconnect a client that sends an oversized packet", async () => {
    const { client, ended } = await rawClient(broker.url, { username: A, password: PASSWORD });
    client.publish(inboxTopic(CLUSTER, B), Buffer.alloc(300 * KIB));
    await ended;
  });
});

t.test("agents whose only broker is a Mosquitto with passwords", async (t) => {
  const [port = 0, ...apis] = await freePorts(4);
  const broker = await Mosquitto.start({ port, users: {} });
  t.teardown(() => broker.end());
  const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
  const configOf = (name: string): string => join(directory, `${name}.yaml`);
  const configure = (name: string, user: string): Promise<void> => {
    const url = broker.url.replace("//", `//${user}:${encodeURIComponent(PASSWORD)}@`);
    return writeFile(configOf(name), `peer: ["${url}"]\nbootstrap-expect: 3\n`);
  };
  const agents = apis.map((http, nth) => {
    const name = `n${nth + 1}`;
    const args = ["--config", configOf(name)];
    return new AgentProcess({ name, directory: join(directory, name), http, mqtt: null, args });
  });
  t.teardown(() => Promise.all(agents.filter(({ isRunning }) => isRunning).map((agent) => agent.kill())));
  const [first, , last] = agents;
  if (first === undefined || last === undefined) throw new Error("three agents");
  for (const { name } of agents) await configure(name, name === last.name ? "cashier" : "");
  for (const agent of agents) agent.start();
  const untilLink = (agent: AgentProcess, what: RegExp) =>
    agent.untilStatus(`its link says ${what}`, ({ links: [link] }) => what.test(link?.reason ?? ""));

  const statuses = await Promise.all(agents.map((agent) => untilLink(agent, /not authorized/i)));
  const users = [...statuses.map(({ node }) => node.id), "cashier"];
  await broker.letIn(Object.fromEntries(users.map((user) => [user, PASSWORD])));
  await untilLink(last, /delivers none.* the user cashier/);
  t.pass("they report why they are rejected, or why their messages are not delivered");

  await Promise.all(agents.map((agent) => agent.stop()));
  await configure(last.name, "");
  const cluster = await TestCluster.startAll(directory, agents);
  t.teardown(() => cluster.end());
  t.match(await first.execute(["CREATE TABLE t (x TEXT)"]), { status: 200 });
  for (const { name } of agents)
    t.match(await last.execute([["INSERT INTO t VALUES (?)", name]]), { status: 200 });
  await cluster.untilEqual();
  t.strictSame(await first.rows("SELECT count(*) FROM t"), [[3]]);
  const { stdout } = await runTrivet(["status", "--api", first.url]);
  t.match(stdout, /mqtt:\/\/127.0.0.1:\d+ +up/);
  const said = [stdout, ...agents.flatMap(({ lines }) => lines)].join("\n");
  for (const secret of [PASSWORD, encodeURIComponent(PASSWORD)]) t.notOk(said.includes(secret));
});

t.test("agents whose only brokers are two Mosquittos", async (t) => {
  const ports = await freePorts(2);
  const brokers = await Promise.all(ports.map((port) => Mosquitto.start({ port, users: null })));
  t.teardown(() => Promise.all(brokers.map((broker) => broker.end())));
  const peers = brokers.flatMap(({ url }) => ["--peer", url]);
  const cluster = await TestCluster.start(3, peers, { hasBrokers: false });
  const { agents } = cluster;
  t.teardown(() => cluster.end());
  await agents[0]?.execute([CREATE_PULSE]);
  const [first, second] = brokers;
  if (first === undefined || second === undefined) throw new Error("two brokers");

  await t.test("lose one without an election", async (t) => {
    const { term } = (await cluster.untilLed().then((leader) => leader.status())).raft;
    await first.kill();
    await Promise.all(agents.map((agent) => untilServed(agent, BEAT)));
    const statuses = await Promise.all(agents.map((agent) => agent.status()));
    t.strictSame(
      statuses.map(({ raft }) => raft.term),
      agents.map(() => term),
    );
  });

  for (const [nth, broker] of [first, second, first, second].entries()) {
    await t.test(`report the loss of both, and recover when one returns (${nth + 1})`, async (t) => {
      await Promise.all(brokers.map((each) => each.kill()));
      const statuses = await Promise.all(
        agents.map((agent) =>
          agent.untilStatus(
            "no leader, no broker",
            ({ raft, cluster, problems }) =>
              raft.leader === null &&
              /^no quorum: 1 of 3 voters.*No broker is connected/.test(describeHealth({ cluster, problems })),
          ),
        ),
      );
      t.notMatch(statuses.map(describeHealth).join(), /recover/);
      t.match(
        (await runTrivet(["status", "--api", agents[0]?.url ?? ""])).stdout,
        /^no quorum: .*^warning +No broker is connected/ms,
      );
      await broker.start();
      await Promise.all(agents.map((agent) => untilServed(agent, BEAT)));
      t.pass("each node acknowledges a write");
    });
  }
});
