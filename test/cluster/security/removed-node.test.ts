import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { requestJoin } from "../../../agent/core/membership/controller/join.ts";
import { announcedLeaders } from "../../../agent/core/membership/leader-requests.ts";
import { KEYS_FILE, parseStoredKeys } from "../../../agent/core/security/keys/cluster-keys.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import { eventually, openBus } from "../../harness/bus/bus-fixture.ts";
import { nodeWithCertificate } from "../../harness/bus/node-with-certificate.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { newKeyFile, operate, untilOneKey } from "../../harness/key-cluster.ts";
import { plugIn } from "../../harness/plug-in.ts";
import { problemsIn } from "../../harness/problems.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const CLUSTER = "removing";

t.test("a node that was removed as stolen cannot rejoin with its old credentials", async (t) => {
  const key = await newKeyFile(t.testdir());
  const args = ["--cluster", CLUSTER, "--key", key, "--log-level", "debug"];
  const agents = await plugIn(t, 3, { args });
  const [first, second, third] = agents;
  if (!first || !second || !third) throw new Error("three agents");
  for (const agent of agents) agent.start();
  await first.untilStatus("one can be lost", ({ cluster }) => cluster.voters === 3);
  const before = await untilOneKey(agents, 1);
  const { node: removed } = await third.status();
  t.match(removed.broker, /^mqtts:/);
  await operate(first, "token", "create", "--join", "--uses", "9");
  await operate(first, "token", "create", "script", "--role", "admin");
  await operate(first, "token", "create", "till", "--role", "writer");
  await third.kill();

  const loot = parseStoredKeys(await readFile(join(third.directory, KEYS_FILE)), third.directory).ring;
  const disguise = nodeWithCertificate(loot.keys[0]?.secret ?? Buffer.alloc(32), { cluster: CLUSTER });
  const { cluster, node: met } = await first.status();
  const clusterId = cluster.id ?? "";
  const thief = await openBus("e", {
    ...disguise,
    cluster: CLUSTER,
    listen: null,
    seeds: [met.broker ?? ""],
  });
  t.teardown(() => thief.close());
  await eventually("the thief sees who leads", () => announcedLeaders(thief.peers(), clusterId).length > 0);

  await until("it is removed", DEADLINE_MS, async () => {
    const { status } = await first.administer(`/cluster/remove?node=${removed.id}&stolen`);
    return status === 200 ? true : null;
  });
  const asker = { bus: thief, nodeId: disguise.nodeId, clusterId, signal: AbortSignal.timeout(DEADLINE_MS) };
  const answer = await requestJoin(asker, `${disguise.nodeId}.00000001`);
  t.match(answer, { kind: "refused", reason: /is being rotated/ }, "nor under a new name");
  await untilOneKey([first, second], before + 1);
  t.notMatch(await operate(first, "token", "list"), /of 9/, "nor with a token that may be on its disk");
  t.match(
    await operate(first, "token", "list"),
    /^(?!.*script).*^till /ms,
    "an admin's token would fetch the new key, and a till's keeps working",
  );

  third.start();
  await until("it has asked for the new key", DEADLINE_MS, async () =>
    third.lines.some((line) => line.includes("none has sent it")) ? true : null,
  );
  const status = await third.status();
  t.equal(status.cluster.keys.inUse, before);
  t.equal(status.raft.leader, null);
  t.match(
    problemsIn(status.problems),
    /another cluster key.*needs a join token.*run `trivet token create --join`/s,
  );
  t.notMatch(problemsIn(status.problems), /trivet recover/);
  t.ok(
    status.links.every(({ up }) => !up),
    "no broker accepts it",
  );
  t.equal((await first.status()).members.length, 2);
  t.match(await second.execute(["CREATE TABLE t (x)"]), { status: 200 });

  await t.test("it can rejoin with a join token", async () => {
    await third.kill();
    const token = await operate(first, "token", "create", "--join");
    const [http = 0, mqtt = 0] = await freePorts(2);
    const place = { name: "n3", directory: third.directory, http, mqtt };
    const again = new AgentProcess({ ...place, args: [...args, "--token", token] });
    again.start();
    t.teardown(() => again.kill());
    await again.untilStatus("it has a leader", ({ raft }) => raft.leader !== null);
    await first.untilStatus("all three belong to the cluster", ({ members }) => members.length === 3);
    const number = await untilOneKey([first, second, again], before + 1);

    const remove = (how: string) => first.administer(`/cluster/remove?node=${removed.id}${how}`);
    t.match(await remove(""), { status: 409, code: "node-alive" });
    const desk = (await operate(first, "token", "create", "desk", "--role", "admin")).trim();
    await operate(first, "token", "create", "script", "--role", "admin");
    t.match(
      await runTrivet(["node", "remove", "--stolen", removed.id, "--api", first.url], {
        env: { TRIVET_API_TOKEN: desk },
      }),
      { code: 0, stdout: /Revoked the admin tokens: script\.\n.*stay valid: desk, till\./ },
      "a running node can be removed as stolen, with a token that then stays",
    );
    await again.untilStatus("nobody talks to it", ({ raft }) => raft.leader === null);
    await untilOneKey([first, second], number + 1);
    // The node may still read the announcement of its removal, before the key changes.
    await again.untilStatus("it knows why", ({ problems }) =>
      /This node was removed|another cluster key/.test(problemsIn(problems)),
    );
    t.equal((await first.status()).members.length, 2);
    t.match(await second.execute(["INSERT INTO t VALUES (1)"]), { status: 200 });
  });
});
