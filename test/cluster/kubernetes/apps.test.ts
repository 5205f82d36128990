// biome-ignore-all lint/suspicious/noTemplateCurlyInString: these are the placeholders of manifests.
import { setTimeout as delay } from "node:timers/promises";
import { type Test, t } from "tap";
import { AccessTokens } from "../../../agent/core/security/access-tokens.ts";
import type { Scope } from "../../../agent/platform/async/scope.ts";
import type { CatalogEntry } from "../../../agent/protocol/apps/catalog.ts";
import type { Manifest } from "../../../agent/protocol/apps/manifest.ts";
import type { Release } from "../../../agent/protocol/apps/release.ts";
import { AppController } from "../../../agent/services/apps/site/app-controller.ts";
import type { Revision } from "../../../agent/services/apps/site/app-record.ts";
import { changeState } from "../../../agent/services/apps/site/app-state.ts";
import { summarize } from "../../../agent/services/apps/site/app-status.ts";
import type { Live } from "../../../agent/services/apps/site/health.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { scopeFor, testContext } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { SkippingClock, startKubernetes } from "./nodeless.ts";

/** Tests how a site installs, watches and removes apps, with Kubernetes' own controllers. A pod's image says how that pod fares. */

const { client, plane, server } = await startKubernetes(t);
plane.startClient("kube-controller-manager", server, "--leader-elect=false");
const { objects } = (await ServiceTrio.start(t)).get(0);
const access = new AccessTokens({ ...testContext(scopeFor(t)), objects, clusterId: () => "one" });
await client.create({ apiVersion: "v1", kind: "Namespace", metadata: { name: "trivet" } });

const TIMEOUT_S = 3_600;
const TEAM = { role: null, hosts: [], keys: [] };
const COLLECTIONS = {
  configmaps: "api/v1",
  pods: "api/v1",
  persistentvolumeclaims: "api/v1",
  deployments: "apis/apps/v1",
  jobs: "apis/batch/v1",
};

type Found = Live & {
  readonly data?: Readonly<Record<string, string>>;
  readonly spec: { readonly containers: readonly [{ readonly image: string }] };
};

const config = (name: string, text = "", metadata = {}): Manifest => ({
  apiVersion: "v1",
  kind: "ConfigMap",
  metadata: { name, ...metadata },
  data: { text },
});

const web = (image: string, source: object = { configMapRef: { name: "prices" } }): Manifest => ({
  apiVersion: "apps/v1",
  kind: "Deployment",
  metadata: { name: "web" },
  spec: {
    selector: { matchLabels: { app: "web" } },
    template: {
      metadata: { labels: { app: "web" } },
      spec: { containers: [{ name: "main", image, envFrom: [source] }] },
    },
  },
});

const hook = (image: string, event = "pre-upgrade"): Manifest => ({
  apiVersion: "batch/v1",
  kind: "Job",
  metadata: { name: event, annotations: { "helm.sh/hook": event } },
  spec: {
    backoffLimit: 0,
    template: { spec: { restartPolicy: "Never", containers: [{ name: "main", image }] } },
  },
});

const CLAIM: Manifest = {
  apiVersion: "v1",
  kind: "PersistentVolumeClaim",
  metadata: { name: "data" },
  spec: {
    accessModes: ["ReadWriteOnce"],
    storageClassName: "by-hand",
    resources: { requests: { storage: "1Mi" } },
  },
};

/** Returns the status that a kubelet would report for a pod with this image. */
function statusFor(image: string, wallMs: number, restartCount: number): object {
  const ended = (exitCode: number) => ({
    terminated: { exitCode, finishedAt: new Date(wallMs + 2_000).toISOString() },
  });
  const status = (phase: string, isReady: boolean, container: object) => ({
    phase,
    conditions: [{ type: "Ready", status: isReady ? "True" : "False" }],
    containerStatuses: [{ name: "main", image, imageID: image, ready: isReady, restartCount, ...container }],
  });
  if (image.startsWith("serves")) return status("Running", true, { state: { running: {} } });
  if (image.startsWith("completes")) return status("Succeeded", false, { state: ended(0) });
  if (image === "fails") return status("Failed", false, { state: ended(3) });
  if (image === "crashes")
    return status("Running", false, {
      state: { waiting: { reason: "CrashLoopBackOff" } },
      lastState: ended(7),
    });
  return status("Running", false, { state: { running: {} } });
}

