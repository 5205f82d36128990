import "./private-mounts.ts";
import { randomUUID } from "node:crypto";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { t } from "tap";
import { whilePaused } from "../../../agent/privileged/kubernetes-host/volumes/freezer.ts";
import { KUBELET_DIRECTORY } from "../../../agent/services/kubernetes/box-layout.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

/**
 * Tests which pods a backup pauses. Plain files stand in for cgroup v1, whose `freezer.state` also reads back what was written to it.
 * `system/box/freezer` shows that the kernel really stops a pod.
 */

/** Lays out a pod as the kubelet does. Returns the path of its freezer's state. */
function createPod(...volumes: readonly string[]): string {
  const uid = randomUUID();
  const mounts = join(KUBELET_DIRECTORY, "pods", uid, "volumes/kubernetes.io~local-volume");
  for (const volume of volumes) mkdirSync(join(mounts, volume), { recursive: true });
  const state = `/sys/fs/cgroup/freezer/kubepods/burstable/pod${uid}/freezer.state`;
  mkdirSync(dirname(state), { recursive: true });
  writeFileSync(state, "THAWED\n");
  return state;
}

t.test("a backup of several volumes pauses each pod that mounts any of them, and no other", async (t) => {
  const pods = {
    both: createPod("data", "journal"),
    data: createPod("data"),
    journal: createPod("journal", "cache"),
    unrelated: createPod("cache"),
  };
  const listPaused = () =>
    Object.entries(pods).flatMap(([name, state]) => (readFileSync(state, "utf8") === "THAWED\n" ? [] : name));
  await whilePaused(["data", "journal"], DEADLINE_MS, async () => {
    t.strictSame(listPaused(), ["both", "data", "journal"]);
  });
  t.strictSame(listPaused(), [], "all run again afterwards");
});
