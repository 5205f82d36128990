import { mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { pathOf } from "../../harness/programs.ts";
import { serveImage, writeBusyboxImage } from "./images.ts";
import { type Box, eventually, Shop } from "./shop.ts";
import { listOf, podOf, podSpecOf } from "./workloads.ts";

/** Shell lines that run before the real programs. Files in a box's `/var/lib` turn their faults on. */
const WRAPPERS = {
  kubelet: `[ "$1" = --version ] && cat /var/lib/version 2> /dev/null && exit
[ ! -e /var/lib/flag ] || set -- "$@" "$(cat /var/lib/flag)"
# Kubernetes 1.35 turns this gate on.
set -- "$@" --feature-gates=KubeletEnsureSecretPulledImages=true`,
  nft: "[ ! -e /var/lib/no-nft ] || { echo 'Error: out of order' >&2; exit 1; }",
};
const CHECKPOINTS = ["cpu_manager", "memory_manager", "dra_manager", "allocated_pods", "actuated_pods"];

t.test("troubles of a box that nobody logs in to", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2", "spare"]);
  t.teardown(() => shop.close());
  const bin = join(shop.directory, "bin");
  mkdirSync(bin);
  for (const [name, lines] of Object.entries(WRAPPERS))
    writeFileSync(join(bin, name), `#!/bin/sh\n${lines}\nexec ${pathOf(name)} "$@"\n`, { mode: 0o755 });
  process.env["PATH"] = `${bin}:${process.env["PATH"]}`;
  const [one, two, spare] = shop.boxes as [Box, Box, Box];
  for (const box of [one, two]) box.boot();
  await one.untilHealthy(2);
  await eventually("pods can be created", () => one.kubectl("get serviceaccount default"));

  const fileOf = (box: Box, name: string): string => join(box.directory, "lib", name);
  /** Runs a pod on `two`, and resolves with the file `/version` of its image. */
  const runPod = async (name: string, image: string, more: object = {}): Promise<string> => {
    const spec = podSpecOf("cat /version; echo; sleep 1d", { image }, { nodeName: two.name, ...more });
    await one.apply(listOf(podOf(name, spec)));
    return one.untilShown(`logs ${name}`, /./);
  };
  const untilStatus = (wanted: RegExp): Promise<string> =>
    eventually(`the status shows ${wanted}`, async () => {
      const shown = (await one.status()).problems.map(({ text }) => text).join("\n");
      if (wanted.test(shown)) return shown;
      throw new Error(shown);
    });

  await t.test("a pulled image starts offline after its pull Secret was replaced", async (t) => {
    const registry = await serveImage(two, "private");
    const runAs = async (user: string): Promise<string> => {
      const login = `--docker-server=localhost:5000 --docker-username=${user} --docker-password=${user}`;
      await one.kubectl(`create secret docker-registry ${user} ${login}`);
      return runPod(user, registry.image, { imagePullSecrets: [{ name: user }] });
    };
    await runAs("old");
    await registry.stop();
    t.equal(await runAs("new"), "private");
  });

  await t.test("an image that another box has imported starts by its digest", async (t) => {
    const repository = "shop.example:5000/till";
    const archive = join(shop.directory, "till.tar");
    writeBusyboxImage(archive, `${repository}:2`, "imported");
    await one.trivet("image", "import", archive);
    const [, digest] = /till:2 +\S+ +(\S+)/.exec(await one.listImages()) ?? [];
    t.equal(await runPod("digest", `${repository}@${digest}`), "imported");
    t.equal(await runPod("tag-and-digest", `${repository}:2@${digest}`), "imported");
  });

  await t.test("status names a NetworkPolicy that nft fails to install", async (t) => {
    writeFileSync(fileOf(two, "no-nft"), "");
    t.teardown(() => rmSync(fileOf(two, "no-nft")));
    const spec = { podSelector: {}, policyTypes: ["Ingress"] };
    const metadata = { name: "closed" };
    await one.apply(listOf({ apiVersion: "networking.k8s.io/v1", kind: "NetworkPolicy", metadata, spec }));
    t.ok(await untilStatus(/shop-2: The NetworkPolicy default\/closed is not enforced.*out of order/));
  });

  await t.test("a spare that is two minor versions away waits for the right package", async (t) => {
    writeFileSync(fileOf(spare, "version"), "Kubernetes v1.36.0\n");
    spare.boot();
    await untilStatus(/spare: Kubernetes 1\.36 cannot join shop-\d, which runs 1\.34/);
    await t.rejects(spare.run(["pgrep", "-x", "kube-apiserver"]), { code: 1 });
    writeFileSync(fileOf(spare, "version"), "Kubernetes v1.35.0\n");
    await spare.restartAgent();
    await one.untilHealthy(3);
    t.ok(await untilStatus(/different versions of Kubernetes: 1\.34 on shop-1, shop-2; 1\.35 on spare/));
  });

  await t.test("status gives the last error of a component that keeps restarting", async (t) => {
    writeFileSync(fileOf(two, "flag"), "--no-such-flag");
    t.teardown(() => rmSync(fileOf(two, "flag")));
    await two.run(["pkill", "-x", "kubelet"]);
    t.ok(await untilStatus(/shop-2: kubelet keeps restarting.*unknown flag: --no-such-flag/));
  });

  await t.test("a box repairs the kubelet's damaged checkpoints", async (t) => {
    await two.cutPower();
    const paths = CHECKPOINTS.map((name) => fileOf(two, `kubelet/${name}_state`));
    for (const [nth, path] of paths.entries()) writeFileSync(path, "\0".repeat(nth));
    two.boot();
    await eventually("the file is rewritten", async () => readFileSync(paths[0] ?? "").length > 0);
    await one.untilHealthy(3);
    t.equal(await runPod("repaired", "shop.example:5000/till:2"), "imported");
  });
});