/** One app at a site, in the namespace of its name. */
class App {
  readonly clock = new SkippingClock();
  /** The images of all pods that have started, in that order. */
  readonly started: string[] = [];
  wanted: Revision | null = null;
  hasImages = true;
  boxesDown: readonly string[] = [];
  readonly #name: string;
  readonly #entry: CatalogEntry;
  readonly #releases: Release[] = [];
  readonly #test: Test;
  #box: { readonly scope: Scope; readonly controller: AppController };

  constructor(t: Test, name: string, entry: Partial<CatalogEntry> = {}) {
    this.#test = t;
    this.#name = name;
    this.#entry = { namespace: name, sinceS: 0, ...entry };
    this.#box = this.#startBox();
  }

  /** The box that runs the controllers dies, and another one takes over. */
  async failOver(): Promise<void> {
    await this.#box.scope.close();
    this.#box = this.#startBox();
  }

  #startBox() {
    const scope = scopeFor(this.#test, this.clock);
    const controller = new AppController({
      ...testContext(scope),
      objects,
      access,
      client: () => client,
      releaseOf: ({ number }) => this.#releases[number - 1],
      isImported: () => this.hasImages,
      boxesDown: () => this.boxesDown,
      renderOptions: () => ({ fleet: "shop", site: "0421", unseal: () => null }),
    });
    return { scope, controller };
  }

  /** Makes these objects the next release. `origin` is the number of the first release that had them. */
  ship(manifests: readonly Manifest[], origin = this.#releases.length + 1): void {
    const number = this.#releases.push({
      objects: manifests,
      siteValues: {},
      timeoutS: TIMEOUT_S,
    } as Release);
    const release = { sha256: "0".repeat(64), bytes: 1, number, origin };
    this.wanted = { release, labels: {}, restart: 0, attempt: 0 };
  }

  change(fields: Partial<Revision>): void {
    this.wanted &&= { ...this.wanted, ...fields };
  }

  pathOf(collection: keyof typeof COLLECTIONS): string {
    return `/${COLLECTIONS[collection]}/namespaces/${this.#entry.namespace}/${collection}`;
  }

  async list(collection: keyof typeof COLLECTIONS): Promise<readonly Found[]> {
    const all = await client.list<Found>(this.pathOf(collection));
    return all.filter(({ metadata }) => !metadata.deletionTimestamp && metadata.name !== "kube-root-ca.crt");
  }

  async configs(): Promise<Readonly<Record<string, unknown>>> {
    return Object.fromEntries(
      (await this.list("configmaps")).map(({ metadata, data }) => [metadata.name, data?.["text"]]),
    );
  }

  /** Runs the site until `isDone`. Resolves with what the site then reports. The clock skips `skipMs` between looks at an installed app. */
  until(what: string, isDone: (summary: ReturnType<typeof summarize>) => unknown, skipMs = 5_000) {
    let last = "";
    return until(what, DEADLINE_MS, async () => {
      const state = await changeState(objects, this.#name, () => ({}));
      const app = { name: this.#name, entry: this.#entry, state, wanted: this.wanted };
      const summary = summarize(app, null);
      last = JSON.stringify(summary);
      // The controller looks at an installed app every few seconds.
      if (summary.state !== "installing") this.clock.skip(skipMs);
      this.#box.controller.reconcile([app]);
      await this.#startPods();
      return (await isDone(summary)) ? summary : null;
    }).catch((error: Error) => Promise.reject(new Error(`${error.message}: ${last}`)));
  }

  untilState(wanted: ReturnType<typeof summarize>["state"]) {
    return this.until(`${this.#name} is ${wanted}`, ({ state }) => state === wanted);
  }

  untilPods(...images: readonly string[]) {
    const list = async () => (await this.list("pods")).map(({ spec }) => spec.containers[0].image);
    return this.until(`only ${images} run`, async () => (await list()).join() === images.join());
  }

  /** Lets the pod with this image crash once more. Resolves with how often it has been restarted. */
  async crash(image: string): Promise<number> {
    const pod = (await this.list("pods")).find(({ spec }) => spec.containers[0].image === image);
    if (pod === undefined) return 0;
    const restarts = (pod.status?.containerStatuses?.[0]?.restartCount ?? 0) + 1;
    await this.setStatus(pod, "crashes", restarts);
    // The site looks at the pods four times a second.
    await delay(300);
    return restarts;
  }

  async setStatus({ metadata }: Found, image: string, restartCount = 0): Promise<void> {
    await client.patch(`${this.pathOf("pods")}/${metadata.name}/status`, {
      status: statusFor(image, this.clock.wallMs(), restartCount),
    });
  }

  async #startPods(): Promise<void> {
    for (const pod of (await this.list("pods")).filter(({ status }) => status?.phase === "Pending")) {
      const [{ image }] = pod.spec.containers;
      this.started.push(image);
      await this.setStatus(pod, image);
    }
  }
}

