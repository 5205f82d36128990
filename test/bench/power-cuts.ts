import { chmodSync, mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { requireTool } from "../../agent/privileged/kubernetes-host/run-tool.ts";
import { Load, Scene, SITE, SITE_FLAGS, WEB_PORT } from "../system/failover/scene.ts";
import { type Box, Shop } from "../system/kubernetes/shop.ts";
import { listOf } from "../system/kubernetes/workloads.ts";
import { median } from "./compare.ts";

/**
 * `npm run bench -- failover`: repeatedly cuts the power of the box that holds the site address. Every third time, that box is also the
 * leader. It runs one pod each of a Deployment, a StatefulSet and the till. Exits with 1 if a goal is missed, or if a sale is lost or
 * duplicated.
 *
 * `--alone` cuts one follower, with Kubernetes' default timeouts and without the agent's updates to nodes and pods.
 * `--bundle FILE` runs the `trivet.mjs` of another build.
 */
const { values } = parseArgs({
  options: {
    cuts: { type: "string", default: "10" },
    alone: { type: "boolean" },
    bundle: { type: "string" },
  },
});
const ALONE_MS = 420_000;
/** The wait before a cut. It varies, so that cuts hit every phase of the heartbeats and leases. */
const CALM_MS = { min: 4_000, spread: 3_000 };
/** While half of the requests go to a dead pod, the chance that this many succeed in a row is one in a million. */
const GOOD_RUN = 20;
const COLUMNS = ["Deployment", "StatefulSet", "Service fails", "no sales"];

const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
const [first] = shop.boxes as [Box];
try {
  if (values.alone) useDefaultTimeouts();
  for (const box of shop.boxes) {
    box.bundle = values.bundle ?? box.bundle;
    box.boot(...SITE_FLAGS);
  }
  await (values.alone ? measureAlone : measure)(await Scene.open(shop, 3));
} finally {
  await shop.close();
}

async function measure(scene: Scene): Promise<void> {
  await scene.openTill(first);
  let sold = 0;
  // Retry the same sale until it is acknowledged, as a cashier would.
  const sell = async () => {
    await shop.customer.ask(`http://${SITE}:30080/sales/r-${sold}`, { method: "PUT", body: "1" });
    sold += 1;
  };
  const rows: (readonly number[])[] = [];
  print("seconds after the cut of", COLUMNS);
  for (let nth = 0; nth < Number(values.cuts); nth++) {
    const victim = await scene.find("holder", first);
    const witness = shop.boxes.find((box) => box !== victim) as Box;
    const leader = nth % 3 === 1 ? victim : witness;
    await leader.trivet("node", "transfer");
    await scene.place(victim, ["web", "ticker", "till"]);
    await leader.untilHealthy(3);
    const sales = new Load(sell);
    const web = askWeb(witness);
    await delay(CALM_MS.min + Math.random() * CALM_MS.spread);
    const role = (await victim.status()).raft.role;
    const cutMs = await victim.cutPower();
    const readyMs = [
      await scene.untilMoved(witness, victim, "web", 2),
      await scene.untilMoved(witness, victim, "ticker", 1),
    ];
    await Promise.all([sales.stop(), web.stop()]);
    const soldMs =
      sales.tries.find(({ startMs }) => startMs >= (sales.failures.at(-1)?.endMs ?? cutMs))?.endMs ??
      Infinity;
    rows.push([...readyMs, failingUntilMs(web) ?? cutMs, soldMs].map((ms) => (ms - cutMs) / 1_000));
    print(`${victim.name}, a ${role}`, rows.at(-1) ?? []);
    victim.boot(...SITE_FLAGS);
    await witness.untilHealthy(3);
  }
  const columns = COLUMNS.map((_, nth) => rows.map((row) => row[nth] ?? Infinity));
  const medians = columns.map((column) => median(column) ?? Infinity);
  const worst = columns.map((column) => Math.max(...column));
  print("median", medians);
  print("worst", worst);
  const [deployment = 0, statefulSet = 0, , noSales = 0] = worst;
  const found = JSON.parse(await shop.customer.ask(`http://${SITE}:30080/sales`, { timeoutMs: 10_000 }));
  console.log(`${sold} sales were acknowledged. The till has ${found.sales}, of ${found.cents} cents.`);
  const isFast = (medians[0] ?? 0) <= 4 && deployment <= 10 && statefulSet <= 25 && noSales <= 10;
  console.log(`The goals (a median of 4 s; at worst 10, 25 and 10 s) are ${isFast ? "met" : "MISSED"}.`);
  if (!isFast || found.sales !== sold || found.cents !== sold) process.exitCode = 1;
}

async function measureAlone(scene: Scene): Promise<void> {
  const rules = [
    {
      apiGroups: [""],
      apiVersions: ["v1"],
      operations: ["*"],
      resources: ["nodes", "nodes/status", "pods", "pods/status"],
    },
  ];
  const head = { apiVersion: "admissionregistration.k8s.io/v1", metadata: { name: "no-news" } };
  const policy = {
    matchConstraints: { resourceRules: rules },
    validations: [{ expression: "request.userInfo.username != 'trivet-agent'" }],
  };
  await first.apply(
    listOf(
      { ...head, kind: "ValidatingAdmissionPolicy", spec: policy },
      {
        ...head,
        kind: "ValidatingAdmissionPolicyBinding",
        spec: { policyName: "no-news", validationActions: ["Deny"] },
      },
    ),
  );
  const witness = await scene.find("leader", first);
  const victim = shop.boxes.find((box) => box !== witness) as Box;
  await scene.place(victim, ["web", "ticker"]);
  const web = askWeb(witness);
  const cutMs = await victim.cutPower();
  const webMs = await scene.untilMoved(witness, victim, "web", 2, ALONE_MS);
  const tickerMs = await scene
    .untilMoved(witness, victim, "ticker", 1, cutMs + ALONE_MS - performance.now())
    .catch(() => Infinity);
  await web.stop();
  print("seconds after the cut of", COLUMNS.slice(0, 3));
  print(
    `${victim.name}, a follower`,
    [webMs, tickerMs, failingUntilMs(web) ?? cutMs].map((ms) => (ms - cutMs) / 1_000),
  );
  console.log(`Infinity: not within ${ALONE_MS / 1_000} s.`);
}

/** Puts wrapper scripts for the two programs first on the PATH. */
function useDefaultTimeouts(): void {
  const directory = join(shop.directory, "bin");
  mkdirSync(directory);
  const scripts = {
    kubelet: `sed -i 's/"nodeLeaseDurationSeconds": [0-9]*/"nodeLeaseDurationSeconds": 40/' /run/trivet-kubernetes/kubelet/config.json; exec PROGRAM "$@"`,
    "kube-controller-manager": 'exec PROGRAM "$@" --node-monitor-grace-period=50s',
  };
  for (const [name, script] of Object.entries(scripts)) {
    writeFileSync(join(directory, name), `#!/bin/sh\n${script.replace("PROGRAM", requireTool(name))}\n`);
    chmodSync(join(directory, name), 0o755);
  }
  process.env["PATH"] = `${directory}:${process.env["PATH"]}`;
}

/** Sends requests through the node port of a surviving box. Half of them go to the pod that dies. */
function askWeb({ address }: Box): Load {
  return new Load(() => shop.customer.ask(`http://${address}:${WEB_PORT}/`, { timeoutMs: 500 }));
}

/** The start time of the last failed request before a long run of successful ones. Prints any later failures. */
function failingUntilMs({ tries }: Load): number | undefined {
  const failed = tries.flatMap(({ failure }, nth) => (failure === null ? [] : [nth]));
  const last = failed.find((nth, at) => (failed[at + 1] ?? Infinity) > nth + GOOD_RUN) ?? Infinity;
  for (const { failure } of tries.slice(last + 1))
    if (failure !== null) console.log(`A later request has failed: ${failure}`);
  return tries[last]?.startMs;
}

function print(name: string, cells: readonly (string | number)[]): void {
  console.log(
    name.padEnd(26) +
      cells.map((cell) => (typeof cell === "string" ? cell : cell.toFixed(1)).padStart(15)).join(""),
  );
}
