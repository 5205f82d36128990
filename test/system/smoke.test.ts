import { readFileSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { makeKubernetesPackage } from "../harness/archives.ts";
import { KEY_FILE, makePackage } from "../harness/bundle.ts";
import { pathOf } from "../harness/programs.ts";
import { type DebianHost, DebianHosts } from "./hosts/debian-hosts.ts";
import { BUSYBOX, writeBusyboxImage } from "./kubernetes/images.ts";
import { eventually } from "./kubernetes/shop.ts";

t.test("a Debian box with both packages runs a pod", async (t) => {
  const directory = t.testdir();
  const kubernetes = await makeKubernetesPackage(join(directory, "build"), pathOf);
  writeBusyboxImage(join(directory, "busybox.tar"));
  const machines = await DebianHosts.boot(1, "trixie+kubernetes");
  t.teardown(() => machines.end());
  const [box] = machines.hosts as [DebianHost];
  const sh = (script: string) => box.run("sh", "-ec", script);
  await box.put(makePackage("deb"), "root/trivet.deb");
  await box.put(kubernetes.path, "root/trivet-kubernetes.deb");
  await box.put(join(directory, "busybox.tar"), "root/busybox.tar");
  await box.write("etc/credstore/trivet-key", readFileSync(KEY_FILE, "utf8"));

  await sh("apt-get install -y --no-install-recommends /root/*.deb");
  await sh("trivet status --wait kubernetes --timeout 4m");
  await sh("trivet image import /root/busybox.tar");
  await sh(`trivet kubectl create job hello --image ${BUSYBOX} -- echo hello from a pod`);
  const log = await eventually(
    "the pod has run",
    async () => (await sh("trivet kubectl logs job/hello")) || null,
  );
  t.equal(log, "hello from a pod\n");
});
