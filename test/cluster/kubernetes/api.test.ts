import { execFile } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:https";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { promisify } from "node:util";
import { loadAll } from "js-yaml";
import t from "tap";
import { markRestore } from "../../../agent/core/datastore/restore-mark.ts";
import { AccessTokens } from "../../../agent/core/security/access-tokens.ts";
import { retireAppTokens } from "../../../agent/core/security/stolen-tokens.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { replaceFileAt } from "../../../agent/platform/files/atomic-file.ts";
import { systemRandom } from "../../../agent/platform/random.ts";
import type { AddonContext } from "../../../agent/privileged/addons/addon.ts";
import { serveMetrics, startMetrics } from "../../../agent/privileged/addons/metrics.ts";
import { GROUP } from "../../../agent/privileged/addons/metrics-documents.ts";
import { describeAuthorization } from "../../../agent/privileged/kubernetes-host/authorization.ts";
import type { Manifest } from "../../../agent/protocol/apps/manifest.ts";
import type { Release } from "../../../agent/protocol/apps/release.ts";
import { AppController } from "../../../agent/services/apps/site/app-controller.ts";
import { AppObjects } from "../../../agent/services/apps/site/app-objects.ts";
import { type AppState, changeState } from "../../../agent/services/apps/site/app-state.ts";
import { findCondition } from "../../../agent/services/apps/site/conditions.ts";
import { Takeovers } from "../../../agent/services/failover/lease.ts";
import { type Mark, type RecordStore, writeRecords } from "../../../agent/services/failover/records.ts";
import { PORTS } from "../../../agent/services/kubernetes/box-layout.ts";
import { stampedGroups } from "../../../agent/services/kubernetes/kubeconfig-stamp.ts";
import { KubeMirror, type KubeObject } from "../../../agent/services/kubernetes/node/kube-client.ts";
import {
  beginMove,
  deletePods,
  finishMove,
  taintNode,
} from "../../../agent/services/kubernetes/node/move-pods.ts";
import { reconcileCluster } from "../../../agent/services/kubernetes/node/reconcile-cluster.ts";
import { Reconciler } from "../../../agent/services/kubernetes/node/reconciler.ts";
import { EMPTY_ROSTER } from "../../../agent/services/kubernetes/node/roster.ts";
import {
  BOX_LABEL,
  LocalPath,
  PROVISIONER,
} from "../../../agent/services/kubernetes/node/volumes/local-path.ts";
import { eventually, quietLogger } from "../../harness/bus/bus-fixture.ts";
import { TOKEN } from "../../harness/control-plane.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { pathOf } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { selfSigned } from "../../harness/self-signed.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { scopeFor } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { startKubernetes } from "./nodeless.ts";

/** Tests the code that changes Kubernetes objects against a real API server, which has no controllers. */

const { client, plane, server: apiServer, root, datastore, etcd } = await startKubernetes(t);
const context = { scope: scopeFor(t), clock: systemClock, random: systemRandom, logger: quietLogger };
const onChange = (): void => undefined;
const loop = { ...context, client, onChange, nodeId: "own", reconciler: new Reconciler(context, onChange) };
const DEFAULT = "/api/v1/namespaces/default";

function objectOf(kind: string, name: string, rest: object = {}, metadata: object = {}): Manifest {
  const isGlobal = kind === "Node" || kind === "PersistentVolume";
  return {
    apiVersion: "v1",
    kind,
    metadata: { name, ...(!isGlobal && { namespace: "default" }), ...metadata },
    ...rest,
  };
}

const CONTAINER = { name: "main", image: "busybox" };
const podOf = (name: string, spec: object, metadata: object = {}): Manifest =>
  objectOf("Pod", name, { spec: { containers: [CONTAINER], ...spec } }, metadata);
const namesIn = async (path: string) =>
  (await client.list<KubeObject>(path)).map(({ metadata }) => metadata.name);

t.test("KubeClient repeats writes safely, and names what the server rejects", async (t) => {
  const path = `${DEFAULT}/configmaps/prices`;
  for (const tea of ["250", "300"]) await client.create(objectOf("ConfigMap", "prices", { data: { tea } }));
  t.match(await client.get(path), { data: { tea: "250" } }, "create() keeps an existing object");
  await t.rejects(client.patch(path, { metadata: { resourceVersion: "1" } }), { code: "conflict" });
  await t.rejects(client.create(objectOf("ConfigMap", "No Name")), {
    code: "invalid-object",
    message: /No Name/,
  });
  await client.delete(path);
  await client.delete(path);
  await client.patch(path, { data: { tea: "1" } });
  t.equal(await client.get(path), null);
});

