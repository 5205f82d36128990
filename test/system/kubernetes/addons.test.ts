import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { projectPath } from "../../harness/project.ts";
import { SITE, SITE_FLAGS } from "../failover/scene.ts";
import { BUSYBOX } from "./images.ts";
import { checkNetworkPolicies } from "./network-policy.ts";
import { type Box, eventually, OWN_DEV, Shop, stepsOf } from "./shop.ts";
import { listOf, serviceOf, WEB } from "./workloads.ts";

/** Gives the box its own `/dev` with a stand-in serial port and GPU. They are `/dev/fuse` and `/dev/loop-control`, which a plain pod cannot open. */
const DEVICES = `
${OWN_DEV}; mkdir /run/cdi
mknod -m 660 /dev/ttyUSB0 c 10 229; mknod -m 666 /dev/nvidia0 c 10 237; echo library > /run/libcuda.so
mkdir -p /dev/dri; ln -sf ../nvidia0 /dev/dri/renderD128
cat > /run/cdi/nvidia.yaml << END
cdiVersion: 0.5.0
kind: nvidia.com/gpu
devices:
  - { name: "0", containerEdits: &gpu { deviceNodes: [{ path: /dev/nvidia0 }] } }
  - { name: GPU-1234, containerEdits: *gpu }
  - { name: all, containerEdits: *gpu }
containerEdits:
  mounts: [{ hostPath: /run/libcuda.so, containerPath: /usr/lib/libcuda.so, options: [ro, bind] }]
END`;

/** Returns a file of `examples/`, with the test's image. */
function example(name: string): string {
  return readFileSync(projectPath(`examples/${name}`), "utf8").replace(/image: \S+/, `image: ${BUSYBOX}`);
}

