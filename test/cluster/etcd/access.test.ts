import { generateKeyPairSync, randomBytes, X509Certificate } from "node:crypto";
import { once } from "node:events";
import { mkdtemp, readFile, rm, stat, writeFile } from "node:fs/promises";
import { get, request } from "node:https";
import { networkInterfaces, tmpdir } from "node:os";
import { join } from "node:path";
import { json } from "node:stream/consumers";
import { t } from "tap";
import { Authority } from "../../../agent/core/tls/authority.ts";
import { below, EtcdClient } from "../../harness/etcd/etcd-client.ts";
import { runEtcdctl, startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";
import { newKeyFile, operate, untilOneKey } from "../../harness/key-cluster.ts";
import { needPrograms } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";

needPrograms("etcdctl");

const HOST =
  Object.values(networkInterfaces())
    .flat()
    .find((each) => each?.family === "IPv4" && !each.internal)?.address ?? "127.0.0.1";

t.test("the etcd API on the network and on a unix socket", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
  t.teardown(() => rm(directory, { recursive: true }));
  const keyFile = await newKeyFile(directory);
  const clusterKey = Buffer.from(await readFile(keyFile, "utf8"), "hex");
  const argsOf = (name: string) => [
    "--key",
    keyFile,
    "--cluster",
    "shop",
    "--etcd-socket",
    join(directory, name),
  ];
  const { agents, portOf, connect } = await startEtcdCluster(t, argsOf, "0.0.0.0");
  const urls = agents.map((agent) => `https://${HOST}:${portOf(agent)}`);
  const [, url = ""] = urls;
  const save = async (file: string, ...args: readonly string[]): Promise<string> => {
    const { stdout } = await runTrivet(["key", ...args, "--data", agents[0].directory]);
    await writeFile(join(directory, file), stdout);
    return stdout;
  };
  const ca = await save("shop.pem", "show", "--ca");
  const ana = await save("ana.pem", "create", "--client", "ana");
  const files = [
    `--cacert=${directory}/shop.pem`,
    `--cert=${directory}/ana.pem`,
    `--key=${directory}/ana.pem`,
  ];
  const etcdctl = (...args: readonly string[]) => runEtcdctl([`--endpoints=${url}`, ...files, ...args]);
  const connectAs = (pem?: string): EtcdClient => {
    const client = new EtcdClient(url, { rejectUnauthorized: false, cert: pem, key: pem });
    t.teardown(() => client.close());
    return client;
  };

  await t.test(
    "a certificate issued on one node works on all, at the addresses in the member list",
    async (t) => {
      t.equal(await etcdctl("put", "greeting", "hello"), "OK");
      const found: { endpoint: string; health: boolean }[] = JSON.parse(
        await etcdctl("endpoint", "health", "--cluster", "-w", "json"),
      );
      t.strictSame(found.map(({ endpoint, health }) => health && endpoint).sort(), urls.toSorted());
      const [response] = await once(get(`${url}/version`, { ca, cert: ana, key: ana }), "response");
      t.match(await json(response), { etcdserver: /^3\.6/ });
      const post = request(`${url}/v3/cluster/member/list`, { method: "POST", ca, cert: ana, key: ana });
      const [members] = await once(post.end(), "response");
      t.match(await json(members), { members: urls.map(() => ({ clientURLs: [/^https:/] })) });
    },
  );

  await t.test("all other clients are rejected", async (t) => {
    const { privateKey, publicKey } = generateKeyPairSync("ec", { namedCurve: "prime256v1" });
    const key = privateKey.export({ type: "pkcs8", format: "pem" });
    const putWith = (secret: Buffer, leftMs: number): Promise<number> => {
      const authority = new Authority(secret, "shop", "client authority");
      return connectAs(
        authority.issueToClient(publicKey, "eve", { fromMs: 0, untilMs: Date.now() + leftMs }) + key,
      ).put("a");
    };
    await t.resolves(putWith(clusterKey, 3_600_000), "a valid certificate, for comparison");
    await t.rejects(putWith(clusterKey, -60_000), /cut/, "an expired one");
    await t.rejects(putWith(randomBytes(32), 3_600_000), /cut/, "one from another cluster");
    await t.rejects(connectAs().put("a"), /cut/, "none");
    await t.rejects(connect(t, agents[0]).put("a"), /cut/, "no TLS, even from this machine");
  });

  await t.test("a client cannot impersonate a node", async (t) => {
    const { node } = await agents[0].status();
    const posing = new X509Certificate(await save("posing.pem", "create", "--client", node.id));
    t.equal(new Authority(clusterKey, "shop").authenticate(posing), null, "at a member's broker");
    t.notOk(posing.verify(new X509Certificate(ca).publicKey), "at a site broker, or towards other clients");
  });

  await t.test("the unix socket is for the agent's user only", async (t) => {
    const path = join(directory, "n3");
    t.equal((await stat(path)).mode & 0o777, 0o600);
    // etcdctl 3.4 sends the path as the host name, and HTTP/2 allows no slash there.
    const ask = (...args: readonly string[]) =>
      runEtcdctl(["--endpoints=unix://n3", ...args], { cwd: directory });
    t.equal(await ask("get", "greeting"), "greeting\nhello");
    t.strictSame((await ask("member", "list")).match(/\w+:\/\/[^,]+/g), [`unix://${path}`]);
  });

  await t.test("a new cluster key invalidates old certificates and closes their connections", async (t) => {
    const watch = await connectAs(ana).watch(below("secrets"));
    const inUse = await untilOneKey(agents, 0);
    await operate(agents[0], "key", "rotate");
    await untilOneKey(agents, inUse + 1);
    t.equal(await watch.ended, "cut");
    await t.rejects(connectAs(ana).put("a"), /cut/);
    await save("shop.pem", "show", "--ca");
    await save("ana.pem", "create", "--client", "ana");
    t.equal(await etcdctl("put", "greeting", "again"), "OK");
  });
});
