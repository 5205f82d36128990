import { cpus } from "node:os";
import { BUNDLE } from "../harness/bundle.ts";
import { pathOf, RELEASED_BUNDLE } from "../harness/programs.ts";
import { type Box, eventually, Shop } from "../system/kubernetes/shop.ts";
import { listOf, podOf, podSpecOf } from "../system/kubernetes/workloads.ts";
import { median } from "./compare.ts";

/**
 * `npm run bench -- pod-network`: one TCP stream and pings between pods on two boxes, with this build and with 0.1.0, which sends plain
 * text. The boxes share this machine's cores, so the CPU time is that of both ends. It leaves out what the idle boxes use.
 */
const MEBIBYTES = 1_024;
const ROUNDS = 3;
const SINK = "exec nc -ll -p 9000 -e sh -c 'dd of=/dev/null bs=1M 2> /dev/null'";

const plain = await measure(pathOf(RELEASED_BUNDLE));
const encrypted = await measure(BUNDLE);
console.table({ "plain text": plain, WireGuard: encrypted });

async function measure(bundle: string): Promise<Record<string, string>> {
  const shop = await Shop.open(["shop-1", "shop-2"]);
  const [one, two] = shop.boxes as [Box, Box];
  try {
    for (const box of shop.boxes) {
      box.bundle = bundle;
      box.boot();
    }
    await one.untilHealthy(2);
    const pods = listOf(
      podOf("sink", podSpecOf(SINK, {}, { nodeName: one.name })),
      podOf("source", podSpecOf("exec sleep 86400", {}, { nodeName: two.name })),
    );
    await eventually("the pods are accepted", () => one.apply(pods));
    await one.kubectl("wait --for=condition=Ready pods --all --timeout=200s");
    const sink = await one.kubectl("get pod sink -o jsonpath={.status.podIP}");
    const inSource = (script: string) => two.kubectl("exec source -- sh -ec", script);

    const idle = await time(() => inSource("sleep 10"));
    const send = `nc ${sink} 9000 -e sh -c 'dd if=/dev/zero bs=1M count=${MEBIBYTES} 2> /dev/null'`;
    const rates: number[] = [];
    const costs: number[] = [];
    while (rates.length < ROUNDS) {
      const { seconds, cpuSeconds } = await time(() => inSource(send));
      rates.push((MEBIBYTES * 2 ** 20 * 8) / 1e6 / seconds);
      costs.push(((cpuSeconds - (idle.cpuSeconds * seconds) / idle.seconds) * 1_024) / MEBIBYTES);
    }
    const [, pingMs = ""] =
      /max = [\d.]+\/([\d.]+)/.exec(await inSource(`ping -qc 500 -i 0.01 ${sink}`)) ?? [];
    const kind = await two.run(["ip", "-details", "link"]);
    return {
      "Mbit/s": `${median(rates)?.toFixed(0)}`,
      "CPU seconds per GiB": `${median(costs)?.toFixed(1)}`,
      "ping, ms": pingMs,
      link: /^ +(wireguard|tun) /m.exec(kind)?.[1]?.replace("tun", "wireguard-go") ?? "",
    };
  } finally {
    await shop.close();
  }
}

async function time(work: () => Promise<unknown>): Promise<{ seconds: number; cpuSeconds: number }> {
  const idleMs = () => cpus().reduce((sum, { times }) => sum + times.idle, 0);
  const startMs = performance.now();
  const idleBeforeMs = idleMs();
  await work();
  const seconds = (performance.now() - startMs) / 1_000;
  return { seconds, cpuSeconds: cpus().length * seconds - (idleMs() - idleBeforeMs) / 1_000 };
}