t.test("add-ons", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
  t.teardown(() => shop.close());
  const [one, two, three] = shop.boxes as [Box, Box, Box];
  const flags = [
    ...SITE_FLAGS,
    "--dns-host",
    "printer.shop=192.0.2.9",
    "--dns-forwarder",
    three.address,
    "--kubernetes-name",
    "shop.example.com",
  ];
  two.bootScript = DEVICES;
  for (const box of shop.boxes) box.boot(...flags);
  for (const box of shop.boxes) await box.untilHealthy(3);
  const step = stepsOf(t);
  const untilStatus = (box: Box, wanted: RegExp) =>
    eventually(`status shows ${wanted}`, async () => wanted.test(await box.trivet("status")));

  await step("three add-ons are enabled by default", async (t) => {
    t.match(
      await two.trivet("addon", "list"),
      /network-policy +enabled.*\nmetrics +enabled.*\nload-balancer +enabled.*\ndevices +disabled.*\nregistry +disabled.*\ningress +disabled/,
    );
    await t.rejects(two.trivet("addon", "enable", "dashboard"), {
      code: 2,
      stderr: /Choose one of network-policy, /,
    });
    t.match(await two.trivet("status"), /shop-3 +ready +v1\.\d+\.\d+ /);
  });

  await step("metrics", async (t) => {
    await one.apply(WEB);
    t.ok(await two.untilShown("top nodes", /(?:shop-\d +\d+m +\d+% +\d+Mi.*\s*){3}/));
    const pods = await three.untilShown("top pods -l app=web", /(?:web-\S+ +\d+m +\d+Mi\s*){3}/);
    t.match(await one.kubectl(`top pod ${/web-\S+/.exec(pods)?.[0]} --containers`), / main /);
    t.match(await one.kubectl("top pods -l app=none"), /^$/);
    const direct = [
      "curl",
      "-sk",
      "-w",
      "%{http_code}",
      "https://127.0.0.1:10260/apis/metrics.k8s.io/v1beta1/nodes",
    ];
    t.equal(await one.run(direct), "401", "only an API server may ask");
  });

  await step("load-balancer", async (t) => {
    const balanced = (name: string, port: number, more = {}) =>
      serviceOf(name, "web", { type: "LoadBalancer", ports: [{ port, targetPort: 8080 }], ...more });
    await one.apply(listOf(balanced("first", 8000)));
    t.match(await eventually("it responds", () => shop.customer.ask(`http://${SITE}:8000/`)), /^web-/);
    await one.apply(
      listOf(
        balanced("second", 8000),
        balanced("greedy", 8883),
        balanced("foreign", 8001, { loadBalancerClass: "example.com/other" }),
      ),
    );
    await one.untilShown(
      "events --for service/second",
      /Port 8000\/TCP .* is used by the Service default\/first/,
    );
    await one.untilShown("events --for service/greedy", /Port 8883\/TCP .* is used by the boxes/);
    t.equal((await one.kubectl("get services second greedy foreign")).match(/<pending>/g)?.length, 3);
    await one.kubectl("delete service first greedy foreign");
    t.ok(await one.untilShown("get service second", new RegExp(SITE)));
  });

  await step("settings for DNS and the API server's names, and the Service kube-dns", async (t) => {
    const corefile = join(shop.directory, "Corefile");
    writeFileSync(corefile, `. {\nbind ${three.address}\nhosts {\n192.0.2.7 office.example.com\n}\n}`);
    await three.run(["sh", "-c", `coredns -conf ${corefile} > /dev/null 2>&1 &`]);
    const lookUp = (words: string) =>
      eventually(words, () => one.kubectl(`exec deployment/web -- nslookup -type=A ${words}`));
    t.match(await lookUp("printer.shop."), "192.0.2.9");
    t.match(await lookUp("office.example.com."), "192.0.2.7");
    t.match(
      await lookUp("kubernetes.default.svc.cluster.local. kube-dns.kube-system"),
      /Server:\s+kube-dns.*10\.43\.0\.10.*Address: 10\.43\.0\.1$/s,
    );
    t.match(await one.kubectl("--tls-server-name=shop.example.com get nodes"), "shop-1");
    await t.rejects(one.kubectl("--tls-server-name=other.example.com get nodes"), /certificate is valid for/);
  });

  await step("network-policy", (t) => checkNetworkPolicies(t, one));

  await step("a disabled add-on leaves nothing behind, and status says what it would serve", async (t) => {
    await one.apply(
      listOf({
        apiVersion: "networking.k8s.io/v1",
        kind: "NetworkPolicy",
        metadata: { name: "deny" },
        spec: { podSelector: {} },
      }),
    );
    await eventually("it is enforced", async () =>
      (await two.run(["nft", "list", "tables"])).includes("trivet-policy"),
    );
    for (const name of ["network-policy", "metrics"])
      t.equal(await one.trivet("addon", "disable", name), `The add-on ${name} is disabled.`);
    t.match(
      await eventually("the pods are reachable", () => shop.customer.ask(`http://${SITE}:8000/`)),
      /^web-/,
    );
    t.notMatch(await two.run(["nft", "list", "tables"]), "trivet-policy");
    await untilStatus(
      three,
      /The NetworkPolicy default\/deny has no effect .*\n +Run: trivet addon enable network-policy/,
    );
    await one.untilShown(
      "get clusterroles,apiservices -o name",
      /^(?!.*(?:trivet:\S*(?:metrics|network-policy)|metrics\.k8s\.io))/s,
    );
    await one.kubectl("delete networkpolicy/deny deployment/web");
    await one.trivet("addon", "enable", "metrics");
    t.match(await one.kubectl("top nodes"), "shop-1", "an enabled add-on works when the command returns");
  });

  await step("an unprivileged pod opens a serial port and a GPU, also after a reboot", async (t) => {
    await one.kubectl("create -n kube-system configmap typo --from-literal=typo=/dev/null/*");
    await one.kubectl("label -n kube-system configmap typo trivet.local/devices=true");
    t.equal(await one.trivet("addon", "enable", "gpu"), "The add-on devices is enabled.");
    t.ok(
      await one.untilShown(
        "get node shop-2 -o jsonpath={.status.allocatable}",
        /"nvidia.com\/gpu":"1".*"trivet.local\/serial":"1"/,
      ),
    );
    t.notMatch(await one.kubectl("describe node shop-2"), "trivet.local/dri", "the GPU is offered only once");
    await one.kubectl("label namespace default pod-security.kubernetes.io/enforce=restricted");
    for (const name of ["scanner.yaml", "gpu.yaml"])
      await one.apply(example(name).replace(/command: .*/, 'command: [sleep, "3600"]'));
    const check = async (): Promise<void> => {
      const inPod = (name: string, script: string) =>
        eventually(script, () => one.kubectl(`exec deployment/${name} -- sh -ec`, script));
      t.equal(
        await inPod("scanner", 'true <> "$TRIVET_SERIAL"; echo "$TRIVET_SERIAL $(id -u)"'),
        "/dev/ttyUSB0 1000",
      );
      t.equal(await inPod("gpu", "true <> /dev/nvidia0; cat /usr/lib/libcuda.so; id -u"), "library\n1000");
    };
    await check();
    await t.rejects(one.kubectl("exec deployment/gpu -- ls /dev/ttyUSB0"), /No such file/);
    await Promise.all(shop.boxes.map((box) => box.cutPower()));
    for (const box of shop.boxes) box.boot(...flags);
    await one.untilHealthy(3);
    await check();
    t.ok(
      await one.untilShown("get pods --no-headers", /^gpu-.* Running .*\nscanner-.* Running .*$/),
      "no rejected pod is left",
    );
    await two.run(["rm", "/dev/ttyUSB0"]);
    t.ok(
      await one.untilShown("get node shop-2 -o jsonpath={.status.allocatable}", /"trivet.local\/serial":"0"/),
    );
    await untilStatus(one, /default\/scanner-\S+ is waiting for a free trivet.local\/serial/);
    await one.kubectl("delete deployment scanner");
  });

  await step("an unprivileged pod writes to a raw disk", async (t) => {
    const disk = await one.run([
      "sh",
      "-ec",
      "truncate -s 16M /var/lib/raw; losetup --find --show /var/lib/raw",
    ]);
    t.teardown(() => one.run(["losetup", "--detach", disk]));
    await one.apply(example("raw-disk.yaml").replace(/path: \/dev\/disk\S+/, `path: ${disk}`));
    await eventually("it writes", () =>
      one.kubectl("exec deployment/recorder -- sh -ec", "echo recorded > /dev/disk; sync"),
    );
    t.equal(await one.run(["head", "-c", "8", disk]), "recorded");
    await one.kubectl("delete deployment recorder --cascade=foreground");
  });

  await step("the setting on one box replaces the commands' choices", async (t) => {
    await three.cutPower();
    three.boot(...flags, "--addons", "network-policy");
    await untilStatus(one, /^Add-ons: network-policy$/m);
    await t.rejects(one.trivet("addon", "enable", "metrics"), /The setting `addons` on shop-3/);
    await one.untilHealthy(3);
    await three.cutPower();
    three.boot(...flags);
    t.ok(await untilStatus(one, /^Add-ons: metrics, load-balancer, devices$/m));
  });
});
