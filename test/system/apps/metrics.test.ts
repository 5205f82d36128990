import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import { type Box, eventually, stepsOf } from "../kubernetes/shop.ts";
import { COUNTER, deployScript, openScene, sendMetrics } from "./scene.ts";

const MINUTE_MS = 60_000;
const OUTAGE_MS = 5 * MINUTE_MS;

t.test("metrics reach head office, also after an outage in which a box dies", async (t) => {
  const { shop, office, box, boot, readSeries, setUplink } = await openScene(t, [
    "shop-1",
    "shop-2",
    "shop-3",
  ]);
  const step = stepsOf(t);
  const untilSampled = (match: string, count: number, afterMs = 0) =>
    eventually(
      `${count} series of ${match}`,
      async () => {
        const series = await readSeries(match);
        return series.filter(({ timestamps }) => Math.max(...timestamps) > afterMs).length >= count && series;
      },
      10 * MINUTE_MS,
      5_000,
    );

  await step("one setting sends an app's own counter, and the default set", async (t) => {
    await deployScript(office, "till", COUNTER.script, {
      metadata: COUNTER.metadata,
      spec: { nodeName: box.name },
    });
    await t.rejects(box.run(["pgrep", "vmagent"]), "nothing is sent by default");
    await sendMetrics(office);
    const [sales] = await untilSampled("till_sales_total", 1);
    t.match(sales?.metric, { site: "0421", namespace: "till", pod: /^till-/ });
    await untilSampled("trivet_ready", 3);
    await untilSampled("node_cpu_usage_seconds_total", 3);
    const all = await readSeries('{site="0421"}');
    const names = [...new Set(all.map(({ metric }) => metric["__name__"]))].sort();
    t.comment(`${all.length} series: ${names.join(" ")}`);
    const wanted = [
      "trivet_app_info",
      "trivet_box_memory_available_bytes",
      "trivet_box_written_bytes_total",
      "container_memory_working_set_bytes",
      "kube_pod_container_status_restarts_total",
      "up",
    ];
    for (const name of wanted) t.ok(names.includes(name), name);
  });

  await step("only the dead box's last samples are missing", async (t) => {
    const victim = shop.boxes[2] as Box;
    const cutMs = Date.now();
    await setUplink("down");
    await delay(OUTAGE_MS - MINUTE_MS);
    await victim.cutPower();
    const deathMs = Date.now();
    await delay(MINUTE_MS);
    await setUplink("up");
    const minutesOf = (ms: number): string => ((ms - cutMs) / MINUTE_MS).toFixed(1);
    const findGaps = ({ timestamps }: { readonly timestamps: readonly number[] }) =>
      timestamps.flatMap((ms, nth) => {
        const beforeMs = timestamps[nth - 1] ?? ms;
        return ms - beforeMs > 1.5 * MINUTE_MS ? [[beforeMs, ms] as const] : [];
      });
    const upMs = Date.now();
    t.strictSame(
      (await untilSampled("till_sales_total", 1, upMs)).flatMap(findGaps),
      [],
      "the counter has no gap",
    );
    boot(victim);
    for (const series of await untilSampled("trivet_ready", 3, Date.now())) {
      const name = series.metric["instance"];
      const gaps = findGaps(series);
      t.comment(`${name}: samples at ${series.timestamps.map(minutesOf).join(" ")} minutes after the cut`);
      if (name !== victim.name) t.strictSame(gaps, [], `${name} has no gap`);
      else
        t.ok(
          series.timestamps.some((ms) => ms > cutMs && ms < deathMs),
          `the queue has survived the power cut at ${minutesOf(deathMs)} minutes`,
        );
    }
  });
});