t.test("KubeMirror reads all pages, and then follows changes", async (t) => {
  const path = `${DEFAULT}/secrets`;
  for (const name of "abcde") await client.create(objectOf("Secret", name));
  const read = ({ metadata }: KubeObject) => (metadata.labels ? null : metadata.name);
  const mirror = new KubeMirror({ ...loop, path, read, pageSize: 2 });
  await eventually("the list", () => mirror.isKnown);
  t.equal(mirror.all.join(""), "abcde");
  await client.delete(`${path}/a`);
  await client.patch(`${path}/b`, { metadata: { labels: { skipped: "yes" } } });
  await client.create(objectOf("Secret", "f"));
  await eventually("the last change", () => mirror.all.includes("f"));
  t.equal(mirror.all.join(""), "cdef");
});

t.test("LocalPath deletes a volume's data only if its claim is gone and its policy says so", async (t) => {
  const path = "/api/v1/persistentvolumes";
  const volumes = {
    bound: ["up", "Bound", "Delete"],
    retained: ["up", "Released", "Retain"],
    unreachable: ["down", "Released", "Delete"],
    orphaned: ["removed", "Released", "Delete"],
    wasted: ["up", "Released", "Delete"],
  };
  for (const [name, [box, phase, persistentVolumeReclaimPolicy]] of Object.entries(volumes)) {
    const spec = {
      accessModes: ["ReadWriteOnce"],
      capacity: { storage: "1Mi" },
      hostPath: { path: "/none" },
      persistentVolumeReclaimPolicy,
    };
    const metadata = {
      labels: { [BOX_LABEL]: box },
      annotations: { "pv.kubernetes.io/provisioned-by": PROVISIONER },
    };
    await client.create(objectOf("PersistentVolume", name, { spec }, metadata));
    // No controller runs here, so the test does that work.
    await client.patch(`${path}/${name}`, { metadata: { finalizers: null } });
    await client.patch(`${path}/${name}/status`, { status: { phase } });
  }
  const erased: string[] = [];
  const request = async (box: string, _method: string, name: Uint8Array) => {
    erased.push(`${name} on ${box}`);
    return name;
  };
  const storage = new LocalPath({ ...loop, name: "shop-1", bus: { request } });
  await eventually("the volumes", () => storage.volumes.length === 5);
  storage.reclaim(["up"], ["up", "down"]);
  await eventually("the deletion", () => storage.volumes.length === 3);
  t.strictSame(erased, ["wasted on up"]);
  t.strictSame(await namesIn(path), ["bound", "retained", "unreachable"]);
});

t.test("a dead box's exclusive pods are deleted only after its fence has killed them", async (t) => {
  const { objects } = (await ServiceTrio.start(t)).get(0);
  const store: RecordStore = {
    get: (key, options) => objects.get(key, { ...options, timeoutMs: DEADLINE_MS }),
    write: (writes) => objects.write(writes, { timeoutMs: DEADLINE_MS }),
  };
  const nodeId = "dead";
  const name = "shop-2";
  const clock = new ManualClock();
  const takeovers = new Takeovers(store, clock);
  const mark = { id: 1, reason: "it is silent", isSilent: true };
  const record = { leaseMs: 10_000, kubelet: null, holdsAddress: false, out: mark };
  const storeMark = (out: Mark | null) =>
    writeRecords(store, [{ nodeId, revision: null, record: { ...record, out } }]);
  takeovers.update(new Map([[nodeId, { revision: 1, record }]]));
  await client.create(objectOf("Node", name));
  for (const [pod, kind] of Object.entries({
    agent: "DaemonSet",
    ledger: "StatefulSet",
    web: "ReplicaSet",
  })) {
    const ownerReferences = [{ apiVersion: "apps/v1", kind, name: pod, uid: pod, controller: true }];
    await client.create(podOf(pod, { nodeName: name }, { ownerReferences }));
  }
  const podsAfter = async (step: typeof beginMove): Promise<string> => {
    await step({ ...loop, nodeId, name, mark, takeovers, mayMove: () => false });
    return (await namesIn(`${DEFAULT}/pods`)).join();
  };

  t.equal(await podsAfter(beginMove), "agent,ledger,web", "a mark that is not in the store moves nothing");
  await storeMark(mark);
  await podsAfter(taintNode);
  t.equal(await podsAfter(beginMove), "agent,ledger");
  t.match(await client.request("GET", `/api/v1/nodes/${name}`), '"key":"trivet/out"');
  clock.advance(14_999);
  t.equal(await podsAfter(finishMove), "agent,ledger", "the wait lasts one and a half leases");
  clock.advance(1);
  await storeMark(null);
  t.equal(await podsAfter(finishMove), "agent,ledger", "a box that has come back keeps its pods");
  await storeMark(mark);
  t.equal(await podsAfter(finishMove), "agent");
  await deletePods(client, [{ namespace: "default", name: "agent", uid: "an earlier pod" }]);
  t.strictSame(await namesIn(`${DEFAULT}/pods`), ["agent"], "a late deletion spares a new pod of that name");
});