t.jobs = 3;

t.test("an app is installed, upgraded and removed, and only its own objects are deleted", async (t) => {
  const app = new App(t, "life");
  await client.create({ apiVersion: "v1", kind: "Namespace", metadata: { name: "life" } });
  await client.create(config("found", "before", { namespace: "life" }));
  app.ship([web("serves"), config("prices", "${site}"), config("old"), config("found", "ours")]);
  t.match(await app.untilState("ready"), { running: 1, wanted: 1 });
  t.strictSame(app.started, ["serves"]);
  t.strictSame(await app.configs(), { found: "ours", old: "", prices: "0421" });

  app.ship([web("serves"), config("prices", "${site}")]);
  t.match(await app.untilState("ready"), { running: 2 });
  t.strictSame(await app.configs(), { found: "ours", prices: "0421" });
  t.equal(app.started.length, 1, "a pod whose configuration is the same keeps running");

  app.ship([web("serves"), config("prices", "new")]);
  await app.untilState("ready");
  t.equal(app.started.length, 2, "a changed value restarts it");
  app.ship([web("serves"), { ...config("prices", "new"), binaryData: { logo: "AA==" } }]);
  await app.untilState("ready");
  t.equal(app.started.length, 3, "also a binary one");
  app.change({ restart: 1 });
  await app.untilState("ready");
  t.equal(app.started.length, 4, "and so does `app restart`");

  app.wanted = null;
  t.match(await app.untilState("absent"), { running: null });
  t.strictSame(await app.list("deployments"), []);
  t.strictSame(await app.configs(), { found: "ours" });
});

t.test("a release whose pods crash or hang is rolled back when its time is up", async (t) => {
  const app = new App(t, "rollback");
  app.ship([web("serves"), config("prices", "1")]);
  await app.untilState("ready");

  for (const [image, reason] of [
    ["crashes", "Deployment web: main crashes (exit code 7)"],
    ["hangs", "Deployment web: its pods are not ready"],
  ] as const) {
    app.ship([web(image), config("prices", "2"), config("new")]);
    t.match(await app.until("its pod has started", () => app.started.includes(image)), {
      state: "installing",
    });
    const failed = await app.until("it has failed", ({ state }) => {
      app.clock.skip(1_000 * TIMEOUT_S);
      return state === "failed";
    });
    t.has(failed, { reason, running: 1, failing: app.wanted?.release.number });
    await app.untilPods("serves");
    await app.until("its new object is deleted", async () => !("new" in (await app.configs())));
    t.strictSame(await app.configs(), { prices: "1" });
  }
  t.strictSame(app.started, ["serves", "crashes", "hangs"], "the good pod has served throughout");
});

t.test("a crash loop fails a release long before its time is up", async (t) => {
  const app = new App(t, "loop");
  app.ship([web("serves"), config("prices")]);
  await app.untilState("ready");

  app.ship([web("crashes"), config("prices")]);
  const failed = await app.until("it has failed", async ({ state }) => {
    await app.crash("crashes");
    return state === "failed";
  });
  t.has(failed, { reason: "Deployment web: main crashes (exit code 7)", running: 1 });
  await app.untilPods("serves");
});

t.test(
  "a release has its full time if its pods crash for want of another part, or only old ones do",
  async (t) => {
    const app = new App(t, "patient");
    const crashOften = (image: string) =>
      app.until("it has looped", async () => (await app.crash(image)) >= 8);
    const database = { ...hook("hangs"), metadata: { name: "migrate" } };
    app.ship([web("crashes"), config("prices"), database]);
    await app.until("both have started", () => app.started.length === 2);
    t.has(await crashOften("crashes"), { state: "installing" }, "while a Job runs");

    app.ship([web("serves"), config("prices")]);
    await app.untilState("ready");
    await app.untilPods("serves");
    // A pod's age is in whole seconds.
    await delay(1_000);
    app.ship([web("hangs-too"), config("prices")]);
    await app.until("the new pod has started", () => app.started.includes("hangs-too"));
    t.has(await crashOften("serves"), { state: "installing" }, "while the new pod starts");
  },
);

