import { connect } from "node:net";
import { MqttClient } from "mqtt";
import { t } from "tap";
import { ENCRYPTED_PRESENCE } from "../../../agent/core/bus/encryption/cluster-cipher.ts";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { plugIn } from "../../harness/plug-in.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const WAIT_MS = 2 * DEADLINE_MS;

const votersIn = ({ members }: AgentStatus): number => members.filter(({ role }) => role === "voter").length;

/** Waits until the broker's retained messages say that `count` nodes are up. */
async function untilKept(url: string, count: number): Promise<void> {
  const port = Number(new URL(url).port);
  const client = new MqttClient(() => connect(port, "127.0.0.1"), { reconnectPeriod: 0 });
  const kept = new Set<string>();
  client.on("message", (topic, payload) => {
    if (payload[0] === ENCRYPTED_PRESENCE) kept.add(topic);
  });
  client.subscribe("trivet/1/cluster/+/presence/+");
  await until(`the broker says that ${count} nodes are up`, WAIT_MS, async () =>
    kept.size === count ? true : null,
  );
  await client.endAsync(true);
}

t.test("presence that a site broker retained from before a power cut is ignored", async (t) => {
  const [port = 0] = await freePorts(1);
  const site = await Mosquitto.start({ port, users: null, isPersistent: true });
  t.teardown(() => site.end());
  const [first, second, third, fresh] = await plugIn(t, 4, { args: ["--peer", site.url] });
  if (!first || !second || !third || !fresh) throw new Error("four agents");
  const three = [first, second, third];
  for (const agent of three) agent.start();
  await until("three voters", WAIT_MS, async () => {
    const statuses = await Promise.all(three.map((agent) => agent.status().catch(() => null)));
    return statuses.every((status) => status !== null && votersIn(status) === 3) ? true : null;
  });
  t.match(await first.execute(["CREATE TABLE t (x)", "INSERT INTO t VALUES (1)"]), { status: 200 });

  await site.kill();
  await Promise.all(three.map((agent) => agent.kill()));
  await site.start();
  await untilKept(site.url, 3);

  await t.test("a returning box reports what is lost, and continues alone on request", async (t) => {
    third.start();
    const { cluster, problems } = await third.untilStatus(
      "it takes part, and has the others' presence from the broker",
      ({ links, cluster }) =>
        cluster.votersReachable > 0 && links.some((link) => link.url === site.url && link.up),
    );
    t.equal(cluster.votersReachable, 1);
    t.match(cluster.health, /^no quorum: 1 of 3 voters/);
    t.match(problems, [{ id: "there-is-no-quorum" }, { text: / unreachable/ }]);
    const onceItKnowsWhoIsThere = (path: string) =>
      until(path, WAIT_MS, async () => {
        const answer = await third.administer(path);
        return answer.code === "busy" ? null : answer;
      });
    t.match(await onceItKnowsWhoIsThere("/cluster/recover"), { status: 200 });
    t.match(await third.execute(["INSERT INTO t VALUES (2)"]), { status: 200 });
    t.match(await onceItKnowsWhoIsThere("/cluster/remove?node=n1"), { status: 200 });
  });

  await t.test("a new box does not wait for the old nodes", async (t) => {
    await site.kill();
    await third.kill();
    await site.start();
    await untilKept(site.url, 3);
    fresh.start();
    await fresh.untilStatus("it has founded a cluster", ({ raft }) => raft.role === "leader");
    t.match(await fresh.execute(["CREATE TABLE t (x)"]), { status: 200 });
  });
});