t.test("reconcileCluster() installs admission policies that protect the boxes", async (t) => {
  // This lacks the parts that only the removal of a box needs.
  const cluster = {
    ...loop,
    local: { client, installation: { certificates: { root, frontProxy: root } } },
    roster: { ...EMPTY_ROSTER, boxes: { own: { name: "shop-1", address: "192.0.2.1", subnet: 1 } } },
    spec: { ranges: EMPTY_ROSTER.ranges, reservedPorts: [8883, 30_001] },
    addons: [],
    serving: ["own"],
    isMember: () => true,
    takeovers: { outageOf: () => null },
  } as unknown as Parameters<typeof reconcileCluster>[0];
  await until("the last object", DEADLINE_MS, () => {
    reconcileCluster(cluster);
    return client.get("/apis/storage.k8s.io/v1/storageclasses/local-path");
  });
  const refusalOf = (object: Manifest) => client.apply(object, { isDryRun: true }).then(() => null, String);
  const onPort = (hostPort: number) =>
    podOf("new", { containers: [{ ...CONTAINER, ports: [{ containerPort: 80, hostPort }] }] });
  const onNodePort = (nodePort: number) =>
    objectOf("Service", "new", { spec: { type: "NodePort", ports: [{ port: 80, nodePort }] } });
  const harmful = {
    "Use another hostPort": onPort(8883),
    "Use another node port": onNodePort(30_001),
    "can evict the pods": podOf("new", { priorityClassName: "system-node-critical" }),
    "can mount the box's own disk": podOf("new", { volumes: [{ name: "disk", fc: { wwids: ["1"] } }] }),
  };
  // The API server loads a new policy in the background.
  for (const [advice, object] of Object.entries(harmful))
    t.match(await until(advice, DEADLINE_MS, () => refusalOf(object)), advice);
  for (const object of [onPort(8080), onNodePort(30_002)]) t.equal(await refusalOf(object), null);

  await client.patch(DEFAULT, { metadata: { labels: { "trivet/system-priority": "true" } } });
  const critical = podOf("new", { priorityClassName: "system-cluster-critical" });
  await until("the label counts", DEADLINE_MS, async () => (await refusalOf(critical)) === null || null);
  t.match(await refusalOf(harmful["can mount the box's own disk"]), "own disk", "it allows nothing else");
});

