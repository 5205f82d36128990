import "./private-mounts.ts";
import { existsSync } from "node:fs";
import { readdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { Takeovers } from "../../../agent/services/failover/lease.ts";
import { VOLUMES_DIRECTORY } from "../../../agent/services/kubernetes/box-layout.ts";
import { HOST_SOCKET } from "../../../agent/services/kubernetes/installation.ts";
import { NOTHING_RUNS } from "../../../agent/services/kubernetes/node/cluster-view.ts";
import { deletePods, idOf, listActivePods } from "../../../agent/services/kubernetes/node/move-pods.ts";
import { Reconciler } from "../../../agent/services/kubernetes/node/reconciler.ts";
import { EMPTY_ROSTER } from "../../../agent/services/kubernetes/node/roster.ts";
import {
  BOX_LABEL,
  type ClaimedVolume,
  LocalPath,
  PROVISIONER,
  readClaimedVolumes,
  type Source,
  STORAGE_CLASS,
} from "../../../agent/services/kubernetes/node/volumes/local-path.ts";
import { isSwitching } from "../../../agent/services/kubernetes/node/volumes/replacement.ts";
import { Replacements } from "../../../agent/services/kubernetes/node/volumes/replacements.ts";
import { runReplacement } from "../../../agent/services/kubernetes/node/volumes/run-replacement.ts";
import { startTrivet } from "../../harness/run-trivet.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { scopeFor, testContext } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { SkippingClock, startKubernetes } from "./nodeless.ts";

/**
 * Tests how a site without backups provisions and replaces a volume, with Kubernetes' scheduler and controllers, and the real root helper.
 * The boxes `own` and `other` share one disk. Each test continues where the previous one has ended.
 */

const helper = startTrivet(["kubernetes-host", "--standalone"]);
t.teardown(() => void helper.kill("SIGKILL"));
const { client, plane, server } = await startKubernetes(t);
const ALONE = "--leader-elect=false";
plane.startClient("kube-controller-manager", server, ALONE, "--controllers=*,-node-lifecycle-controller");
plane.startClient("kube-scheduler", server, ALONE);
const { objects } = (await ServiceTrio.start(t)).get(0);
await until("the root helper listens", DEADLINE_MS, async () => existsSync(HOST_SOCKET) || null);

const clock = new SkippingClock();
const context = { ...testContext(scopeFor(t, clock)), onChange: () => undefined };
const loopOf = (nodeId: string) => ({
  ...context,
  nodeId,
  reconciler: new Reconciler(context, context.onChange),
});
const bus = { request: () => Promise.reject(new Error("No volume is deleted here.")) };
const storages = ["own", "other"].map((name) => new LocalPath({ ...loopOf(name), client, bus, name }));
const takeovers = new Takeovers(objects, clock);
const replacements = new Replacements({
  ...loopOf("own"),
  ...testContext(scopeFor(t)),
  objects,
  clusterId: () => "one",
  takeovers,
  backups: () => null,
});

/** What the tests change about the site. */
const site = { boxes: ["own", "other"], endsPods: true };

/** Runs the boxes' reconcile loops, and plays their kubelets, until `find` returns something. */
function untilSite<T>(what: string, find: (volume: ClaimedVolume | undefined) => T | Promise<T>) {
  return until(what, DEADLINE_MS, async () => {
    const boxes = site.boxes.map((name) => [name, { name, address: "192.0.2.1", subnet: 1, ports: [] }]);
    const roster = { ...EMPTY_ROSTER, boxes: Object.fromEntries(boxes) };
    const states = new Map(site.boxes.map((name) => [name, { ...NOTHING_RUNS, isReady: true }]));
    for (const storage of storages) {
      storage.reconcile();
      storage.confirmFencing(async () => true);
    }
    const volumes = await replacements.readVolumes(client);
    replacements.reconcile({ client, roster, states, volumes, missing: [], runsControllers: true });
    const ending = (await listActivePods(client)).filter(({ metadata }) => metadata.deletionTimestamp);
    if (site.endsPods) await deletePods(client, ending.map(idOf));
    return (await find((await readClaimedVolumes(client))[0])) || null;
  }) as Promise<Exclude<Awaited<T>, false | null | undefined>>;
}

/** Resolves with the volume, once nothing replaces it, and a pod has been placed on its box. */
function untilInUse(): Promise<ClaimedVolume> {
  return untilSite("a pod uses the volume", async (volume) => {
    const [pod] = (await listActivePods(client)).filter(({ metadata }) => metadata.name === "books-0");
    const isPlaced = pod?.spec.nodeName === volume?.nodeId && !pod?.metadata.deletionTimestamp;
    return replacements.all.length === 0 && isPlaced && volume;
  });
}

function addNode(name: string): Promise<void> {
  const metadata = { name, labels: { [BOX_LABEL]: name } };
  const status = { allocatable: { pods: "10" }, capacity: { pods: "10" } };
  // A new Node is tainted until a controller, which is off here, has heard from its kubelet.
  return client
    .create({ apiVersion: "v1", kind: "Node", metadata, status })
    .then(() => client.patch(`/api/v1/nodes/${name}`, { spec: { taints: null } }));
}

function setOutage(out: { id: number; reason: string; isSilent: boolean } | null): void {
  const record = { leaseMs: 10_000, kubelet: null, holdsAddress: false, out };
  takeovers.update(new Map([["other", { revision: 1, record }]]));
}

const request = (source: Source) => replacements.request(client, () => source);
const pathOf = ({ copy }: ClaimedVolume, file = "") => join(VOLUMES_DIRECTORY, copy, file);
const readPodUid = async () =>
  (await listActivePods(client)).find(({ metadata }) => metadata.name === "books-0")?.metadata.uid;

await client.create({
  apiVersion: "storage.k8s.io/v1",
  kind: "StorageClass",
  metadata: { name: STORAGE_CLASS },
  provisioner: PROVISIONER,
  volumeBindingMode: "WaitForFirstConsumer",
});
await addNode("other");
await client.create({
  apiVersion: "apps/v1",
  kind: "StatefulSet",
  metadata: { name: "books", namespace: "default" },
  spec: {
    selector: { matchLabels: { app: "books" } },
    template: {
      metadata: { labels: { app: "books" } },
      spec: {
        containers: [
          { name: "main", image: "busybox", volumeMounts: [{ name: "data", mountPath: "/data" }] },
        ],
      },
    },
    volumeClaimTemplates: [
      {
        metadata: { name: "data", annotations: { "trivet/restore-after": "1h" } },
        spec: {
          accessModes: ["ReadWriteOnce"],
          storageClassName: STORAGE_CLASS,
          resources: { requests: { storage: "1Mi" } },
        },
      },
    ],
  },
});
const first = await untilInUse();
await addNode("own");

t.test("a claim gets a directory on the box that the scheduler has picked", async (t) => {
  t.has(first, { nodeId: "other", claim: "default/data-books-0", origin: null });
  t.strictSame(await readdir(VOLUMES_DIRECTORY), [first.copy]);
  await writeFile(pathOf(first, "sales"), "first");
});

t.test("a volume is given up only after `restore-after`, and not if its box returns", async (t) => {
  await untilSite("the box has confirmed the annotation", (volume) => volume?.restoreAfterMs === 3_600_000);
  setOutage({ id: 1, reason: "it is silent", isSilent: true });
  const sinceMs = clock.nowMs();
  const opened = await untilSite("a replacement", () => replacements.all[0] ?? clock.skip(300_000));
  t.equal(opened.cause, "outage");
  t.ok(clock.nowMs() - sinceMs >= 3_600_000);
  setOutage(null);
  t.has(await untilInUse(), { nodeId: "other", copy: first.copy });
});

t.test("the volume of a removed box waits for a backup, and is emptied only on request", async (t) => {
  site.boxes = ["own"];
  const stuck = await untilSite("the replacement is stuck", () =>
    replacements.all.find(({ obstacle }) => obstacle),
  );
  t.match(stuck, { cause: "removed", obstacle: "it has no backup", nodeId: null });
  t.has((await readClaimedVolumes(client))[0], { nodeId: "other", copy: first.copy });

  await request({ kind: "empty" });
  const emptied = await untilInUse();
  t.has(emptied, {
    nodeId: "own",
    name: first.name,
    origin: { left: [{ nodeId: "other", copy: first.copy }] },
  });
  t.strictSame(await readdir(pathOf(emptied)), []);
  t.equal(await readFile(pathOf(first, "sales"), "utf8"), "first", "no step touches the old copy");
  await writeFile(pathOf(emptied, "sales"), "second");
});

t.test("no pod gets the new copy while one has the old, and a person can go back to that", async (t) => {
  const old = await untilInUse();
  const oldPod = await readPodUid();
  site.endsPods = false;
  await request({ kind: "empty" });
  await untilSite("the pod is told to end", async () =>
    (await listActivePods(client)).some(({ metadata }) => metadata.deletionTimestamp),
  );
  const sinceMs = performance.now();
  const present = await untilSite("the site has looked at the pod several times", (volume) =>
    volume || performance.now() - sinceMs > 3_000 ? [volume] : null,
  );
  t.strictSame(present, [undefined], "the claim has no volume meanwhile");
  site.endsPods = true;
  t.not((await untilInUse()).copy, old.copy);
  t.not(await readPodUid(), oldPod);

  await request({ kind: "copy", nodeId: "own", copy: old.copy });
  t.equal(await readFile(pathOf(await untilInUse(), "sales"), "utf8"), "second");
});

t.test("a replacement that is cancelled in the middle of its switch keeps the old copy", async (t) => {
  const old = await untilInUse();
  site.endsPods = false;
  await request({ kind: "empty" });
  await untilSite(
    "the volume is deleted",
    (volume) => replacements.all.some(isSwitching) && volume === undefined,
  );
  await replacements.cancel(old);
  await untilSite("the plan has changed", () => replacements.all[0]?.items[0]?.to === old.copy);
  site.endsPods = true;
  const kept = await untilInUse();
  t.equal(kept.copy, old.copy);
  t.equal(await readFile(pathOf(kept, "sales"), "utf8"), "second");
});

t.test("a run whose replacement has been dropped deletes only the copy that it has made", async (t) => {
  const { name, claim, copy: from } = await untilInUse();
  const before = await readdir(VOLUMES_DIRECTORY);
  const run = {
    ...loopOf("own"),
    client,
    objects,
    takeovers,
    roster: EMPTY_ROSTER,
    store: null,
    signal: client.signal,
  };
  for (const [to, source] of [
    [`${name}-00000000`, { kind: "empty" }],
    [first.copy, { kind: "copy", nodeId: "own", copy: first.copy }],
  ] as const) {
    const items = [{ claim, from, to, source }];
    await runReplacement({ name, cause: "request", items, nodeId: "own", obstacle: null }, run);
    t.strictSame(await readdir(VOLUMES_DIRECTORY), before, source.kind);
  }
  t.equal((await untilInUse()).copy, from);
});
