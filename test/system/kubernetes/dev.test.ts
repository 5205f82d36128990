import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readdirSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import { VirtualNetwork } from "../network/virtual-network.ts";
import { eventually } from "./shop.ts";

const run = promisify(execFile);

t.test("trivet dev --kubernetes says what is missing, and how to get it", async (t) => {
  const dev = run(process.execPath, [BUNDLE, "dev", "--kubernetes", "--data", t.testdir()], {
    env: { PATH: "/nowhere" },
  });
  const isRoot = process.platform === "linux" && process.getuid?.() === 0;
  await t.rejects(dev, {
    code: 1,
    stderr: isRoot ? /Missing packages\. Run: apt-get install containerd runc/ : /needs root on Linux/,
  });
});

t.test("trivet dev --kubernetes runs three nodes, and leaves nothing behind", async (t) => {
  // It creates a bridge and turns on forwarding, so keep it off this machine's own network.
  const network = await VirtualNetwork.create(1, "192.168.9");
  const directory = mkdtempSync(join(tmpdir(), "trivet-dev-"));
  const enter = [`--net=${network.hosts[0]?.namespace}`];
  const sh = async (script: string): Promise<string> =>
    (await run("nsenter", [...enter, "sh", "-ec", script])).stdout;
  const devArgs = [process.execPath, BUNDLE, "dev", "--kubernetes", "--data"];
  const state = async (): Promise<unknown> => [
    await sh("ip -brief link; nft list ruleset; cat /proc/sys/net/ipv4/ip_forward"),
    // Other tests may create and delete their own namespaces meanwhile.
    readdirSync("/run/netns").filter((name) => !name.startsWith("trivet-test-")),
    readdirSync("/sys/fs/cgroup", { recursive: true }).filter((path) => path.includes("trivet-dev")),
  ];
  // Docker leaves the firewall in this state.
  await sh("iptables -P FORWARD DROP");
  const before = await state();
  const dev = spawn("nsenter", [...enter, ...devArgs, directory], { stdio: ["ignore", "pipe", "inherit"] });
  const closed = once(dev, "close");
  t.teardown(async () => {
    dev.kill();
    await closed;
    await network.remove();
    rmSync(directory, { recursive: true });
  });
  let printed = "";
  dev.stdout.on("data", (chunk) => {
    printed += chunk;
  });

  const [, kubectl = ""] = await eventually("it prints a line", async () =>
    /in half a minute: (.*)/.exec(printed),
  );
  await sh(`${process.execPath} ${BUNDLE} status --wait kubernetes --timeout 4m`);
  t.ok(
    await eventually("that line shows three nodes", async () =>
      /(?:node-\d +Ready.*\n){3}/.test(await sh(kubectl)),
    ),
  );
  t.match(await sh(`${kubectl} --context node-2`), "node-1");
  const [, pid] = /node-2 starting, process (\d+)/.exec(printed) ?? [];
  const inBox = `nsenter -t ${pid} -m -n -w ${process.execPath} ${BUNDLE}`;
  t.match(await sh(`${inBox} token create till && ${inBox} kubeconfig`), "current-context: site.address");
  t.match(await sh(`${kubectl} --server=https://10.77.0.50:6443`), "node-1", "at the site address");

  const other = spawn("nsenter", [...enter, ...devArgs, `${directory}/other`, "--nodes", "1"], {
    stdio: "ignore",
  });
  const otherClosed = once(other, "close");
  t.teardown(() => other.kill());
  const otherKubectl = kubectl.replace(directory, `${directory}/other`);
  t.ok(
    await eventually("a second cluster runs beside it", async () =>
      /node-1 +Ready.* 10\.77\.1\.1 /.test(await sh(`${otherKubectl} -o wide`)),
    ),
  );
  other.kill("SIGINT");
  await otherClosed;

  await sh(`${kubectl} > /dev/null; kill -KILL ${pid}`);
  t.ok(
    await eventually(
      "a dead box loses its cable",
      async () => /DOWN/.test(await sh("ip -brief link show trivet-dev0-2")),
      undefined,
      20,
    ),
  );
  dev.kill("SIGINT");
  t.strictSame(await closed, [0, null]);
  t.strictSame(await state(), before);
});
