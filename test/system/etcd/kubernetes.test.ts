import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import { COMPACTION_REQUEST } from "../../../agent/core/store/data/kv-messages.ts";
import { ControlPlane, WAIT_MS } from "../../harness/control-plane.ts";
import { EtcdClient } from "../../harness/etcd/etcd-client.ts";
import { startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";
import { newKeyFile } from "../../harness/key-cluster.ts";
import { parameter } from "../../harness/parameter.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { until } from "../../harness/until.ts";

const API_SERVERS = parameter("API_SERVERS", 1);
const OBJECTS = parameter("OBJECTS", 200);
/** How often the API servers compact. With 0, the test compacts instead. */
const COMPACTION_S = parameter("COMPACTION_S", 0);
const SHOP = "/api/v1/namespaces/shop";
const MAPS = `${SHOP}/configmaps`;

t.test("Kubernetes runs on it", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
  t.teardown(() => rm(directory, { recursive: true }));
  const keyFile = await newKeyFile(directory);
  const socketOf = (name: string): string => join(directory, `${name}.sock`);
  const argsOf = (name: string) => ["--key", keyFile, "--etcd-socket", socketOf(name)];
  const { cluster, agents, portOf } = await startEtcdCluster(t, argsOf, "0.0.0.0");
  const plane = new ControlPlane(directory);
  t.teardown(() => plane.end());
  const save = async (file: string, ...args: readonly string[]): Promise<string> => {
    await writeFile(join(directory, file), (await runTrivet(["key", ...args, "--key", keyFile])).stdout);
    return file;
  };
  const overTls = async (port: number): Promise<readonly string[]> => {
    const ca = await save("ca.pem", "show", "--ca");
    const pair = await save("client.pem", "create", "--client", "kube-apiserver");
    return [
      `--etcd-servers=https://127.0.0.1:${port}`,
      `--etcd-cafile=${ca}`,
      `--etcd-certfile=${pair}`,
      `--etcd-keyfile=${pair}`,
    ];
  };
  // Each API server uses only its own agent: the second one over TLS, the others over the unix socket.
  const servers = await Promise.all(
    agents.slice(0, API_SERVERS).map(async (agent, nth) => {
      const way =
        nth === 1 ? await overTls(portOf(agent)) : [`--etcd-servers=unix://${socketOf(agent.name)}`];
      return plane.startApiServer([...way, `--etcd-compaction-interval=${COMPACTION_S}s`]);
    }),
  );
  const [server] = servers;
  if (server === undefined) throw new Error("one at least");
  plane.startClient("kube-controller-manager", server);
  plane.startClient("kube-scheduler", servers[1] ?? server);
  await server.create("/api/v1/namespaces", "shop");
  await server.create("/api/v1/nodes", "box", { status: { capacity: { pods: "10" } } });

  /** Resolves once the deployment has two pods on the node, with the reasons of the events about it. */
  const deploy = async (name: string): Promise<readonly unknown[]> => {
    const labels = { name };
    // The node has no kubelet, so it has taints.
    const spec = { containers: [{ name, image: name }], tolerations: [{ operator: "Exists" }] };
    await server.create("/apis/apps/v1/namespaces/shop/deployments", name, {
      spec: { replicas: 2, selector: { matchLabels: labels }, template: { metadata: { labels }, spec } },
    });
    return until(`the pods and events of ${name}`, WAIT_MS, async () => {
      const pods = await server.list(
        `${SHOP}/pods?labelSelector=name=${name}&fieldSelector=spec.nodeName=box`,
      );
      const { items } = await server.list(`${SHOP}/events?fieldSelector=type=Normal`);
      const reasons = items
        .filter(({ metadata }) => metadata.name.startsWith(name))
        .map(({ reason }) => reason);
      return pods.items.length === 2 && reasons.length >= 5 ? reasons.sort() : null;
    });
  };
  const deployed = ["ScalingReplicaSet", "Scheduled", "Scheduled", "SuccessfulCreate", "SuccessfulCreate"];
  const names = Array.from({ length: OBJECTS }, (_, nth) => `map-${String(nth).padStart(4, "0")}`);
  const ours = `${MAPS}?fieldSelector=metadata.name!=kube-root-ca.crt`;
  const start = (await server.list(ours)).metadata.resourceVersion;

  await t.test("a deployment, down to its scheduled pods and its events", async (t) => {
    t.strictSame(await deploy("till"), deployed);
  });

  await t.test(`watchers see each of ${OBJECTS} objects once, while leaders die`, async (t) => {
    const watched = await Promise.all(
      servers.map((each) => each.watch(`${ours}&watch=1&resourceVersion=${start}`)),
    );
    for (const [nth, name] of names.entries()) {
      const leader = nth % 100 === 50 ? await cluster.untilLed() : null;
      const created = (servers[nth % servers.length] ?? server).create(MAPS, name, { data: { name } });
      await leader?.kill();
      leader?.start();
      await created;
    }
    for (const seen of watched) {
      await until("the watch has seen them", WAIT_MS, async () => seen.length >= OBJECTS || null);
      t.strictSame(seen, names);
    }
  });

  await t.test("the pages of a list are from one revision", async (t) => {
    const pages = [await server.list(`${ours}&limit=70`)];
    await server.create(MAPS, "map-later");
    for (const { metadata } of pages)
      if (metadata.continue) pages.push(await server.list(`${ours}&limit=70&continue=${metadata.continue}`));
    t.equal(pages.length, Math.ceil(OBJECTS / 70));
    t.strictSame(
      pages.flatMap(({ items }) => items.map(({ metadata }) => metadata.name)),
      names,
    );
  });

  await t.test("after a compaction, an old revision is 410 Gone", async (t) => {
    // The API server does not cache events, so these responses come from the store.
    const old = `${SHOP}/events?resourceVersion=${start}`;
    const listStatus = async () => (await server.ask(`${old}&resourceVersionMatch=Exact`)).status;
    if (COMPACTION_S === 0) {
      t.strictSame((await server.list(`${old}&resourceVersionMatch=Exact`)).items, []);
      const client = new EtcdClient("http://localhost", { createConnection: () => connect(socketOf("n1")) });
      await client.call("KV/Compact", COMPACTION_REQUEST.encode({ revision: Number(start) + 2 }));
      client.close();
    }
    await until("a list is refused", WAIT_MS, async () => (await listStatus()) === 410 || null);
    t.match(JSON.parse((await server.ask(`${old}&watch=1`)).body), { type: "ERROR", object: { code: 410 } });
  });

  // This takes five minutes, so only the long form runs it.
  if (API_SERVERS > 1)
    await t.test("each API server finds its cache equal to the store, while leaders die", async (t) => {
      const outcomes = () => Promise.all(servers.map((each) => each.consistencyChecks("configmaps")));
      for (let round = 0; (await outcomes()).some((each) => each.length === 0); round++) {
        for (let nth = 0; nth < 30; nth++) {
          await (servers[nth % servers.length] ?? server).create(MAPS, `more-${round}-${nth}`);
          await delay(1_000);
        }
        const leader = await cluster.untilLed();
        await leader.kill();
        leader.start();
      }
      t.strictSame(await outcomes(), Array(API_SERVERS).fill(["success"]));
    });

  await t.test("a node is lost for good, and all programs on the others keep running", async (t) => {
    await cluster.untilLed();
    await agents[2].kill();
    await cluster.untilLed();
    t.strictSame(await deploy("scale"), deployed);
  });

  t.strictSame(plane.exits, [], "no program has exited");
});
