import { execFile } from "node:child_process";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";
import { t } from "tap";
import { SITE, SITE_FLAGS } from "../failover/scene.ts";
import type { VirtualHost } from "../network/virtual-network.ts";
import { type Box, eventually, Shop } from "./shop.ts";
import { listOf, podOf, podSpecOf, serviceOf, WEB_SCRIPT } from "./workloads.ts";

/** Puts an `nft` on the box's PATH that fails on SCTP rules, as it would on a kernel that lacks a feature. */
const NFT_WITHOUT_SCTP = `
mkdir /run/bin; cat > /run/bin/nft << END
#!/bin/sh
sed 's/sctp dport/sctp unsupported/' | exec $(command -v nft) "\\$@"
END
chmod +x /run/bin/nft`;
const NODE_PORT = 30_080;
const SETTLE_MS = 60_000;

function policyOf(name: string, app: string, ingress: readonly object[]): object {
  const spec = { podSelector: { matchLabels: { app } }, ingress };
  return { apiVersion: "networking.k8s.io/v1", kind: "NetworkPolicy", metadata: { name }, spec };
}

function times<T>(length: number, make: (nth: number) => T): readonly T[] {
  return Array.from({ length }, (_, nth) => make(nth));
}

t.test("the borders of a site", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2"]);
  t.teardown(() => shop.close());
  const [one, two] = shop.boxes as [Box, Box];
  const stranger = shop.network.hosts.at(-1) as VirtualHost;
  process.env["PATH"] = `/run/bin:${process.env["PATH"]}`;
  one.bootScript = NFT_WITHOUT_SCTP;
  one.boot(...SITE_FLAGS, "--device-mqtt", "0.0.0.0:1883");
  two.boot(...SITE_FLAGS, "--device-mqtt", "0.0.0.0:31883", "--etcd", "0.0.0.0:0");
  await one.untilHealthy(2);

  const pods = Object.entries({ till: one, safe: one, far: two }).map(([app, { name: nodeName }]) =>
    podOf(app, podSpecOf(WEB_SCRIPT, {}, { nodeName }), { labels: { app } }),
  );
  const balancerOf = (name: string, port: object, more = {}) =>
    serviceOf(name, "till", { type: "LoadBalancer", ports: [{ targetPort: 8080, ...port }], ...more });
  await eventually("the pods are accepted", () =>
    one.apply(listOf(...pods, balancerOf("till", { port: 80, nodePort: NODE_PORT }))),
  );
  await one.kubectl("wait --for=condition=Ready pods --all --timeout=200s");
  const addresses = await one.kubectl("get pods till safe far -o jsonpath={.items[*].status.podIP}");
  const [till = "", safe = "", far = ""] = addresses.split(" ");
  const service = await one.kubectl("get service till -o jsonpath={.spec.clusterIP}");
  const ask = (host: string) => eventually(host, () => shop.customer.ask(`http://${host}/`), SETTLE_MS);

  await t.test("a LAN host reaches only node ports and load balancers", async (t) => {
    const [program = "", ...args] = stranger.enter;
    const onLan = (script: string) => promisify(execFile)(program, [...args, "sh", "-ec", script]);
    const bridge = till.replace(/\d+$/, "1");
    const probes = [
      ...[`${till} 8080`, `${far} 8080`, `${service} 80`, "10.43.0.1 443", `${bridge} 6444`].map(
        (target) => `nc -w 3 ${target} -e true`,
      ),
      ...["10.43.0.10", bridge].map((server) => `nslookup -type=A till.default.svc.cluster.local ${server}`),
      `ping -c 1 ${till}`,
    ];
    const probeAll = `${probes.map((probe) => `(timeout 3 busybox ${probe} >&2 && echo ${probe}) &`).join("")} wait`;
    for (const box of shop.boxes) {
      await eventually(
        `${box.name} reaches everything`,
        async () => (await box.run(["sh", "-c", probeAll])).split("\n").length === probes.length,
      );
      await onLan(`ip route replace 10.42.0.0/15 via ${box.address}`);
      t.equal((await onLan(probeAll)).stdout, "", `through ${box.name}`);
      t.match(await ask(`${box.address}:${NODE_PORT}`), "till");
    }
    t.match(await ask(SITE), "till");
    t.equal(await one.kubectl(`exec far -- wget -qO- ${service}/cgi-bin/peer`), far, "pods need no NAT");

    await two.run(["ip", "address", "add", "192.0.2.2/32", "dev", "eth0"]);
    t.equal(
      await two.run(["curl", "-sSm", "10", "--interface", "192.0.2.2", `${till}:8080/cgi-bin/peer`]),
      two.address,
      "a box may send from any of its addresses",
    );
    await onLan(`ip route replace 192.0.2.0/24 via ${two.address}`);
    await t.resolves(onLan("busybox nc -w 10 192.0.2.2 8883 -e true"));
    await t.rejects(onLan(`busybox nc -w 3 192.0.2.2 ${NODE_PORT} -e true`), "but has no node ports there");
    await two.run(["ip", "address", "delete", "192.0.2.2/32", "dev", "eth0"]);

    await two.run(["ip", "address", "add", "10.42.0.2/32", "dev", "eth0"]);
    await t.resolves(onLan("busybox nc -w 10 10.42.0.2 8883 -e true"), "an overlapping LAN locks nobody out");
    await two.run(["ip", "address", "delete", "10.42.0.2/32", "dev", "eth0"]);
  });

  await t.test("a box does not route between its networks", async (t) => {
    const [program = "", ...args] = stranger.enter;
    await two.run(
      ["sh", "-e"],
      `ip netns add terminal
      ip link add payments up type veth peer name eth0 netns terminal
      ip address add 198.51.100.1/24 dev payments
      ip -n terminal address add 198.51.100.2/24 dev eth0
      ip -n terminal link set eth0 up
      ip -n terminal route add default via 198.51.100.1`,
    );
    const ping = "busybox ping -c 1 -W 3 198.51.100.2";
    await t.resolves(one.kubectl(`exec far -- ${ping}`), "its pods reach the other network");
    const script = `ip route replace 198.51.100.0/24 via ${two.address}; ${ping}`;
    await t.rejects(promisify(execFile)(program, [...args, "sh", "-ec", script]), {
      stdout: /100% packet loss/,
    });
    await two.run(["sh", "-ec", "ip link delete payments; ip netns delete terminal"]);
  });

  await t.test("a load balancer admits only its source ranges", async (t) => {
    const limited = (port: number, range: string) =>
      balancerOf(`limited-${port}`, { port }, { loadBalancerSourceRanges: [range] });
    await one.apply(listOf(limited(90, "192.0.2.0/24")));
    await one.untilShown("get service limited-90", new RegExp(SITE));
    await one.apply(listOf(limited(91, `${stranger.address}/32`)));
    t.match(await ask(`${SITE}:91`), "till");
    await t.rejects(shop.customer.ask(`http://${SITE}:90/`));
  });

  await t.test("no Service or pod gets a port that any box listens on", async (t) => {
    const chosenByKernel = Number(new URL((await two.status()).node.etcd ?? "").port);
    for (const port of [1883, 31_883, chosenByKernel]) {
      await one.apply(listOf(balancerOf(`thief-${port}`, { port })));
      const shown = await one.untilShown(`describe service thief-${port}`, /PortInUse|LoadBalancer Ingress/);
      t.match(shown, `Port ${port}/TCP of the site address is used by the boxes`);
    }
    const ports = [{ containerPort: 8080, hostPort: 1883 }];
    for (const thief of [
      balancerOf("node-port", { port: 81, nodePort: 31_883 }),
      balancerOf("health", { port: 82 }, { externalTrafficPolicy: "Local", healthCheckNodePort: 31_883 }),
      podOf("host-port", podSpecOf(WEB_SCRIPT, { ports }), { namespace: "kube-system" }),
    ])
      await t.rejects(one.apply(listOf(thief)), /The boxes need TCP ports .* 1883, .* 31883/);
  });

  await t.test("a NetworkPolicy affects only its own pods", async (t) => {
    const setPolicies = async (...policies: readonly object[]): Promise<void> => {
      await one.kubectl("delete networkpolicies --all --wait=false");
      await untilOpen("till", "safe");
      if (policies.length > 0) await one.apply(listOf(...policies));
    };
    const untilOpen = (...names: readonly string[]) => {
      const script = `for pod in ${till} ${safe}; do timeout 2 wget -qO- $pod:8080; done; true`;
      const poll = async () => (await one.kubectl("exec far -- sh -c", script)) === names.join("\n");
      return eventually(`only these pods are reachable: ${names}`, poll, SETTLE_MS);
    };
    const untilNamed = (wanted: RegExp) =>
      eventually(`status shows ${wanted}`, async () => wanted.test(await two.trivet("status")), SETTLE_MS);
    const allBut = (...more: readonly string[]) => {
      const except = [...times(70, (nth) => `10.1.${2 * nth}.0/24`), "10.1.0.0/20", "10.1.2.9/24", ...more];
      return policyOf("exceptions", "till", [{ from: [{ ipBlock: { cidr: "0.0.0.0/0", except } }] }]);
    };
    const later = policyOf("later", "safe", []);

    await setPolicies(allBut(), later);
    t.ok(await untilOpen("till"), "a policy may have many exceptions, which may overlap");
    await one.apply(listOf(allBut("10.42.0.0/16", "10.42.0.0/24")));
    t.ok(await untilOpen(), "and they hold");

    const rules = (count: number) => times(count, () => ({}));
    for (const [name, ingress, reason] of [
      ["rejected", [{}, { ports: [{ protocol: "SCTP", port: 9 }] }], "nft"],
      ["huge", rules(40_000), "It has more than"],
    ] as const) {
      await setPolicies(policyOf(name, "till", ingress));
      t.ok(await untilOpen("safe"), `a ${name} policy fails closed`);
      t.ok(await untilNamed(new RegExp(`shop-1: .*NetworkPolicy default/${name}\\b.*${reason}`)));
      await one.apply(listOf(later));
      t.ok(await untilOpen(), "a later policy isolates its pods");
      await one.apply(listOf(policyOf("later", "safe", [{ from: [{ podSelector: {} }] }])));
      t.ok(await untilOpen("safe"), "and allows what it lists");
    }

    await setPolicies(...times(20, (nth) => policyOf(`crowd-${nth}`, "till", rules(900))), later);
    t.ok(await untilNamed(/NetworkPolicy default\/crowd-.*namespace/), "a namespace has only its share");
    t.ok(await untilOpen("till"));
    await one.run(["pkill", "-f", "addons\\.mjs"]);
    await one.kubectl("delete networkpolicy later");
    t.ok(await untilOpen("till", "safe"), "a restarted add-on copes with these policies too");
    await setPolicies();
    await two.untilHealthy(2);
  });

  await t.test("the metrics API has OpenAPI documents", async (t) => {
    const isMerged = async () => (await one.kubectl("get --raw /openapi/v2")).includes("NodeMetrics");
    t.ok(await eventually("the API server has merged version 2", isMerged, 2 * SETTLE_MS));
    t.ok(await one.untilShown("explain nodes --api-version=metrics.k8s.io/v1beta1", /usage/, 2 * SETTLE_MS));
    t.notOk(readFileSync(join(one.directory, "log/kube-apiserver.log"), "utf8").includes("no such metrics"));
  });

  await t.test("a box whose add-ons fail does not take metrics from the others", async (t) => {
    await one.untilShown("top nodes", /shop-1 +\d+m/);
    const version = () =>
      one.kubectl("get apiservice v1beta1.metrics.k8s.io -o jsonpath={.metadata.resourceVersion}");
    const before = await version();
    const config = "/run/trivet-kubernetes/addons/config.json";
    await two.run(["mv", config, `${config}.away`]);
    await two.run(["pkill", "-f", "addons\\.mjs"]);
    // An API server checks its aggregated APIs every 30 s.
    for (let nth = 0; nth < 10; nth++) {
      await delay(4_000);
      await t.resolves(one.kubectl("top nodes"));
    }
    t.equal(await version(), before, "nobody has written the APIService");
    t.match(await one.trivet("status"), "The add-on metrics is not ready on shop-2");
    await two.run(["mv", `${config}.away`, config]);
    t.ok(await two.untilShown("top nodes", /shop-1 +\d+m/), "the box recovers");
  });
});
