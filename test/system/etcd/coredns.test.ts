import { spawn } from "node:child_process";
import { Resolver } from "node:dns/promises";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { pathOf } from "../../harness/programs.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const COREDNS = pathOf("coredns");

t.test("CoreDNS serves records from the etcd API, also after an agent dies", async (t) => {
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
    await until("the put succeeds", DEADLINE_MS, () =>
      client.put(`/skydns/test/shop/${name}`, JSON.stringify({ host })).catch(() => null),
    );
    const found = await until("CoreDNS responds", DEADLINE_MS, () =>
      resolver.resolve4(`${name}.shop.test`).catch(() => null),
    );
    t.strictSame(found, [host]);
  };
  await publish("till", "192.0.2.1");
  await agents[0].kill();
  await publish("scale", "192.0.2.2");
});
