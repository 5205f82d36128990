import { execFile, spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { dirname, join } from "node:path";
import { promisify } from "node:util";
import { type Test, t } from "tap";
import { BUNDLE } from "../../harness/bundle.ts";
import { needPrograms } from "../../harness/programs.ts";
import { eventually } from "../kubernetes/shop.ts";

needPrograms("arping");

/** Tests `fence.sh` on its own, in namespaces. The pods are plain processes in directories named like the kubelet's cgroups. */

const FENCE = join(dirname(BUNDLE), "fence.sh");
const BOOT = `
mount -t tmpfs none /run; mount -t tmpfs none /sys/fs/cgroup
mkdir /run/trivet /run/trivet-kubernetes; touch /run/trivet-kubernetes/box.json; cp /bin/sleep /run/kubelet
ip link add eth0 up type veth peer name far; ip link set far up; ip address add 10.0.0.1/24 dev eth0
while :; do bash "$0" > /run/log 2>&1; done &
echo; while :; do sleep 1000; done`;

async function boot(t: Test) {
  const flags = ["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"];
  const box = spawn("setpriv", ["--pdeathsig", "KILL", "unshare", ...flags, "sh", "-c", BOOT, FENCE]);
  t.teardown(() => box.kill("SIGKILL"));
  await once(box.stdout, "data");
  const enter = [`--target=${box.pid}`, "--mount", "--net", `--pid=/proc/${box.pid}/ns/pid_for_children`];
  const sh = async (script: string): Promise<string> =>
    (
      await promisify(execFile)("nsenter", [...enter, "bash", "-c", script], { timeout: 60_000 })
    ).stdout.trim();
  const until = (script: string) => eventually(script, () => sh(script), 60_000, 50);
  return {
    sh,
    until,
    /** Resolves with the lease's line. */
    allow: (file: string, seconds: number, words = "") =>
      sh(
        `read now _ < /proc/uptime; echo $((10#\${now/./} + ${100 * seconds})) ${words} | tee /run/new; mv /run/new /run/trivet/${file}.lease`,
      ),
    /** Starts a pod and resolves with its PID. Its `cgroup.procs` is emptied when it exits, as the kernel would do. */
    startPod: (cgroup: string) =>
      sh(`d=/sys/fs/cgroup/${cgroup}; mkdir -p $d; (sleep 1000 & echo $! > $d/cgroup.procs; echo $! > $d/pid; wait; : > $d/cgroup.procs) &> /dev/null &
          until [ -s $d/pid ]; do sleep 0.01; done; cat $d/pid`),
    startKubelet: () => sh(`bash ${FENCE} /run/kubelet 1000 &> /dev/null & echo $!`),
  };
}

t.jobs = 3;

t.test("when the lease expires, the kubelet and all pods that are not exempt are killed", async (t) => {
  const { sh, until, allow, startPod, startKubelet } = await boot(t);
  const cgroupsOf = (uid: string) => [
    `memory/kubepods/burstable/pod${uid}/container`,
    `kubepods.slice/kubepods-pod${uid.replaceAll("-", "_")}.slice/cri-containerd-1.scope`,
  ];
  const uid = randomUUID();
  const spared = await Promise.all([...cgroupsOf(uid), "system.slice/ssh.service"].map(startPod));
  const exclusive = await Promise.all(cgroupsOf(randomUUID()).map(startPod));
  const kubelet = await startKubelet();
  t.equal(await sh(`cat /proc/${kubelet}/comm`), "bash", "no kubelet starts without a lease");
  await allow("pods", 1_000, uid);
  await until(`grep kubelet /proc/${kubelet}/comm`);
  await sh(`kill -0 ${exclusive.join(" ")}`);

  await until(`grep "^${await allow("pods", 3, uid)}" /run/trivet-fence/pods.lease`);
  // The agent exits, and the fence crashes.
  await sh("rm -r /run/trivet; pkill -KILL -f '^bash .*fence.sh$'");
  for (const pid of [kubelet, ...exclusive]) await until(`! kill -0 ${pid}`);
  t.equal(await sh(`for pid in ${spared.join(" ")}; do kill -0 $pid && echo -n +; done`), "+++");
  t.match(await until("grep . /run/log"), /^Lease expired[^\n]*$/);
  const late = await startPod(cgroupsOf(randomUUID())[0] ?? "");
  t.equal(await until(`! kill -0 ${late}`), "", "so is a pod that was still starting");

  const next = await startKubelet();
  await sh("mkdir /run/trivet");
  await allow("pods", 1_000);
  t.ok(await until(`grep kubelet /proc/${next}/comm`));
});

t.test("the address comes and goes with its lease", async (t) => {
  const { sh, until, allow } = await boot(t);
  await allow("address", 1_000, "10.0.0.50 eth0");
  await until("ip address | grep 10.0.0.50/32");
  await sh("echo 0 > /run/trivet/address.lease");
  await until("! ip address | grep 10.0.0.50");
  await allow("address", 4, "10.0.0.50 eth0");
  await until("ip address | grep 10.0.0.50/32");
  await sh("pkill -STOP -f '^bash .*fence.sh$'");
  await until("! ip address | grep 10.0.0.50");
  t.match(await sh("ip address"), "10.0.0.1/24", "even if the fence hangs; the box's own address stays");
});

t.test("it does not touch an address that is in use, and follows no link", async (t) => {
  const { sh, until, allow } = await boot(t);
  await sh("ip address add 10.0.0.2/32 dev eth0; ip route add default via 10.0.0.254");
  const list = "ip -4 -oneline address; ip route";
  const before = await sh(list);
  const orders = ["10.0.0.1", "10.0.0.2", "10.0.0.254", "10.0.0.255", "8.8.8.8"].map(
    (each) => `${each} eth0`,
  );
  for (const order of [...orders, "10.0.0.1 far"]) {
    await allow("address", 1_000, order);
    await until(`grep -e "^${order.replace(" ", " .* ")}" -e 'valid_lft [0-9]' /run/log <(ip address)`);
  }
  await allow("address", 1_000, "10.0.0.50 eth0");
  await until("ip address | grep 10.0.0.50/32");
  // The next fence recognizes that address as its own. Meanwhile, DHCP assigns it to the box.
  await sh("pkill -KILL -f '^bash .*fence.sh$'; ip address add 10.0.0.50/24 dev eth0");
  await allow("address", 2_000, "10.0.0.50 eth0");
  await until("ip address | grep 'valid_lft 1...sec'");
  await sh("echo 99999999999 cafe > /run/secret; ln -s /run/secret /run/trivet/pods.lease");
  await allow("address", 0);
  await until("! ip address | grep 10.0.0.50/32");
  await allow("address", 1_000, "10.0.0.50 eth0");
  await until("grep '^10.0.0.50 was rejected' /run/log");
  t.equal(await sh(`ip address delete 10.0.0.50/24 dev eth0 && ${list}`), before);
  t.equal(await sh("cat /run/trivet-fence/pods.lease 2> /dev/null || true"), "");
});

t.test("it takes no orders, and kills no pods of another Kubernetes", async (t) => {
  const { sh, until, allow, startPod } = await boot(t);
  const foreign = await startPod(`kubepods/pod${randomUUID()}`);
  await sh("rm /run/trivet-kubernetes/box.json");
  await until(`grep "^${await allow("pods", 2)}" /run/trivet-fence/pods.lease`);
  await sh(
    "for file in pods address; do echo 'a[$(touch /run/evil)] 10.0.0.9 eth0' > /run/trivet/$file.lease; done",
  );
  await until(
    `read now _ < /proc/uptime; read end < /run/trivet-fence/pods.lease; ((10#\${now/./} > end + 100))`,
  );
  t.equal(await sh(`kill -0 ${foreign} && ! [ -e /run/evil ] && cat /run/log`), "");
});
