import { execFile } from "node:child_process";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { t } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { needPrograms } from "../../harness/programs.ts";
import type { VirtualHost } from "../network/virtual-network.ts";
import { type Box, eventually, Shop } from "./shop.ts";
import { listOf, podOf, podSpecOf } from "./workloads.ts";

needPrograms("mosquitto_pub");

const SITE_ADDRESS = "10.77.0.200";

t.test("devices and the operator reach a site that runs Kubernetes", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
  t.teardown(() => shop.close());
  const [one] = shop.boxes as [Box];
  const { address, enter } = shop.network.hosts.at(-1) as VirtualHost;
  const outside = async (...command: readonly string[]): Promise<string> => {
    const [program = "", ...args] = [...enter, ...command];
    return (await promisify(execFile)(program, args, { cwd: shop.directory, timeout: 90_000 })).stdout;
  };
  const trivet = (...args: readonly string[]) => outside(process.execPath, BUNDLE, ...args);
  const broker = await Mosquitto.start({ address, enter, port: 1884, users: null });
  t.teardown(() => broker.end());
  await trivet("fleet", "init", "shop", "--broker", broker.url);
  await trivet("site", "create", "0421");
  const flags = [
    "--site-file",
    join(shop.directory, "secrets/0421.site"),
    "--site-address",
    `${SITE_ADDRESS}/24`,
  ];
  for (const box of shop.boxes) box.boot(...flags, "--device-mqtt", "0.0.0.0:1883");
  await one.untilHealthy(3);
  await one.trivet("status", "--wait", "ha", "--timeout", "4m");

  await t.test("the operator reads a pod's log through the tunnel", async (t) => {
    const kubectl = (...words: readonly string[]) =>
      outside(process.execPath, BUNDLE, "--site", "0421", "--node", "shop-2", "kubectl", ...words);
    await eventually("the pod is created", () =>
      one.apply(listOf(podOf("till", podSpecOf("echo out of paper; sleep 3600")))),
    );
    await one.untilShown("get pod till", /Running/);
    t.equal(await eventually("the log", () => kubectl("logs", "till")), "out of paper\n");
    await t.rejects(kubectl("logs", "missing"), /pods "missing" not found/);
  });

  await t.test(
    "a session at the site address survives a power cut of the box that has that address",
    async (t) => {
      const token = await one.trivet("token", "create", "fridge", "--role", "writer", "--topics", "fridge/#");
      await writeFile(join(shop.directory, "ca.pem"), await one.trivet("key", "show", "--ca"));
      const flags = ["-h", SITE_ADDRESS, "-p", "1883", "--cafile", "ca.pem", "-t", "fridge/1", "-q", "1"];
      const device = (program: string, ...more: readonly string[]) =>
        outside("timeout", "10", program, ...flags, "-u", "any", "-P", token, ...more);
      await eventually("a subscription", () => device("mosquitto_sub", "-c", "-i", "screen", "-E"));
      await t.rejects(outside("mosquitto_pub", ...flags, "-m", "no token"), /not authorised/);
      await device("mosquitto_pub", "-m", "before");
      const addresses = await Promise.all(shop.boxes.map((box) => box.run(["ip", "address"])));
      await shop.boxes[addresses.findIndex((text) => text.includes(`${SITE_ADDRESS}/`))]?.cutPower();
      await eventually("another box takes a message", () => device("mosquitto_pub", "-m", "after"));
      t.equal(await device("mosquitto_sub", "-c", "-i", "screen", "-C", "2"), "before\nafter\n");
    },
  );
});
