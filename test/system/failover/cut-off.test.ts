import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { type Test, t } from "tap";
import { type Box, eventually, Shop, stepsOf } from "../kubernetes/shop.ts";
import { listOf, podSpecOf, workloadOf } from "../kubernetes/workloads.ts";
import { Scene, SITE, SITE_FLAGS } from "./scene.ts";

/** One run of the pod `ticker-0`. Its times are from the kernel's monotonic clock, which all boxes on this machine share. */
interface Run {
  readonly box: string;
  readonly fromS: number;
  readonly untilS: number;
}

function runsOn({ name, directory }: Box): readonly Run[] {
  const ticks = join(directory, "log/ticks");
  return (existsSync(ticks) ? readdirSync(ticks) : []).flatMap((file) => {
    // The last line may be incomplete.
    const times = readFileSync(join(ticks, file), "latin1").split("\n").slice(0, -1).map(Number);
    return times.length > 0 ? [{ box: name, fromS: times[0] ?? 0, untilS: times.at(-1) ?? 0 }] : [];
  });
}

/** For each run but the first, the seconds between the end of all earlier runs and its start. */
function gapsIn(boxes: readonly Box[]): readonly number[] {
  const runs = boxes.flatMap(runsOn).sort((a, b) => a.fromS - b.fromS);
  return runs
    .slice(1)
    .map(({ fromS }, nth) => fromS - Math.max(...runs.slice(0, nth + 1).map(({ untilS }) => untilS)));
}

