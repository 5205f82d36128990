import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { ARCH, makeKubernetesPackage } from "../harness/archives.ts";
import { KEY_FILE } from "../harness/bundle.ts";
import { pathOf } from "../harness/programs.ts";
import { DEADLINE_MS } from "../harness/until.ts";
import { type DebianHost, DebianHosts } from "./hosts/debian-hosts.ts";
import { BUSYBOX, writeBusyboxImage } from "./kubernetes/images.ts";
import { eventually } from "./kubernetes/shop.ts";
import { listOf, podOf, podSpecOf } from "./kubernetes/workloads.ts";
import { buildBoxPackages } from "./release.ts";

/** Resolves with the paths of all three packages: those of the release in `TEST_RELEASE`, or else new ones with this machine's programs. */
async function findPackages(directory: string): Promise<readonly string[]> {
  const release = process.env["TEST_RELEASE"];
  if (!release) return [...(await buildBoxPackages()), (await makeKubernetesPackage(directory, pathOf)).path];
  const wanted = RegExp(`^trivet(?:-node|-kubernetes)?_.*_(?:all|${ARCH})\\.deb$`);
  return readdirSync(release).flatMap((name) => (wanted.test(name) ? join(release, name) : []));
}

// The first run builds a Debian system.
t.setTimeout(20 * DEADLINE_MS);

t.test("a Debian box with Trivet's packages runs a pod", async (t) => {
  const directory = t.testdir();
  const packages = await findPackages(join(directory, "build"));
  writeBusyboxImage(join(directory, "busybox.tar"));
  const machines = await DebianHosts.boot(1, "trixie+kubernetes");
  t.teardown(() => machines.end());
  const [box] = machines.hosts as [DebianHost];
  const sh = (script: string) => box.run("sh", "-ec", script);
  await box.put(join(directory, "busybox.tar"), "root/busybox.tar");
  await box.write("etc/credstore/trivet-key", readFileSync(KEY_FILE, "utf8"));
  // Kubernetes 1.35 turns this gate on.
  for (const name of ["kube-apiserver", "kubelet"])
    await box.write(`etc/default/trivet-${name}`, "MORE_FLAGS=--feature-gates=ImageVolume=true\n");

  await box.install(...packages);
  await sh("trivet status --wait kubernetes --timeout 4m");
  t.equal(await sh("wg show trivet-wg listen-port"), "6445\n");
  await sh("trivet image import /root/busybox.tar");
  // An image volume needs containerd 2.
  const volumes = [{ name: "image", image: { reference: BUSYBOX } }];
  const mounts = { volumeMounts: [{ name: "image", mountPath: "/image" }] };
  const spec = podSpecOf("/image/bin/echo hello from a pod", mounts, { volumes, restartPolicy: "Never" });
  await box.write("root/hello.json", listOf(podOf("hello", spec)));
  await eventually("the pod is accepted", () => sh("trivet kubectl apply -f /root/hello.json"));
  const log = await eventually(
    "the pod has run",
    async () => (await sh("trivet kubectl logs hello")) || null,
  );
  t.equal(log, "hello from a pod\n");
});
