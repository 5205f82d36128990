import { once } from "node:events";
import { existsSync } from "node:fs";
import { request } from "node:http";
import { cpus } from "node:os";
import { text } from "node:stream/consumers";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { ADMIN_KUBECONFIG } from "../../agent/privileged/kubernetes-host/host.ts";
import { type Box, eventually, Shop, WAIT_MS } from "../system/kubernetes/shop.ts";
import { podSpecOf, workloadOf } from "../system/kubernetes/workloads.ts";
import { median, print } from "./compare.ts";
import { DEPLOYMENTS, KubeApi } from "./kube-api.ts";

/**
 * `npm run bench -- power-on`: three boxes with Kubernetes are switched on at once, first with blank disks and then after a power cut. The
 * clock starts when the agents start, so it leaves out the firmware and the kernel. A step counts when the first box reaches it.
 *
 * Beside each step is the time that the cores have been idle until then. Only in that time can all boxes have waited for a timer.
 */
const { values } = parseArgs({ options: { rounds: { type: "string", default: "3" } } });
const API_SOCKET = "/run/trivet/api.sock";
const SALE = ["CREATE TABLE IF NOT EXISTS sale (cents)", "INSERT INTO sale VALUES (250)"];
const TILL = workloadOf("Deployment", "till", podSpecOf("exec sleep 86400"), { replicas: 3 });
const AGENT_POLL_MS = 50;
const KUBERNETES_POLL_MS = 200;
const CALM_MS = 5_000;

/** The seconds from power-on to each step, and how many of them the cores were idle. */
type Steps = ReadonlyMap<string, { readonly seconds: number; readonly idleSeconds: number }>;

const firstBoots: Steps[] = [];
const restarts: Steps[] = [];
for (let round = 0; round < Number(values.rounds); round++) {
  const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
  try {
    firstBoots.push(await powerOn(shop));
    await shop.boxes[0]?.untilHealthy(3);
    await delay(CALM_MS);
    await Promise.all(shop.boxes.map((box) => box.cutPower()));
    await delay(CALM_MS);
    restarts.push(await powerOn(shop));
  } finally {
    await shop.close();
  }
}
printSteps("Seconds from the first power-on until", firstBoots);
printSteps("Seconds from power-on after a power cut until", restarts);

async function powerOn(shop: Shop): Promise<Steps> {
  const steps = new Map<string, { seconds: number; idleSeconds: number }>();
  const startMs = Date.now();
  const startIdleMs = idleMs();
  const reach = async <T>(step: string, pollMs: number, poll: () => Promise<T | false>): Promise<T> => {
    const found = await eventually(step, poll, WAIT_MS, pollMs);
    steps.set(step, {
      seconds: (Date.now() - startMs) / 1_000,
      idleSeconds: (idleMs() - startIdleMs) / 1_000,
    });
    return found;
  };
  const atAnyBox =
    <T>(poll: (box: Box) => Promise<T>) =>
    () =>
      Promise.any(shop.boxes.map(poll));

  for (const box of shop.boxes) box.boot();
  await reach("an agent listens", AGENT_POLL_MS, async () => anyBoxHas(shop, API_SOCKET));
  await reach("the first sale", AGENT_POLL_MS, atAnyBox(sell));
  await reach("Kubernetes starts", AGENT_POLL_MS, async () => anyBoxHas(shop, ADMIN_KUBECONFIG));
  const api = await reach(
    "an API server is ready",
    KUBERNETES_POLL_MS,
    atAnyBox((box) => KubeApi.connect(shop, box)),
  );
  if ((await api.list(DEPLOYMENTS)).length === 0) await api.ask("POST", DEPLOYMENTS, TILL);
  await reach("the first ready pod", KUBERNETES_POLL_MS, async () => (await api.countReadyPods(startMs)) > 0);
  return steps;
}

function anyBoxHas({ boxes }: Shop, path: string): boolean {
  return boxes.some((box) => existsSync(box.pathOf(path)));
}

async function sell(box: Box): Promise<void> {
  const sent = request({ socketPath: box.pathOf(API_SOCKET), method: "POST", path: "/db/execute" });
  const [response] = await once(sent.end(JSON.stringify(SALE)), "response");
  const answer = await text(response);
  if (response.statusCode !== 200 || answer.includes('"error"')) throw new Error(answer);
}

/** The time for which a core of this machine has been idle, on average. */
function idleMs(): number {
  return cpus().reduce((sum, { times }, _, { length }) => sum + times.idle / length, 0);
}

function printSteps(title: string, rounds: readonly Steps[]): void {
  print(title, ["median", "best", "worst", "idle"]);
  for (const step of rounds[0]?.keys() ?? []) {
    const reached = rounds.flatMap((steps) => steps.get(step) ?? []);
    const all = reached.map(({ seconds }) => seconds);
    const idle = reached.map(({ idleSeconds }) => idleSeconds);
    const figures = [median(all), Math.min(...all), Math.max(...all), median(idle)];
    print(
      `  ${step}`,
      figures.map((figure) => figure?.toFixed(1) ?? "-"),
    );
  }
}