t.test("the add-on metrics does not report that it works before kubectl can find its API", async (t) => {
  // The API server fetches `/apis` for its discovery document. It forwards other requests even while that fails.
  let isDiscoverable = false;
  const { certificate: cert, key } = await selfSigned(t.testdir());
  const server = createServer({ cert, key }, (request, response) => {
    if (request.url === "/apis" && !isDiscoverable) response.writeHead(503).end();
    else void serveMetrics(client, request, response);
  });
  t.teardown(() => void server.close().closeAllConnections());
  await once(server.listen(0, "127.0.0.1"), "listening");
  const objects = loadAll(readFileSync(projectPath("configs/addons/metrics.yaml"), "utf8")) as Manifest[];
  for (const object of objects.filter(({ kind }) => kind.endsWith("Service"))) {
    const ownPort = `${(server.address() as AddressInfo).port}`;
    await client.apply(JSON.parse(JSON.stringify(object).replace(`${PORTS.addons}`, ownPort)));
  }
  await until("requests are forwarded", DEADLINE_MS, () => client.get(`/apis/${GROUP}`).catch(() => null));
  const kubectl = [`--server=${apiServer.url}`, `--token=${TOKEN}`, "--insecure-skip-tls-verify"];
  const isFound = async (): Promise<boolean> => {
    const args = [...kubectl, `--cache-dir=${t.testdirName}`, "api-versions"];
    return (await promisify(execFile)(pathOf("kubectl"), args)).stdout.includes(GROUP);
  };

  const checks = new EventEmitter();
  const reconciler = new Reconciler(context, () => checks.emit("ended"));
  const reconcile = startMetrics({ ...loop, reconciler } as unknown as AddonContext);
  reconcile();
  await once(checks, "ended");
  t.same([await isFound(), reconcile().isWorking], [false, false]);
  isDiscoverable = true;
  // A change makes the API server try again now, instead of in a minute.
  await client.patch("/apis/apiregistration.k8s.io/v1/apiservices/v1beta1.metrics.k8s.io", {
    spec: { versionPriority: 101 },
  });
  await until("it works", DEADLINE_MS, async () => reconcile().isWorking || null);
  t.ok(await isFound());
});

t.test("after a theft, an app gets a new token, and the pods with the old one restart", async (t) => {
  const { objects } = (await ServiceTrio.start(t)).get(0);
  const access = new AccessTokens({ ...context, scope: scopeFor(t), objects, clusterId: () => "one" });
  const app = new AppObjects({ app: "menu", entry: { namespace: "menu", sinceS: 0 }, admin: client, access });
  await app.prepareNamespace();
  const name = "trivet-access-writer";
  const [secret] = await app.place([{ apiVersion: "v1", kind: "Secret", metadata: { name } }]);
  if (secret === undefined) throw new Error("The Secret has no place.");
  const repair = async () => (await app.apply(secret)) as KubeObject & { data?: { token: string } };
  const create = (pod: string, kind: string, secretName: string) => {
    const containers = [{ ...CONTAINER, envFrom: [{ secretRef: { name: secretName } }] }];
    const ownerReferences = [{ apiVersion: "apps/v1", kind, name: "owner", uid: "1" }];
    return client.create(podOf(pod, { containers }, { namespace: "menu", ownerReferences }));
  };
  const listPods = () => namesIn("/api/v1/namespaces/menu/pods");
  await create("user", "ReplicaSet", name);
  await create("other", "ReplicaSet", "other");
  await create("task", "Job", name);
  const first = await repair();
  t.equal((await repair()).data?.token, first.data?.token);
  t.strictSame(await listPods(), ["other", "task", "user"]);

  await retireAppTokens(access, Date.now());
  t.not((await repair()).data?.token, first.data?.token);
  t.strictSame(await listPods(), ["other", "task"]);

  await create("user", "ReplicaSet", name);
  await repair();
  t.strictSame(await listPods(), ["other", "task", "user"], "they restart only once");
});