t.test("an app whose only pod is on a dead box is unhealthy at once", async (t) => {
  const app = new App(t, "stranded");
  const spec = { nodeName: "till-2", containers: [{ name: "main", image: "serves" }] };
  app.ship([{ apiVersion: "v1", kind: "Pod", metadata: { name: "scale" }, spec }]);
  await app.untilState("ready");

  // Failover marks the pods that it cannot move as not ready.
  const [pod] = (await app.list("pods")) as [Found];
  app.boxesDown = ["till-2"];
  await app.setStatus(pod, "hangs");
  const sinceMs = app.clock.wallMs();
  const unhealthy = await app.until("it is unhealthy", ({ state }) => state === "unhealthy", 0);
  t.ok(app.clock.wallMs() - sinceMs < 60_000, "without the minute that moving pods get");
  t.has(unhealthy, { reason: "Pod scale: its pods are not ready", isExcused: true });
  app.boxesDown = [];
  await app.setStatus(pod, "serves");
  await app.untilState("ready");
});

t.test("an object with Helm's policy `keep` outlives its release and its app", async (t) => {
  const app = new App(t, "kept");
  const kept = (name: string) => config(name, "1", { annotations: { "helm.sh/resource-policy": "keep" } });
  app.ship([kept("dropped"), kept("password"), config("prices")]);
  await app.untilState("ready");
  app.ship([kept("password"), config("prices")]);
  await app.untilState("ready");
  app.wanted = null;
  await app.untilState("absent");
  t.strictSame(await app.configs(), { dropped: "1", password: "1" });

  app.ship([config("password", "2")]);
  await app.untilState("ready");
  app.wanted = null;
  await app.untilState("absent");
  t.strictSame(await app.configs(), { dropped: "1" }, "a release without the policy takes it back");
});

t.test("a hook runs before an upgrade, stops it by failing, and does not run for a rollback", async (t) => {
  const app = new App(t, "hooks");
  const first = [web("serves-1"), config("prices"), hook("completes-1")];
  app.ship(first);
  await app.untilState("ready");

  app.ship([web("serves-2"), config("prices", "2"), hook("fails")]);
  t.has(await app.untilState("failed"), { reason: "Job pre-upgrade has failed (exit code 3)", running: 1 });
  t.strictSame(await app.configs(), { prices: "" });
  app.change({ attempt: 1 });
  await app.until("the retry has failed", ({ state }) => state === "failed");

  app.ship([web("serves-3"), config("prices"), hook("completes-3")]);
  await app.untilState("ready");
  app.ship(first, 1);
  t.has(await app.untilState("ready"), { running: 4 });
  t.strictSame(app.started, ["serves-1", "fails", "fails", "completes-3", "serves-3", "serves-1"]);
});

t.test("a box that takes over an upgrade runs the hooks that are left, and no others", async (t) => {
  const app = new App(t, "resumed");
  app.ship([web("serves"), config("prices")]);
  await app.untilState("ready");
  app.ship([web("hangs"), config("prices"), hook("completes-pre"), hook("completes-post", "post-upgrade")]);
  await app.until("the new pod has started", () => app.started.includes("hangs"));

  await app.failOver();
  for (const pod of await app.list("pods"))
    if (pod.spec.containers[0].image === "hangs") await app.setStatus(pod, "serves");
  await app.untilState("ready");
  t.strictSame(app.started, ["serves", "completes-pre", "hangs", "completes-post"]);
});

t.test("an app whose token is revoked gets a new one, and its pods restart", async (t) => {
  const app = new App(t, "token");
  app.ship([web("serves", { secretRef: { name: "trivet-access-reader" } }), config("menu")]);
  await app.untilState("ready");
  const readToken = async () =>
    (await client.get<Found>("/api/v1/namespaces/token/secrets/trivet-access-reader"))?.data?.["token"];
  const first = await readToken();
  // After a repair, the site knows the Secret as intact.
  await client.delete(`${app.pathOf("configmaps")}/menu`);
  await app.until("a repair", async () => "menu" in (await app.configs()));

  await access.revoke("app.token.reader");
  await app.until("another pod has started", () => app.started.length === 2);
  t.not(await readToken(), first);
});

