import { setTimeout as delay } from "node:timers/promises";
import { repeat } from "../harness/etcd/etcd-client.ts";
import { eventually, type Shop, WAIT_MS } from "../system/kubernetes/shop.ts";
import { podSpecOf, workloadOf } from "../system/kubernetes/workloads.ts";
import { CLIENTS, compare, median, printHead } from "./compare.ts";
import { VALUE_BYTES } from "./contender.ts";
import { DATASTORES, onDatastores } from "./datastores.ts";
import { DEPLOYMENTS, KubeApi, PODS } from "./kube-api.ts";

/**
 * `npm run bench -- pods`: how fast the same Kubernetes creates objects and starts pods, on Trivet and on etcd. The boxes take turns to get
 * the requests, so that both leaders and followers do. Every figure is the median of these three rounds.
 */
const CONFIG_MAPS = "/api/v1/namespaces/default/configmaps";
const CONFIG_MAP = { metadata: { generateName: "bench-" }, data: { value: "x".repeat(VALUE_BYTES) } };
/** The objects that a round creates, by the number of clients. */
const objectsOf = (clients: number): number => (clients === 1 ? 300 : 2_000);
const REPLICAS = 30;
const TILLS = workloadOf("Deployment", "till", podSpecOf("exec sleep 86400"), { replicas: REPLICAS });
const POLL_MS = 250;
const SETTLE_MS = 10_000;

const measured = await onDatastores(DATASTORES, [], measure);
printHead("Kubernetes on", DATASTORES);
for (const [nth, clients] of CLIENTS.entries())
  compare(
    `ConfigMaps created per second, ${clients} at a time`,
    0,
    measured.map(({ rates }) => rates[nth] ?? null),
  );
compare(
  `seconds until ${REPLICAS} pods are ready`,
  1,
  measured.map(({ seconds }) => seconds),
);

async function measure(shop: Shop): Promise<{ rates: readonly (number | null)[]; seconds: number | null }> {
  const apis = await Promise.all(shop.boxes.map((box) => KubeApi.connect(shop, box)));
  const atEachBox = async (round: (api: KubeApi) => Promise<number>): Promise<number | null> => {
    const figures: number[] = [];
    for (const api of apis) figures.push(await round(api));
    return median(figures);
  };
  await delay(SETTLE_MS);
  const seconds = await atEachBox(startPods);
  // This round only warms up.
  await atEachBox((api) => createObjects(api, 64));
  const rates: (number | null)[] = [];
  for (const clients of CLIENTS) rates.push(await atEachBox((api) => createObjects(api, clients)));
  return { rates, seconds };
}

/** Resolves with the objects created per second. */
async function createObjects(api: KubeApi, clients: number): Promise<number> {
  const startMs = performance.now();
  await repeat(objectsOf(clients), clients, () => api.ask("POST", CONFIG_MAPS, CONFIG_MAP));
  return (1_000 * objectsOf(clients)) / (performance.now() - startMs);
}

/** Resolves with the seconds from the creation of a Deployment until all its pods are ready. Removes them again. */
async function startPods(api: KubeApi): Promise<number> {
  const startMs = performance.now();
  await api.ask("POST", DEPLOYMENTS, TILLS);
  await eventually(
    "all pods are ready",
    async () => (await api.countReadyPods()) === REPLICAS,
    WAIT_MS,
    POLL_MS,
  );
  const seconds = (performance.now() - startMs) / 1_000;
  await api.ask("DELETE", `${DEPLOYMENTS}/till`);
  await eventually("all pods are gone", async () => (await api.list(PODS)).length === 0);
  return seconds;
}