t.test("after a restore, an app runs its upgrade hooks again", async (t) => {
  const { objects } = (await ServiceTrio.start(t)).get(0);
  const hook = {
    apiVersion: "v1",
    kind: "Pod",
    metadata: { name: "migrate", annotations: { "helm.sh/hook": "pre-upgrade" } },
    spec: { restartPolicy: "Never", containers: [CONTAINER] },
  };
  const release = { objects: [hook], siteValues: {}, timeoutS: 600 } as unknown as Release;
  const id = { sha256: "0".repeat(64), bytes: 1, number: 1, origin: 1 };
  // This clock is fast, so that the controller looks at the app all the time.
  const clock = { ...systemClock, nowMs: () => 50 * systemClock.nowMs() };
  const scope = scopeFor(t);
  const controller = new AppController({
    ...context,
    scope,
    clock,
    objects,
    access: new AccessTokens({ ...context, scope, objects, clusterId: () => "one" }),
    client: () => client,
    releaseOf: () => release,
    isImported: () => true,
    boxesDown: () => [],
    renderOptions: () => ({ fleet: "shop", site: "0421", unseal: () => null }),
  });
  let attempt = 0;
  const untilApp = <T>(what: string, read: (state: AppState) => Promise<T | null> | T | null) =>
    until(what, DEADLINE_MS, async () => {
      const state = await changeState(objects, "till", () => ({}));
      const wanted = { release: id, labels: {}, restart: 0, attempt };
      controller.reconcile([{ name: "till", entry: { namespace: "till", sinceS: 0 }, state, wanted }]);
      return read(state);
    });
  const path = "/api/v1/namespaces/till/pods/migrate";
  const readUid = async () => (await client.get<KubeObject>(path))?.metadata.uid ?? null;
  const endNextRun = async (phase: string): Promise<void> => {
    const last = await readUid();
    await untilApp("the hook runs", async () => ![last, null].includes(await readUid()) || null);
    await client.patch(`${path}/status`, { status: { phase } });
  };

  await markRestore(objects, null, true);
  const installed = await untilApp("the app is installed", (state) => state.good && state);
  t.strictSame(installed.hooks, ["Pod migrate"]);

  await markRestore(objects, "till", false);
  await markRestore(objects, "other", true);
  await untilApp("the restore is dealt with", ({ restored }) => restored > installed.restored || null);
  t.equal(await readUid(), null, "not for an earlier restore, with --no-hooks, or for another app");

  await markRestore(objects, null, true);
  await endNextRun("Failed");
  const { reason } = await untilApp(
    "the app is unhealthy",
    (state) => findCondition(state, "Unhealthy") ?? null,
  );
  t.match(reason, /upgrade hooks have failed after a restore: Pod migrate has failed/);

  attempt += 1;
  await endNextRun("Succeeded");
  const retried = await untilApp("the retry is done", (state) =>
    state.good?.attempt === attempt ? state : null,
  );
  t.strictSame([findCondition(retried, "Unhealthy"), retried.unmigrated], [undefined, null]);
});

t.test("while the agent is down, only the kubeconfigs that have ended are refused", async (t) => {
  const [closedPort] = await freePorts(1);
  const webhook = join(datastore.directory, "webhook.json");
  const clusters = [{ name: "agent", cluster: { server: `https://127.0.0.1:${closedPort}` } }];
  const contexts = [{ name: "agent", context: { cluster: "agent" } }];
  writeFileSync(webhook, JSON.stringify({ clusters, contexts, "current-context": "agent" }));
  const config = join(datastore.directory, "authorization.json");
  const configure = (revoked?: Parameters<typeof stampedGroups>[2]) =>
    replaceFileAt(config, describeAuthorization(webhook, revoked));
  await configure();
  const server = await plane.startApiServer([`--etcd-servers=${etcd}`], `--authorization-config=${config}`);
  // Kubernetes' own roles let every user read the version.
  const works = async (user: string, groups: readonly string[]): Promise<boolean> => {
    const nonResourceAttributes = { verb: "get", path: "/version" };
    const spec = { user, groups: [...groups, "system:authenticated"], nonResourceAttributes };
    const { body } = await server.ask("/apis/authorization.k8s.io/v1/subjectaccessreviews", { spec });
    return JSON.parse(body).status.allowed;
  };
  const tryAll = (revoked: Parameters<typeof stampedGroups>[2]) =>
    Promise.all([
      works("Ana", stampedGroups("Ana", "view", revoked)),
      works("Ana", stampedGroups("Ana", "admin", revoked)),
      works("cy", stampedGroups("cy", "edit", revoked)),
      works("cy", stampedGroups("cy", "admin", revoked)),
    ]);
  t.notOk(await works("cy", ["trivet:edit"]), "as long as the box does not know who has been revoked");

  await configure([]);
  await until(
    "the server has reloaded its file",
    DEADLINE_MS,
    async () => (await works("cy", ["trivet:edit"])) || null,
  );
  t.strictSame(await tryAll([]), [true, true, true, true]);

  const others = Array.from({ length: 1_000 }, (_, nth) => ({
    grant: `${nth}`,
    name: `leaver-${nth}`,
    isAdmin: false,
  }));
  const revoked = [
    { grant: "a", name: "ana", isAdmin: false },
    { grant: "d", name: "di", isAdmin: true },
    ...others,
  ];
  await configure(revoked);
  await until(
    "Ana's kubeconfig has ended",
    DEADLINE_MS,
    async () => !(await works("ana", ["trivet:view"])) || null,
  );
  t.strictSame(await tryAll([]), [false, false, true, false], "those from before the revocations");
  t.strictSame(await tryAll(revoked), [true, true, true, true], "those from after them");
});