t.test("an installed app is repaired, and is unhealthy while its pods are not ready", async (t) => {
  const app = new App(t, "watched");
  app.ship([web("serves"), config("prices", "1"), config("menu", "1")]);
  await app.untilState("ready");
  await client.delete(`${app.pathOf("configmaps")}/menu`);
  await client.patch(`${app.pathOf("configmaps")}/prices`, { data: { text: "edited" } });
  await app.until("both are repaired", async () => Object.values(await app.configs()).join() === "1,1");

  const [pod] = (await app.list("pods")) as [Found];
  await app.setStatus(pod, "hangs");
  const sinceMs = app.clock.wallMs();
  t.has(await app.untilState("unhealthy"), { reason: "Deployment web: its pods are not ready", failing: 1 });
  t.ok(app.clock.wallMs() - sinceMs >= 60_000, "but not at once, because pods may be moving");
  await app.setStatus(pod, "serves");
  t.has(await app.untilState("ready"), { lastFailure: { release: 1 } });
});

t.test("a release waits for its images and its values, and the running one stays", async (t) => {
  const app = new App(t, "waiting");
  app.ship([config("prices", "1")]);
  await app.untilState("ready");
  app.hasImages = false;
  app.ship([config("prices", "${labels.region}")]);
  t.match(await app.untilState("waiting"), { reason: "labels.region", running: 1 });

  app.change({ labels: { region: "north" } });
  await client.delete(`${app.pathOf("configmaps")}/prices`);
  await app.until("the site has looked at the app again", async () => {
    app.clock.skip(5_000);
    return "prices" in (await app.configs());
  });
  t.strictSame(await app.configs(), { prices: "1" });
  app.hasImages = true;
  await app.untilState("ready");
  t.strictSame(await app.configs(), { prices: "north" });
});

t.test("a release changes nothing if one of its objects is invalid or is another app's", async (t) => {
  const owner = new App(t, "owner");
  owner.ship([config("prices", "owner's")]);
  await owner.untilState("ready");
  const app = new App(t, "intruder");

  app.ship([config("first"), config("prices", "intruder's", { namespace: "owner" })]);
  t.has(await app.untilState("failed"), { reason: "ConfigMap prices belongs to the app owner" });
  app.ship([config("first"), config("not a name")]);
  t.has(await app.untilState("failed"), { reason: "Kubernetes refuses the ConfigMap not a name" });
  t.strictSame(await app.configs(), {});
  t.strictSame(await owner.configs(), { prices: "owner's" });
});

t.test("a team's app can write only to its own namespace", async (t) => {
  const app = new App(t, "team", { team: TEAM });
  app.ship([config("prices", "1")]);
  await app.untilState("ready");

  app.ship([config("prices", "2"), config("planted", "", { namespace: "default" })]);
  const failed = await app.until("it has failed", ({ state }) => {
    app.clock.skip(5_000);
    return state === "failed";
  });
  t.match(failed, { reason: "Kubernetes refuses the ConfigMap planted", evidence: "forbidden" });
  t.equal(await client.get("/api/v1/namespaces/default/configmaps/planted"), null);
  t.strictSame(await app.configs(), { prices: "1" });
});

t.test("a claim with data outlives its app, and a lost one is replaced only on request", async (t) => {
  const app = new App(t, "data");
  const { accessModes, storageClassName } = CLAIM["spec"] as Record<string, unknown>;
  const addVolume = (name: string) =>
    client.create({
      apiVersion: "v1",
      kind: "PersistentVolume",
      metadata: { name },
      spec: { accessModes, storageClassName, capacity: { storage: "1Mi" }, hostPath: { path: "/data" } },
    });
  const untilBound = () =>
    app.until("the site knows that the claim has a volume", async () => {
      const { volumes } = await changeState(objects, "data", () => ({}));
      return volumes.length === 1;
    });
  await addVolume("first");
  app.ship([CLAIM]);
  await untilBound();

  await client.delete(`${app.pathOf("persistentvolumeclaims")}/data`);
  t.match(await app.untilState("unhealthy"), { reason: "the claim data is gone" });
  app.ship([CLAIM, config("prices")]);
  t.match(await app.untilState("failed"), { reason: "the claim data is gone" });
  t.strictSame(await app.list("persistentvolumeclaims"), []);

  await addVolume("second");
  app.change({ attempt: 1 });
  await app.untilState("ready");
  await untilBound();
  app.wanted = null;
  await app.untilState("absent");
  t.equal((await app.list("persistentvolumeclaims")).length, 1);
});
