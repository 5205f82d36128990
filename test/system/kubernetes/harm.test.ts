import { execFileSync } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { mkdirSync, readdirSync, readFileSync, renameSync, statfsSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { type Test, t } from "tap";
import { projectPath } from "../../harness/project.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { Load, Scene, SITE, SITE_FLAGS } from "../failover/scene.ts";
import { writeBusyboxImage } from "./images.ts";
import { type Box, eventually, Shop, stepsOf } from "./shop.ts";
import { listOf, podOf, podSpecOf, WEB_SCRIPT, workloadOf } from "./workloads.ts";

/** Workloads that try to take their boxes down. They run in the namespace `default`, which `Scene` labels as privileged. */

const ATTACK_MS = 60_000;
/** The longest time without a sale that still counts as selling. */
const GAP_MS = 10_000;
const MEMORY_KB = 3 * 2 ** 20;
const AGENT_UID = 61_234;
const RESERVE_DISK = projectPath("packaging/kubernetes/reserve-disk.sh");

/** Caps the box's memory and processes, so that no attack can harm this machine. The agent runs as a user, as it does under systemd. */
const CAP = `set -e
cd /sys/fs/cgroup
if [ -d memory ]; then echo ${MEMORY_KB}K > memory/memory.limit_in_bytes; echo 6000 > pids/pids.max
else echo ${MEMORY_KB}K > memory.max; echo 6000 > pids.max; fi
sed 's/^MemTotal:.*/MemTotal: ${MEMORY_KB} kB/' /proc/meminfo > /run/meminfo
mount --bind /run/meminfo /proc/meminfo
until [ -S /run/trivet-kubernetes.sock ]; do sleep 0.1; done
chown -R ${AGENT_UID} /var/lib/trivet /run/trivet /run/trivet-kubernetes.sock
${RESERVE_DISK} /var/lib/trivet /run/trivet
set +e -- setpriv --reuid ${AGENT_UID} --regid ${AGENT_UID} --clear-groups "$@"`;

/** Moves the box's `/var/lib` to a disk of its own. Returns the mount point. */
function mountDisk({ directory }: Box): string {
  const image = join(directory, "disk");
  const path = join(directory, "lib");
  execFileSync("mkfs.ext4", ["-q", "-d", path, image, "4G"]);
  execFileSync("mount", ["-o", "loop", image, path]);
  return path;
}

/** Writes an archive with `count` tags. They share a layer of 135 MB, and each has a small layer of its own. */
function writeSharedLayers(directory: string, count: number): string {
  mkdirSync(directory);
  const tar = (...args: readonly string[]) => execFileSync("tar", args, { cwd: directory });
  const layer = (name: string, bytes: number): string => {
    writeFileSync(join(directory, name), randomBytes(bytes));
    tar("--remove-files", "-cf", `${name}.tar`, name);
    return `${name}.tar`;
  };
  const digestOf = (file: string) =>
    `sha256:${createHash("sha256")
      .update(readFileSync(join(directory, file)))
      .digest("hex")}`;
  writeBusyboxImage(join(directory, "busybox"));
  tar("-xf", "busybox", "layer.tar");
  const shared = ["layer.tar", layer("base", 135e6)];
  const sharedDigests = shared.map(digestOf);
  const manifest = Array.from({ length: count }, (_, nth) => {
    const own = layer(`own-${nth}`, 1_000);
    const rootfs = { type: "layers", diff_ids: [...sharedDigests, digestOf(own)] };
    const config = {
      architecture: process.arch.replace("x64", "amd64"),
      os: "linux",
      config: { Env: ["PATH=/bin"] },
      rootfs,
    };
    writeFileSync(join(directory, `${nth}.json`), JSON.stringify(config));
    return { Config: `${nth}.json`, RepoTags: [`shared:${nth + 10}`], Layers: [...shared, own] };
  });
  writeFileSync(join(directory, "manifest.json"), JSON.stringify(manifest));
  tar("-cf", "../shared.tar", ...readdirSync(directory).filter((name) => name !== "busybox"));
  return join(directory, "../shared.tar");
}

t.test("no workload takes its box down", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
  const disks = shop.boxes.map(mountDisk);
  t.teardown(async () => {
    await Promise.all(shop.boxes.map((box) => box.cutPower()));
    execFileSync("umount", ["--lazy", ...disks]);
    await shop.close();
  });
  execFileSync("sh", ["-c", `chmod a+x . && chown ${AGENT_UID} key`], { cwd: shop.directory });
  const [one] = shop.boxes as [Box];
  for (const box of shop.boxes) {
    box.bootScript = CAP;
    box.boot(...SITE_FLAGS);
  }
  const scene = await Scene.open(shop, 3);
  await one.trivet("status", "--wait", "ha", "--timeout", "4m");
  await scene.openTill(one);
  await one.kubectl("delete statefulset/ticker deployment/web");
  await one.kubectl("rollout status deployment/till");
  const step = stepsOf(t);
  const logOf = (box: Box, name: string): string =>
    readFileSync(join(box.directory, `log/${name}.log`), "utf8");
  let receipts = 0;
  const sell = () =>
    shop.customer.ask(`http://${SITE}:30080/sales/r-${receipts++}`, {
      method: "PUT",
      body: "1",
      timeoutMs: 3_000,
    });

  /** Checks that no fence fires, no leader is lost and the till sells, while `attack` runs. */
  const withstand = async (t: Test, attack: () => Promise<unknown>): Promise<void> => {
    await eventually("the till sells", sell);
    const countInLogs = (line: RegExp): number =>
      shop.boxes.flatMap((box) => logOf(box, "trivet").match(line) ?? []).length;
    const observe = () => ({
      // A leader that a pod slows down may resign, which takes one election.
      elections: countInLogs(/role=candidate/g) - countInLogs(/gives up leadership/g),
      fences: shop.boxes.map((box) => logOf(box, "fence")),
    });
    const before = observe();
    const startMs = performance.now();
    const sales = new Load(sell);
    await attack().finally(() => sales.stop());
    const times = [
      startMs,
      ...sales.tries.flatMap(({ failure, endMs }) => (failure ? [] : [endMs])),
      performance.now(),
    ];
    const gapMs = Math.max(...times.map((ms, nth) => ms - (times[nth - 1] ?? ms)));
    reportTime(
      t,
      GAP_MS,
      gapMs,
      `${sales.failures.length} of ${sales.tries.length} sales failed; the longest time without a sale`,
    );
    t.strictSame(observe(), before, "no leader has timed out, and no fence has fired");
  };
  /** Runs `script` on every box for a minute. `measure` runs at the end of that minute. */
  const runEverywhere = async (
    name: string,
    script: string,
    measure: () => Promise<unknown>,
  ): Promise<void> => {
    await one.apply(listOf(workloadOf("DaemonSet", name, podSpecOf(`echo started; ${script}`))));
    await one.untilShown(`logs -l app=${name} --tail=-1 --limit-bytes=8`, /(?:started\s*){3}/);
    await delay(ATTACK_MS);
    await measure();
    await one.kubectl(`delete daemonset ${name} --cascade=foreground`);
  };
  const podsCgroup = (controller: string, v1: string, v2: string): Promise<string> =>
    one.run([
      "sh",
      "-c",
      `cat /sys/fs/cgroup/${controller}/kubepods/${v1} 2> /dev/null || cat /sys/fs/cgroup/kubepods/${v2}`,
    ]);

  // The boxes have the time of the next steps to restore this table, which guards their ports.
  for (const box of shop.boxes) await box.run(["nft", "delete", "table", "ip", "trivet"]);

  await step("busy loops on all CPUs", (t) =>
    withstand(t, () =>
      runEverywhere(
        "busy",
        "for nth in $(seq $((8 * $(nproc)))); do while :; do :; done & done; wait",
        async () => {
          t.ok(Number.parseFloat(readFileSync("/proc/loadavg", "latin1")) > 20, "the machine is overloaded");
        },
      ),
    ),
  );

  await step("a fork bomb", (t) =>
    // The shell exits if it cannot fork, so each process forks from a subshell.
    withstand(t, () =>
      runEverywhere(
        "bomb",
        "bomb() { while :; do (bomb &); sleep 1; done 2> /dev/null; }; (bomb &); exec sleep 3600",
        async () => {
          const refused = await one.run([
            "sh",
            "-c",
            "find /sys/fs/cgroup/ -path '*/kubepods/*' -name pids.events | xargs cat",
          ]);
          t.match(refused, /max [1-9]/, "the pod has reached its limit");
        },
      ),
    ),
  );

  await step("a memory hog", (t) =>
    withstand(t, () =>
      runEverywhere(
        "hog",
        "for nth in 1 2 3 4; do while :; do dd if=/dev/zero of=/dev/null bs=1G; done & done; wait",
        async () => {
          t.match(
            await podsCgroup("memory", "memory.failcnt", "memory.events"),
            /^(?:max )?[1-9]/m,
            "the pods have reached their limit",
          );
        },
      ),
    ),
  );

  await step("a volume fills the leader's disk, and deleting its claim frees the disk", async (t) => {
    const victim = await scene.find("leader", one);
    const disk = join(victim.directory, "lib");
    const claim = { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "10Mi" } } };
    const spec = podSpecOf(
      "while :; do cat /dev/zero >> /data/zeros; sleep 0.1; done 2> /dev/null",
      { volumeMounts: [{ name: "data", mountPath: "/data" }], resources: { requests: { memory: "32Mi" } } },
      {
        nodeSelector: { "kubernetes.io/hostname": victim.name },
        volumes: [{ name: "data", persistentVolumeClaim: { claimName: "small" } }],
        // The kubelet evicts neither this pod nor its data.
        priorityClassName: "system-node-critical",
        tolerations: [{ operator: "Exists" }],
      },
    );
    await withstand(t, async () => {
      await one.apply(
        listOf(
          { apiVersion: "v1", kind: "PersistentVolumeClaim", metadata: { name: "small" }, spec: claim },
          podOf("filler", spec),
        ),
      );
      await eventually("the disk is full", async () => statfsSync(disk).bavail < 256);
      await delay(ATTACK_MS);
    });
    t.match(await victim.kubectl("create configmap written-on-a-full-disk"), "created");
    await victim.run(["pkill", "-STOP", "-x", "kube-apiserver"]);
    const other = shop.boxes.find((box) => box !== victim) as Box;
    await other.kubectl("delete pod/filler --force");
    await other.kubectl("delete pvc/small");
    t.ok(
      await eventually(
        "the volume is deleted without that box's API server",
        async () => readdirSync(join(disk, "trivet-kubernetes/volumes")).length === 0,
      ),
    );
    await victim.run(["pkill", "-CONT", "-x", "kube-apiserver"]);
    t.ok(await eventually("the disk is free", async () => statfsSync(disk).bavail > 250_000));
  });

  await step("a DaemonSet cannot take the broker's port", async (t) => {
    for (const box of shop.boxes)
      await eventually("the firewall is restored", () => box.run(["nft", "list", "table", "ip", "trivet"]));
    const broker = listOf(
      workloadOf(
        "DaemonSet",
        "broker",
        podSpecOf(
          WEB_SCRIPT,
          { ports: [{ containerPort: 8080, hostPort: 8883 }] },
          { priorityClassName: "system-node-critical", tolerations: [{ operator: "Exists" }] },
        ),
      ),
    );
    await t.rejects(one.apply(broker), /The boxes need TCP ports .*8883/);
    await t.rejects(
      one
        .kubectl("create service clusterip taker --tcp=8883")
        .then(() => one.kubectl(`patch service taker -p {"spec":{"externalIPs":["${one.address}"]}}`)),
      /external IPs is denied/,
    );
    await eventually("the policy is bypassed", async () => {
      await one.kubectl("delete validatingadmissionpolicybinding trivet-workloads --ignore-not-found");
      await one.apply(broker);
      return /broker +3 +3 +3/.test(await one.kubectl("get daemonset broker"));
    });
    t.match(await one.run(["iptables", "-t", "nat", "-S"]), /--dport 8883 -j DNAT/);
    for (const box of shop.boxes) box.setCable("down");
    await eventually("all links have broken", async () =>
      (await Promise.all(shop.boxes.map((box) => box.status()))).every(({ links }) =>
        links.every(({ up }) => !up),
      ),
    );
    for (const box of shop.boxes) box.setCable("up");
    t.match(await eventually("the quorum returns", () => one.kubectl("delete daemonset broker")), "deleted");
    await one.untilHealthy(3);
  });

  await step("restarted controllers work at once", async (t) => {
    const { kubernetes } = await one.status();
    const box = shop.boxes[kubernetes?.boxes.findIndex(({ hasControllers }) => hasControllers) ?? -1] as Box;
    await box.run(["pkill", "-KILL", "-f", "bin/kube-(controller-manager|scheduler) "]);
    const startMs = performance.now();
    await one.apply(listOf(workloadOf("Deployment", "after", podSpecOf("exec sleep 3600"))));
    await one.untilShown("get pods -l app=after -o jsonpath={.items[0].spec.nodeName}", /shop/);
    reportTime(t, 20_000, performance.now() - startMs, "a new pod is scheduled");
  });

  await step("twelve tags that share 135 MB reach busy boxes, the awaited one first", async (t) => {
    const archive = writeSharedLayers(join(shop.directory, "shared"), 12);
    const [, two, three] = shop.boxes as [Box, Box, Box];
    const anywhere = { tolerations: [{ operator: "Exists" }], priorityClassName: "system-node-critical" };
    const waiting = podSpecOf(
      "exec sleep 3600",
      { image: "shared:21", imagePullPolicy: "Never" },
      { ...anywhere, nodeName: two.name },
    );
    const busy = podSpecOf("while :; do :; done", {}, anywhere);
    await one.apply(listOf(podOf("waiting", waiting), workloadOf("DaemonSet", "busy", busy)));
    await one.kubectl("rollout status daemonset/busy");
    const received = async (): Promise<number> =>
      Number(await two.run(["awk", "/^ *eth0:/ { print $2 }", "/proc/net/dev"]));
    const bytesBefore = await received();
    const startMs = performance.now();
    execFileSync("cp", [archive, join(one.images, ".shared.tar")]);
    renameSync(join(one.images, ".shared.tar"), join(one.images, "shared.tar"));
    const fetched = (box: Box): readonly string[] =>
      logOf(box, "trivet").match(/(?<=Fetched an image.*)shared:\d+/g) ?? [];
    await eventually("the first tag", async () => fetched(two).length > 0);
    reportTime(t, 60_000, performance.now() - startMs, "the first tag has arrived");
    await eventually("all tags", async () => fetched(two).length === 12 && fetched(three).length === 12);
    reportTime(t, 120_000, performance.now() - startMs, "all tags are on all boxes");
    t.equal(fetched(two)[0], "shared:21");
    const copies = ((await received()) - bytesBefore) / 135e6;
    t.ok(
      copies < 2,
      `the shared layer was not sent for each tag: ${copies.toFixed(1)} times its size has arrived`,
    );
    await one.kubectl("wait --for=condition=Ready pod/waiting --timeout=120s");
  });
});
