import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import { needPrograms, pathOf, RELEASED_BUNDLE } from "../../harness/programs.ts";
import { Load, SITE, SITE_FLAGS } from "../failover/scene.ts";
import type { VirtualHost } from "../network/virtual-network.ts";
import { type Box, eventually, Shop, stepsOf } from "./shop.ts";
import { installBuild, replaceBuild } from "./upgradable.ts";
import { listOf, podOf, podSpecOf, serviceOf, WEB_SCRIPT, workloadOf } from "./workloads.ts";

const run = promisify(execFile);
const OLD = pathOf(RELEASED_BUNDLE);
const CARD = "4111111111111111";
const RECEIPT_BYTES = 100_000;
const NODE_PORT = 30_080;
const HOST_PORT = 7_000;
/** Serves a receipt that fills many packets, and an endless stream of them. */
const TILL_SCRIPT = `mkdir /www; yes ${CARD} | head -c ${RECEIPT_BYTES} > /www/receipt
nc -ll -p 9000 -e sh -c 'while cat /www/receipt; do sleep 0.2; done' &
${WEB_SCRIPT}`;
const BLOCK_WIREGUARD =
  "table ip shop { chain in { type filter hook input priority 0; udp dport 6445 drop; }; }";

t.test("pod traffic between boxes", async (t) => {
  needPrograms("tcpdump");
  const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
  t.teardown(() => shop.close());
  const [one, two, three] = shop.boxes as [Box, Box, Box];
  const stranger = shop.network.hosts.at(-1) as VirtualHost;
  const step = stepsOf(t);
  for (const box of shop.boxes) {
    installBuild(box, OLD);
    box.boot(...SITE_FLAGS);
  }
  await one.untilHealthy(3);
  // ufw and some distributions ask for the strict check.
  await two.run(["sysctl", "-w", "net.ipv4.conf.all.rp_filter=1"]);

  await one.kubectl("label namespace default pod-security.kubernetes.io/enforce=privileged");
  const ports = [{ containerPort: 9, hostPort: HOST_PORT, protocol: "UDP" }];
  const idle = "exec sleep 86400";
  await eventually("the pods are accepted", () =>
    one.apply(
      listOf(
        podOf("till", podSpecOf(TILL_SCRIPT, { ports }, { nodeName: one.name }), { labels: { app: "till" } }),
        podOf("near", podSpecOf(idle, {}, { nodeName: two.name })),
        podOf("far", podSpecOf(idle, {}, { nodeName: three.name })),
        serviceOf("till", "till", {
          type: "LoadBalancer",
          ports: [{ port: 80, targetPort: 8080, nodePort: NODE_PORT }],
        }),
      ),
    ),
  );
  await one.kubectl("wait --for=condition=Ready pods --all --timeout=200s");
  const addresses = await one.kubectl("get pods till near -o jsonpath={.items[*].status.podIP}");
  const [till = "", near = ""] = addresses.split(" ");
  const service = await one.kubectl("get service till -o jsonpath={.spec.clusterIP}");

  const inPod = (name: string, script: string) => two.kubectl(`exec ${name} -- sh -ec`, script);
  const buy = async (host: string) => {
    const receipt = await shop.customer.ask(`http://${host}/receipt`, { timeoutMs: 10_000 });
    if (receipt.length !== RECEIPT_BYTES) throw new Error(`The receipt has ${receipt.length} bytes.`);
  };
  const problemsOf = async (box: Box) => (await box.status()).problems.map(({ text }) => text).join("\n");
  const untilProblem = (box: Box, wanted: RegExp, isShown = true) =>
    eventually(`${box.name} ${isShown ? "shows" : "drops"} ${wanted}`, async () => {
      const problems = await problemsOf(box);
      if (wanted.test(problems) === isShown) return true;
      throw new Error(problems);
    });

  /** Resolves with the number of card numbers that cross the switch during `work`, apart from those that the customer gets. */
  const countCardsOnSwitch = async (work: () => Promise<unknown>): Promise<number> => {
    const file = join(shop.directory, "switch.pcap");
    const [program = "", ...args] = shop.network.enterSwitch;
    const flags = ["-Z", "root", "-i", "bridge", "--immediate-mode", "-w", file];
    const tcpdump = spawn(program, [
      ...args,
      "tcpdump",
      ...flags,
      `not host ${shop.network.hosts.at(-1)?.address}`,
    ]);
    await once(tcpdump.stderr, "data");
    try {
      await work();
    } finally {
      tcpdump.kill();
      await once(tcpdump, "close");
    }
    return readFileSync(file, "latin1").split(CARD).length - 1;
  };
  const ways: Record<string, () => Promise<unknown>> = {
    "pod to pod": () => inPod("near", `timeout 10 wget -qO- ${till}:8080/receipt`),
    "pod to Service": () => inPod("near", `timeout 10 wget -qO- ${service}/receipt`),
    "pod to another box's node port": () =>
      inPod("near", `timeout 10 wget -qO- ${one.address}:${NODE_PORT}/receipt`),
    "box to pod": () => two.run(["curl", "-fsSm", "10", `${till}:8080/receipt`]),
    "node port to pod": () => buy(`${two.address}:${NODE_PORT}`),
  };

  /** Sends datagrams that claim to come from another box and its pod. Resolves with the number that reach the till. */
  const countForgedArrivals = async (): Promise<number> => {
    const arrivals = async () =>
      Number(await inPod("till", "awk '/^Udp: [0-9]/ { print $3 }' /proc/net/snmp"));
    const before = await arrivals();
    const forged = [
      [near, till, 9],
      [two.address, till, 9],
      [near, one.address, HOST_PORT],
    ];
    const [program = "", ...args] = stranger.enter;
    const mac = (await one.run(["ip", "-brief", "link", "show", "eth0"])).split(/\s+/)[2];
    const script = forged.map(
      ([from, to, port]) => `
        ip address add ${from}/32 dev eth0
        ${process.execPath} -e 'const s = dgram.createSocket("udp4").bind(0, "${from}", () => s.send("x", ${port}, "${to}", () => s.close()))'
        ip address delete ${from}/32 dev eth0`,
    );
    // The stranger must not disturb the boxes' ARP tables.
    const setUp = `sysctl -qw net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.eth0.arp_ignore=8
      ip neighbour replace ${one.address} lladdr ${mac} dev eth0
      ip route replace ${till} via ${one.address}`;
    await run(program, [
      ...args,
      "sh",
      "-ec",
      [setUp, ...script, "sysctl -qw net.ipv4.conf.eth0.arp_ignore=0"].join("\n"),
    ]);
    return (await arrivals()) - before;
  };

  await step("with 0.1.0, it can be read and forged", async (t) => {
    for (const [way, send] of Object.entries(ways))
      t.ok((await countCardsOnSwitch(() => eventually(way, send))) > 0, way);
    t.equal(await countForgedArrivals(), 3);
  });

  await step("the shop sells while its boxes are upgraded, also behind a firewall", async (t) => {
    const clients = ["near", "far"];
    for (const name of clients)
      await inPod(
        name,
        `(sleep 86400 | nc ${till} 9000 > /stream) > /dev/null 2>&1 &
        (while sleep 0.3; do timeout 10 wget -qO /dev/null ${service}/receipt || echo failed; done) > /failures 2>&1 &`,
      );
    const loads = shop.boxes.map((box) => new Load(() => buy(`${box.address}:${NODE_PORT}`), 300));
    const stopLoads = () => Promise.all(loads.map((load) => load.stop()));
    t.teardown(stopLoads);
    await three.run(["nft", BLOCK_WIREGUARD]);
    for (const box of shop.boxes) {
      await replaceBuild(box, BUNDLE);
      await box.untilHealthy(3);
      t.match(await problemsOf(box), /not encrypted until WireGuard works on .*shop-3/);
    }
    await eventually("the last kubelet has restarted", () => inPod("far", "true"));
    await eventually("two boxes encrypt", async () => /trivet-wg/.test(await two.run(["ip", "route"])));
    t.match(await inPod("far", `timeout 10 wget -qO- ${till}:8080`), "till", "the firewall stops no pod");

    await three.run(["nft", "delete table ip shop"]);
    for (const box of shop.boxes) await untilProblem(box, /not encrypted/, false);
    for (const name of clients) {
      const size = async () => Number(await inPod(name, "wc -c < /stream"));
      const before = await size();
      await eventually(`${name} gets more`, async () => (await size()) > before + 10 * RECEIPT_BYTES, 30_000);
      t.equal(await inPod(name, "cat /failures"), "", `${name} has lost no request`);
    }
    await stopLoads();
    t.strictSame(
      loads.flatMap(({ failures }) => failures),
      [],
    );
    t.equal(await one.kubectl("get pods -o jsonpath={..restartCount}"), "0 0 0", "these are the old pods");
  });

  await step("the switch shows no payload, and no forged packet arrives", async (t) => {
    for (const [way, send] of Object.entries(ways)) t.equal(await countCardsOnSwitch(send), 0, way);
    // At least one of these pods is not on the box that has the site address.
    for (const name of ["near", "far"]) {
      const send = () => inPod(name, `timeout 10 wget -qO- ${SITE}:${NODE_PORT}/receipt`);
      t.equal(await countCardsOnSwitch(send), 0, `${name} to the site address`);
    }
    t.equal(await countForgedArrivals(), 0);
    t.match(await inPod("near", `ping -c 1 -s 1472 ${till}`), "1 packets received", "a full packet passes");
    t.equal(await inPod("near", `wget -qO- ${service}/cgi-bin/peer`), near);
    t.equal(await two.run(["curl", "-fsSm", "10", `${till}:8080/cgi-bin/peer`]), two.address);
    t.match(await two.run(["curl", "-fsSm", "10", `${one.address}:${NODE_PORT}`]), "till");
  });

  await step("a broken tunnel is reported, and nothing goes around it", async (t) => {
    await two.run(["ip", "route", "add", "default", "via", stranger.address]);
    const cards = await countCardsOnSwitch(async () => {
      await three.run(["nft", BLOCK_WIREGUARD]);
      await two.run(["ip", "link", "delete", "trivet-wg"]);
      const send = `for to in ${till} ${one.address}; do timeout 1 nslookup ${CARD} $to || true; done`;
      await inPod("near", send);
      await untilProblem(one, /shop-1: Pods on this box cannot reach pods on shop-3\. Allow UDP port 6445/);
    });
    t.equal(cards, 0);
    await two.run(["ip", "route", "delete", "default"]);
    await three.run(["nft", "delete table ip shop"]);
    await one.untilHealthy(3);
    for (const name of ["near", "far"])
      t.match(await inPod(name, `timeout 30 wget -qO- ${till}:8080`), "till");
  });

  await step("a box that is rolled back runs no pods until it is upgraded again", async (t) => {
    await one.apply(listOf(workloadOf("DaemonSet", "everywhere", podSpecOf(idle))));
    const nodesWithPods = async () => {
      const nodes = await one.kubectl("get pods -o jsonpath={.items[*].spec.nodeName}");
      return [...new Set(nodes.split(" "))].sort().join();
    };
    await replaceBuild(three, OLD);
    await untilProblem(one, /shop-3 cannot encrypt pod traffic, so it runs no pods/);
    await eventually("its pods have gone", async () => (await nodesWithPods()) === "shop-1,shop-2");
    t.ok(await untilProblem(three, /This box cannot encrypt pod traffic/), "the old agent says why");
    t.not((await three.status()).failover?.holder, three.name);
    await t.resolves(buy(SITE));
    t.notMatch(await one.run(["ip", "route"]), /via/, "the others do not fall back");

    await replaceBuild(three, BUNDLE);
    await one.untilHealthy(3);
    t.ok(await eventually("it has pods", async () => (await nodesWithPods()) === "shop-1,shop-2,shop-3"));
    await t.resolves(buy(`${three.address}:${NODE_PORT}`));
  });

  await step("a stolen box has no tunnel, and its keys are replaced", async (t) => {
    const peersOf = async (box: Box) => (await box.run(["wg", "show", "trivet-wg", "peers"])).split("\n");
    const known = await peersOf(three);
    await three.cutPower();
    const [program = "", ...args] = stranger.enter;
    await run(program, [...args, "ip", "address", "add", `${three.address}/32`, "dev", "eth0"]);
    const ping = () => inPod("near", `ping -c 1 -W 2 ${three.address}`);
    await t.resolves(eventually("a printer with the box's address responds", ping, 60_000));
    await run(program, [...args, "ip", "address", "delete", `${three.address}/32`, "dev", "eth0"]);
    await one.trivet("node", "remove", "--stolen", three.name, "--yes");
    for (const box of [one, two])
      await eventually(`${box.name} has one peer, with a new key`, async () => {
        const peers = await peersOf(box);
        return peers.length === 1 && !known.includes(peers[0] ?? "");
      });
    await one.untilHealthy(2);
    await t.resolves(eventually("the shop sells", () => buy(`${two.address}:${NODE_PORT}`)));
  });

  await step("the tunnel follows new addresses", async (t) => {
    await shop.network.renumber("10.77.1");
    const sell = () => eventually("the shop sells", () => buy(`${two.address}:${NODE_PORT}`));
    await sell();
    t.match(await two.run(["wg", "show", "trivet-wg", "endpoints"]), `${one.address}:6445`);
    t.equal(await countCardsOnSwitch(sell), 0);
  });
});
