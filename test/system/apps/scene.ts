import { cp } from "node:fs/promises";
import type { Test } from "tap";
import { type Desk, Office } from "../../harness/fleet/desk.ts";
import { needPrograms } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { writeBusyboxImage } from "../kubernetes/images.ts";
import { type Box, eventually, Shop } from "../kubernetes/shop.ts";
import { inNetwork, OFFICE, putBehindNat } from "../network/nat.ts";
import type { VirtualHost } from "../network/virtual-network.ts";

const COMMAND_MS = 1_200_000;
export const QUICKLY = ["--steps=100", "--soak=0s"];

/** Site 0421 with real Kubernetes behind NAT, and a head office with the fleet's own server. Site 0007 is enrolled, but has no box. */
export async function openScene(t: Pick<Test, "teardown">, names: readonly string[]) {
  const scene = await prepareScene(t, names, "0421", "0007");
  for (const box of scene.shop.boxes) scene.boot(box);
  await scene.box.untilHealthy(names.length);
  await scene.office.until("fleet status 0421", new RegExp(`boxes +${names.length}\n`));
  return scene;
}

/** Like `openScene`, but the boxes are off, and only `sites` are enrolled. */
export async function prepareScene(
  t: Pick<Test, "teardown">,
  names: readonly string[],
  ...sites: readonly string[]
) {
  needPrograms("helm", "skopeo");
  const shop = await Shop.open(names, 1);
  t.teardown(() => shop.close());
  const [outside, router] = shop.network.hosts.slice(-2) as [VirtualHost, VirtualHost];
  await putBehindNat(outside, router);
  for (const host of shop.network.hosts.slice(0, -2))
    await inNetwork(host, `ip route add ${OFFICE} via ${router.address}`);
  /** Resolves with the bytes that have crossed the router in both directions, including the headers of TCP, IP and Ethernet. */
  const countBytes = async (): Promise<number> => {
    const [{ stats64 }] = JSON.parse((await inNetwork(router, "ip -json -statistics link show wan")).stdout);
    return stats64.rx.bytes + stats64.tx.bytes;
  };
  const office = await Office.openAt(
    t,
    { address: OFFICE, enter: outside.enter, timeoutMs: COMMAND_MS },
    ...sites,
  );
  await office.server.startRegistry();
  await cp(office.path("secrets/artifact.key.pem"), office.path("keys/shop.pem"));
  const boot = (box: Box, bytesPerS = 100_000_000) =>
    box.boot(
      "--site-file",
      office.path("secrets/0421.site"),
      "--artifact-keys",
      office.path("keys"),
      `--update-rate=${bytesPerS}`,
    );
  const [box] = shop.boxes as [Box];
  const ask = async (port: number, path = "/") =>
    (await shop.customer.ask(`http://${box.address}:${port}${path}`, { timeoutMs: 5_000 })).trim();
  const untilAnswer = (port: number, wanted: string) =>
    eventually(`port ${port} answers ${wanted}`, async () => {
      const answer = await ask(port);
      if (answer !== wanted) throw new Error(answer);
      return true;
    });
  return { shop, office, box, boot, ask, untilAnswer, countBytes };
}

/** Gives a desk the chart `menu` and its image. Resolves with a function that deploys them with further flags. */
export async function prepareMenu(t: Pick<Test, "comment">, desk: Desk) {
  await cp(projectPath("test/system/apps/menu"), desk.path("menu"), { recursive: true });
  writeBusyboxImage(desk.path("menu.tar"), "shop.example/menu:1", "1");
  return async (...flags: readonly string[]) => {
    const { code, stdout, stderr } = await desk.try("app deploy menu menu.tar", ...flags);
    t.comment(`$ trivet app deploy menu menu.tar ${flags.join(" ")}\n${stderr}${stdout}`);
    return { code, output: stderr + stdout };
  };
}

export async function seal(desk: Desk, app: string, input: string): Promise<string> {
  const { code, stdout, stderr } = await runTrivet(["app", "seal", app], { ...desk.options, input });
  if (code !== 0) throw new Error(stderr);
  return stdout.trim();
}
