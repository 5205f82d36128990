import { spawn } from "node:child_process";
import { Resolver } from "node:dns/promises";
import { existsSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { WAIT_MS } from "../../cluster/etcd/etcd-client.ts";
import { startEtcdCluster } from "../../cluster/etcd/etcd-cluster.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { until } from "../../harness/until.ts";
import { BIN } from "./control-plane.ts";

const COREDNS = join(BIN, "coredns");
const skip = existsSync(COREDNS) ? false : "coredns is missing: set TRIVET_KUBERNETES_BIN";

t.test("CoreDNS serves records from the etcd API, also after an agent dies", { skip }, async (t) => {
  const { cluster, agents, portOf, connect } = await startEtcdCluster(t);
  const [port] = await freePorts(1);
  const endpoints = agents.map((agent) => `http://127.0.0.1:${portOf(agent)}`).join(" ");
  const plugin = `etcd {\nendpoint ${endpoints}\ncredentials ana secret\n}`;
  await writeFile(join(cluster.directory, "Corefile"), `shop.test:${port} {\nbind 127.0.0.1\n${plugin}\n}\n`);
  const coredns = spawn(COREDNS, { cwd: cluster.directory, stdio: "ignore" });
  t.teardown(() => coredns.kill("SIGKILL"));
  const resolver = new Resolver();
  resolver.setServers([`127.0.0.1:${port}`]);
  const client = connect(t, agents[2]);
  const publish = async (name: string, host: string): Promise<void> => {
    await until("the put succeeds", WAIT_MS, () =>
      client.put(`/skydns/test/shop/${name}`, JSON.stringify({ host })).catch(() => null),
    );
    const found = await until("CoreDNS responds", WAIT_MS, () =>
      resolver.resolve4(`${name}.shop.test`).catch(() => null),
    );
    t.strictSame(found, [host]);
  };
  await publish("till", "192.0.2.1");
  await agents[0].kill();
  await publish("scale", "192.0.2.2");
});
