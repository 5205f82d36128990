import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import { deriveSecret, KubernetesAuthority } from "../../../agent/protocol/kubernetes/authority.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { type Box, eventually, Shop } from "../kubernetes/shop.ts";
import { listOf, podSpecOf, serviceOf, workloadOf } from "../kubernetes/workloads.ts";
import { Scene } from "./scene.ts";

/** The fence's wait, and two requests that the dead webhook keeps for its timeout of 10 s. */
const GOAL_MS = 40_000;
const AUTHORITY = new KubernetesAuthority(deriveSecret(randomBytes(32)));
const SERVER = `https.createServer(JSON.parse(process.argv[1]), async (request, response) => {
  const { request: { uid }, ...review } = await require("stream/consumers").json(request);
  response.setHeader("content-type", "application/json").end(JSON.stringify({ ...review, response: { uid, allowed: true } }));
}).listen(8080);`;

/** A webhook that allows everything. Its one pod runs the box's own Node. */
function serverOf(kind: string, more: object): string {
  const tls = JSON.stringify(AUTHORITY.issue({ user: "hook", names: ["hook.default.svc"] }));
  const paths = Object.entries({ usr: "/usr", node: process.execPath });
  const container = {
    image: "trivet.local/box:1",
    command: ["/node", "-e", SERVER, tls],
    volumeMounts: paths.map(([name]) => ({ name, mountPath: `/${name}` })),
    readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 1 },
  };
  const volumes = paths.map(([name, path]) => ({ name, hostPath: { path } }));
  return listOf(
    workloadOf(kind, "hook", podSpecOf("", container, { volumes, ...more })),
    serviceOf("hook", "hook"),
  );
}

/** Sends all writes to `resources` to the webhook, except those to its own pod. */
function configurationOf(resources: readonly string[]): string {
  const webhook = {
    name: "hook.example.com",
    failurePolicy: "Fail",
    sideEffects: "None",
    admissionReviewVersions: ["v1"],
    rules: [{ apiGroups: [""], apiVersions: ["v1"], operations: ["CREATE", "UPDATE", "DELETE"], resources }],
    objectSelector: { matchExpressions: [{ key: "app", operator: "NotIn", values: ["hook"] }] },
    clientConfig: {
      service: { namespace: "default", name: "hook", port: 80 },
      caBundle: Buffer.from(AUTHORITY.certify(AUTHORITY)).toString("base64"),
    },
  };
  return listOf({
    apiVersion: "admissionregistration.k8s.io/v1",
    kind: "ValidatingWebhookConfiguration",
    metadata: { name: "hook" },
    webhooks: [webhook],
  });
}

/** Makes the scheduler choose this box for as long as it may. */
function preferring({ name }: Box): object {
  const preference = {
    matchExpressions: [{ key: "kubernetes.io/hostname", operator: "In", values: [name] }],
  };
  const nodeAffinity = { preferredDuringSchedulingIgnoredDuringExecution: [{ weight: 100, preference }] };
  return { affinity: { nodeAffinity } };
}

t.test("a box dies with the only pod of an admission webhook", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
  t.teardown(() => shop.close());
  for (const box of shop.boxes) box.boot();
  const scene = await Scene.open(shop, 3);
  const cases = [
    { resources: ["pods"], kind: "Deployment", isPreferred: false },
    { resources: ["nodes", "nodes/status"], kind: "StatefulSet", isPreferred: true },
    { resources: ["nodes", "pods"], kind: "Deployment", isPreferred: false },
  ];
  const victim = await scene.find("leader", shop.boxes[0] as Box);
  const witness = shop.boxes.find((box) => box !== victim) as Box;

  for (const { resources, kind, isPreferred } of cases)
    await t.test(`a ${kind} that admits ${resources.join(" and ")}`, async (t) => {
      await witness.untilHealthy(3);
      await witness.apply(serverOf(kind, isPreferred ? preferring(victim) : {}));
      await scene.place(victim, ["hook", "web", "ticker"]);
      await witness.apply(configurationOf(resources));
      const cutMs = await victim.cutPower();
      t.teardown(async () => {
        await witness.kubectl("delete validatingwebhookconfiguration hook");
        await witness.kubectl(`delete ${kind} hook`);
        victim.boot();
      });
      for (const [app, count] of Object.entries({ hook: 1, web: 2, ticker: 1 }))
        reportTime(
          t,
          GOAL_MS,
          (await scene.untilMoved(witness, victim, app, count)) - cutMs,
          `${app} is whole`,
        );
      await witness.untilShown(`get node ${victim.name} -o jsonpath={.spec.taints}`, /trivet\/out/);
      t.match(await witness.trivet("status"), /Evicted: .*default\/hook-/);
    });

  await t.test("the move of the controllers was logged", async (t) => {
    const log = readFileSync(join(witness.directory, "log/trivet.log"), "utf8");
    t.match(log, new RegExp(`The Kubernetes controllers have moved.*from\\W+${victim.name}`));
  });

  await t.test("nothing is left behind once the box is back", async (t) => {
    t.ok(
      await eventually("it", async () => (await witness.kubectl("get pods -n kube-system -o name")) === ""),
    );
  });
});
