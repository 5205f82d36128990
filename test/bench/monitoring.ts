import { readFileSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { COUNTER, deployScript, openScene, sendMetrics } from "../system/apps/scene.ts";
import { eventually } from "../system/kubernetes/shop.ts";

/**
 * Measures what logs and metrics cost a site of three boxes. The site's router counts the bytes in both directions, with all headers.
 * `TRIVET_IDLE_S` is how long each phase lasts.
 */
const PHASE_S = Number(process.env["TRIVET_IDLE_S"] ?? 300);
const MONTH_S = 30 * 86_400;
/** 10 MB a minute, in lines of 100 bytes. */
const NOISE = "while sleep 1; do yes $(seq -s x 1 36) | head -n 1700; done";
const SALE = '["CREATE TABLE IF NOT EXISTS sale (n)", "INSERT INTO sale VALUES (1)"]';

const cleanups: (() => unknown)[] = [];
try {
  const names = ["shop-1", "shop-2", "shop-3"];
  const scene = await openScene({ teardown: (each) => void cleanups.unshift(each) }, names);
  const { office, box, countBytes, readSeries } = scene;
  const say = (what: string, figure: string): void => console.log(`| ${what} | ${figure} |`);
  const readOf = async (pattern: string, file: string, field: string): Promise<number> => {
    const pids = (await box.run(["pgrep", "-f", pattern])).split("\n");
    const texts = pids.map((pid) => readFileSync(box.pathOf(`/proc/${pid}/${file}`), "utf8"));
    return texts.reduce(
      (sum, text) => sum + Number(new RegExp(`^${field}:\\s+(\\d+)`, "m").exec(text)?.[1]),
      0,
    );
  };
  /** Resolves with how much each figure has grown while `work` ran. */
  const growthOf = async (work: () => Promise<unknown>, ...figures: readonly (() => Promise<number>)[]) => {
    const before = await Promise.all(figures.map((read) => read()));
    await work();
    return Promise.all(figures.map(async (read, nth) => (await read()) - (before[nth] ?? 0)));
  };
  const writtenBy = (pattern: string) => () => readOf(pattern, "io", "write_bytes");
  const sell = async (what: string, forS: number): Promise<void> => {
    const times: number[] = [];
    for (const endMs = performance.now() + 1_000 * forS; performance.now() < endMs; await delay(200)) {
      const curl = ["curl", "-fsSo", "/dev/null", "-w", "%{time_total}", "--json", SALE];
      times.push(1_000 * Number(await box.run([...curl, "http://127.0.0.1:4001/db/execute"])));
    }
    times.sort((one, other) => one - other);
    const at = (share: number) => times[Math.floor(share * (times.length - 1))]?.toFixed(1);
    say(`a sale ${what}: median, 99th percentile, slowest`, `${at(0.5)}, ${at(0.99)}, ${at(1)} ms`);
  };

  console.log("\n| | |\n|---|---|");
  const spec = { nodeName: box.name };
  await deployScript(office, "till", COUNTER.script, { metadata: COUNTER.metadata, spec });
  await sendMetrics(office);
  await eventually("all boxes send", async () => (await readSeries("trivet_ready")).length === names.length);
  const [sent = 0, queued = 0] = await growthOf(
    () => delay(1_000 * PHASE_S),
    countBytes,
    writtenBy("/vmagent "),
  );
  say("the series of three boxes with one app", `${(await readSeries('{site="0421"}')).length}`);
  say("the site's uplink", `${((sent * MONTH_S) / PHASE_S / 1e6).toFixed(0)} MB a month`);
  say("vmagent writes to the card", `${((queued * 3_600) / PHASE_S / 1e3).toFixed(0)} kB an hour`);
  const mibOf = async (field: string) => ((await readOf("/vmagent ", "status", field)) / 1024).toFixed(0);
  say("vmagent's memory; without its program file", `${await mibOf("VmRSS")}; ${await mibOf("RssAnon")} MiB`);

  await sell("at a quiet site", PHASE_S / 3);
  await deployScript(office, "noise", NOISE, { spec });
  const [logged = 0, kubelet = 0, kept = 0] = await growthOf(
    () => sell("beside a pod that logs 10 MB a minute", PHASE_S),
    ...["/containerd ", "^[^ ]*/kubelet ", "/addons.mjs "].map(writtenBy),
  );
  const toKb = (bytes: number): string => (bytes / 1e3).toFixed(0);
  say(
    "meanwhile, containerd; the kubelet; the keeper of logs write",
    `${toKb(logged)}; ${toKb(kubelet)}; ${toKb(kept)} kB`,
  );
  let isSelling = true;
  const searching = (async () => {
    const startMs = performance.now();
    let searches = 0;
    for (; isSelling; searches++) await office.run("app logs noise --site 0421 --grep nothing");
    say(
      "a search of all that from the desk",
      `${((performance.now() - startMs) / searches / 1_000).toFixed(1)} s`,
    );
  })();
  await sell("during those searches", PHASE_S / 10);
  isSelling = false;
  await searching;
} finally {
  for (const cleanup of cleanups) await cleanup();
}