t.test("a box is cut off, and two pods of a StatefulSet never run at once", async (t) => {
  const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
  t.teardown(() => shop.close());
  const { boxes } = shop;
  for (const box of boxes) box.boot(...SITE_FLAGS);
  const scene = await Scene.open(shop, 3);
  const step = stepsOf(t);
  const processesOn = (box: Box): Promise<string> => box.run(["ps", "-eo", "args"]);
  const hasAddress = async (box: Box): Promise<boolean> => (await box.run(["ip", "address"])).includes(SITE);

  /** Cuts off the holder of the site address, with the ticker on it. Resolves with the gap between the two runs. */
  const cutOff = async (
    t: Test,
    scenario: {
      readonly meanwhile?: (victim: Box, others: readonly Box[], t: Test) => Promise<unknown>;
      readonly mend?: (victim: Box) => Promise<unknown>;
    },
  ): Promise<number> => {
    const victim = await scene.find("holder", boxes[0] as Box);
    const others = boxes.filter((box) => box !== victim);
    const [witness] = others as [Box];
    await scene.place(victim, ["web", "ticker"]);
    // The cable stays plugged in, and only the packets are lost.
    const cuts = others.flatMap(
      (other) =>
        [
          [victim, other],
          [other, victim],
        ] as const,
    );
    await shop.network.setFaults({
      cuts: cuts.map(([from, to]) => [boxes.indexOf(from), boxes.indexOf(to)]),
    });
    await scenario.meanwhile?.(victim, others, t);
    await scene.untilMoved(witness, victim, "ticker", 1);
    const lastOf = (box: Box): number => Math.max(...runsOn(box).map(({ fromS }) => fromS));
    await eventually("the new pod has written", async () =>
      others.some((box) => lastOf(box) > lastOf(victim)),
    );
    t.notOk(await hasAddress(victim), "it has given the site address up");
    t.match(await scene.api(SITE, "/api/v1/nodes"), victim.name);
    const gapS = gapsIn(boxes).at(-1) ?? 0;
    t.comment(`no pod ran for ${gapS.toFixed(2)} s`);
    await scenario.mend?.(victim);
    await shop.network.setFaults({});
    await witness.untilHealthy(3);
    return gapS;
  };
  const scenario = (name: string, parts: Parameters<typeof cutOff>[1]): Promise<void> =>
    step(name, async (t) => {
      await cutOff(t, parts);
      t.ok(Math.min(...gapsIn(boxes)) > 0, "no two runs overlap");
    });

  await scenario("its agent lives", {
    meanwhile: async (victim, _, t) => {
      await eventually("its kubelet is gone", async () => !/^\S*kubelet /m.test(await processesOn(victim)));
      t.match(await processesOn(victim), "httpd", "pods that may run twice keep running");
    },
  });
  await scenario("its agent is stopped", {
    meanwhile: (victim) => victim.signalAgent("STOP"),
    mend: (victim) => victim.signalAgent("CONT"),
  });
  const starter = "^sh -c while";
  await scenario("its agent is killed, and stays dead", {
    meanwhile: async (victim) => {
      await victim.run(["pkill", "-STOP", "-f", starter]);
      await victim.signalAgent("KILL");
    },
    mend: (victim) => victim.run(["pkill", "-CONT", "-f", starter]),
  });
  await scenario("its kubelet restarts", { meanwhile: (victim) => victim.run(["pkill", "-x", "kubelet"]) });
  await scenario("it reboots", {
    meanwhile: async (victim) => {
      await victim.cutPower();
      victim.boot(...SITE_FLAGS);
    },
  });
  await scenario("the leader changes twice", {
    meanwhile: async (victim, others, t) => {
      const [witness] = others as [Box];
      await eventually("it is marked", async () => /Evicting in \d+ s/.test(await witness.trivet("status")));
      for (let changes = 0; changes < 2; changes++) {
        const leader = await scene.find("leader", witness);
        await others.find((box) => box !== leader)?.trivet("node", "transfer");
      }
      t.ok(
        (await scene.pods(witness)).some(({ app, node }) => app === "ticker" && node === victim.name),
        "before the takeover",
      );
    },
  });

  await step("a short cut restarts no exclusive pod", async (t) => {
    const [victim, witness] = boxes as [Box, Box];
    await scene.place(victim, ["ticker"]);
    const ticker = async () => (await scene.pods(witness)).find(({ app }) => app === "ticker");
    const before = await ticker();
    victim.setCable("down");
    await eventually(
      "it is marked",
      async () => (await witness.status()).kubernetes?.boxes[0]?.out ?? null,
      10_000,
      50,
    );
    victim.setCable("up");
    await witness.untilHealthy(3);
    t.strictSame(
      await eventually("it is ready", async () => ((await ticker())?.isReady ? ticker() : null)),
      before,
    );
  });

  await step(
    "without a quorum, pods stop on all boxes unless they are allowed to keep running",
    async (t) => {
      const [one] = boxes as [Box];
      const marked = (kind: string, name: string, isExclusive: boolean) => {
        const metadata = { labels: { app: name }, annotations: { "trivet/exclusive": `${isExclusive}` } };
        return workloadOf(
          kind,
          name,
          {},
          { template: { metadata, spec: podSpecOf(`sleep 86400; echo ${name}`) } },
        );
      };
      await one.apply(
        listOf(marked("StatefulSet", "carefree", false), marked("Deployment", "careful", true)),
      );
      await scene.place(one, ["carefree", "careful"]);
      const all = async (): Promise<string> => (await Promise.all(boxes.map(processesOn))).join("\n");
      t.match(await all(), "echo careful");
      for (const box of boxes) box.setCable("down");
      await eventually("they have stopped", async () => !/echo careful|\/ticks\//.test(await all()));
      t.match(await all(), "echo carefree");
      for (const box of boxes) box.setCable("up");
      await eventually(
        "they run again",
        async () => /echo careful/.test(await all()) && /\/ticks\//.test(await all()),
      );
      await one.untilHealthy(3);
      t.ok(Math.min(...gapsIn(boxes)) > 0, "no two runs overlap");
    },
  );

  await step("a box whose fence does not work says so, and keeps its exclusive pods", async (t) => {
    const [victim, witness] = boxes as [Box, Box];
    await scene.place(victim, ["ticker"]);
    const status = (wanted: RegExp) =>
      eventually(`${wanted}`, async () => wanted.exec(await witness.trivet("status")));
    await victim.run(["pkill", "-STOP", "-f", "fence.sh$"]);
    await status(/shop-1: The fence service is not working/);
    victim.setCable("down");
    t.ok(Number((await status(/Evicting in (\d+) s/))[1]) > 100_000);
    victim.setCable("up");
    await victim.run(["pkill", "-CONT", "-f", "fence.sh$"]);
    await eventually("all is well", () => victim.trivet("status", "--check"));
  });

  await step("the checker detects a fence that does nothing", async (t) => {
    const signal = (name: string) => (victim: Box) => victim.run(["pkill", name, "-f", "fence.sh$"]);
    t.ok((await cutOff(t, { meanwhile: signal("-STOP"), mend: signal("-CONT") })) < 0);
  });
});
