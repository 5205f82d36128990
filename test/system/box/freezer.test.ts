import { execFile } from "node:child_process";
import { randomUUID } from "node:crypto";
import { promisify } from "node:util";
import { t } from "tap";
import { needRoot } from "../../harness/programs.ts";

const FREEZER = new URL("../../../agent/privileged/kubernetes-host/volumes/freezer.ts", import.meta.url);

/**
 * The simulated boxes have cgroup v1 and no systemd, unlike a real one. So this script sets up a pod as the kubelet does on cgroup v2 under
 * systemd, and runs `$3` beside it. It then prints whether the pod is running.
 */
const WITH_POD = `
  uid=$1 node=$2
  mount -t cgroup2 none /sys/fs/cgroup; mount -t tmpfs none /var/lib
  top=/sys/fs/cgroup/kubepods-$uid.slice
  pod=$top/kubepods-burstable.slice/kubepods-burstable-pod\${uid//-/_}.slice
  mkdir -p $pod/container.scope /var/lib/kubelet/pods/$uid/volumes/kubernetes.io~local-volume/data
  touch /var/lib/ticks
  bash -c "echo \\$\\$ > $pod/container.scope/cgroup.procs; while :; do echo >> /var/lib/ticks; done" > /dev/null 2>&1 &
  trap 'kill -9 $!; wait; find $top -depth -type d -delete' EXIT
  until [ -s /var/lib/ticks ]; do sleep 0.1; done
  "$node" --input-type=module -e "$3" || true
  timeout 20 sh -c ': > /var/lib/ticks; until [ -s /var/lib/ticks ]; do sleep 0.1; done' && echo running`;

async function pause(pauseMsMax: number, work: string): Promise<string> {
  needRoot();
  const script = `
    import { statSync } from "node:fs";
    import { whilePaused } from "${FREEZER}";
    const ticks = () => statSync("/var/lib/ticks").size;
    const block = (ms) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
    await whilePaused(["data"], ${pauseMsMax}, async () => { ${work} }).catch((error) => console.log(error.message));`;
  const args = ["--mount", "bash", "-ec", WITH_POD, "pod", randomUUID(), process.execPath, script];
  return (await promisify(execFile)("unshare", args)).stdout;
}

t.test("a pod stands still during the pause", async (t) => {
  t.equal(
    await pause(60_000, "const before = ticks(); block(500); console.log(ticks() - before);"),
    "0\nrunning\n",
  );
});

t.test("the pause ends in time although the root program hangs, and the backup fails", async (t) => {
  const hang = "for (const before = ticks(); ticks() === before; ) block(50);";
  t.match(await pause(1_000, hang), /needs a pause of over 1s.*\nrunning\n$/);
});

t.test("the pause ends if the root program is killed", async (t) => {
  t.equal(await pause(600_000, 'process.kill(process.pid, "SIGKILL");'), "running\n");
});
