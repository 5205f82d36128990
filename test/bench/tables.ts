import { cp } from "node:fs/promises";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { Office } from "../harness/fleet/desk.ts";
import { priceList } from "../harness/fleet/price-list.ts";
import { seededRng } from "../harness/rng.ts";
import { TestCluster } from "../harness/test-cluster.ts";
import { HostClient } from "../system/network/host-client.ts";
import { inNetwork, OFFICE, putBehindNat } from "../system/network/nat.ts";
import { type VirtualHost, VirtualNetwork } from "../system/network/virtual-network.ts";
import { childPeakMib } from "./process-memory.ts";

/**
 * Measures what a price list costs a site of three boxes, while a till sells. The site's router counts the bytes in both directions, with all
 * headers. The time runs from the start of the command until a query at the site returns the new prices.
 *
 *     --rows 500000    the length of the list
 *     --rounds 3       how often each small change is measured
 */
const { values: options } = parseArgs({
  options: {
    rows: { type: "string", default: "50000" },
    rounds: { type: "string", default: "5" },
  },
});

const ROWS = Number(options.rows);
const CHANGES = { "one price changes": 1, "100 prices change": 100 };
const SALE_MS = 20;
const QUIET_MS = 3_000;

const cleanups: (() => unknown)[] = [];
const teardown = (each: () => unknown) => void cleanups.unshift(each);
try {
  const network = await VirtualNetwork.create(5, "10.77.0");
  teardown(() => network.remove());
  const [outside, router, ...hosts] = network.hosts.toReversed() as [
    VirtualHost,
    VirtualHost,
    ...VirtualHost[],
  ];
  await putBehindNat(outside, router);
  for (const host of hosts) await inNetwork(host, `ip route add ${OFFICE} via ${router.address}`);
  const countBytes = async (): Promise<number> => {
    const [{ stats64 }] = JSON.parse((await inNetwork(router, "ip -json -statistics link show wan")).stdout);
    return stats64.rx.bytes + stats64.tx.bytes;
  };
  const office = await Office.openAt(
    { teardown },
    { address: OFFICE, enter: outside.enter, timeoutMs: 600_000 },
    "0421",
  );
  await office.server.startRegistry();
  await cp(office.path("secrets/artifact.key.pem"), office.path("keys/shop.pem"));
  const places = hosts.map((host) => new HostClient(host));
  teardown(() => Promise.all(places.map((place) => place.end())));
  const flags = ["--site-file", office.path("secrets/0421.site"), "--artifact-keys", office.path("keys")];
  const cluster = await TestCluster.start(3, () => flags, { places });
  teardown(() => cluster.end());
  const leader = await cluster.untilLed();
  const box = cluster.agents.find((each) => each !== leader) ?? leader;
  await box.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY)"]);
  await office.until("fleet status 0421", /health +ok\n.*boxes +3\n/s);

  const rng = seededRng(2);
  const prices = Array.from({ length: ROWS }, () => 1 + rng.below(5_000));
  const measure = async (what: string, changedRow = 0): Promise<void> => {
    const csv = priceList(ROWS, (nth) => prices[nth] ?? 0);
    await office.write({ "products.csv": csv });
    // The query reads one row, because a scan would hold up the sales itself.
    const [sku] = csv.split("\n")[1 + changedRow]?.split(",") ?? [];
    const readPrice = async (): Promise<unknown> =>
      (await box.query(`SELECT cents FROM product WHERE sku = '${sku}'`)).results?.[0]?.values?.[0]?.[0];
    await delay(QUIET_MS);
    const bytes = await countBytes();
    const startMs = performance.now();
    let isDone = false;
    let slowestMs = 0;
    let deskMib = 0;
    const sell = async (): Promise<void> => {
      for (; !isDone; await delay(SALE_MS)) {
        const beganMs = performance.now();
        const answer = await box.execute(["INSERT INTO sale DEFAULT VALUES"]);
        if (answer.status !== 200) throw new Error(`a sale has failed: ${answer.error}`);
        slowestMs = Math.max(slowestMs, performance.now() - beganMs);
        deskMib = Math.max(deskMib, childPeakMib(process.pid, "publish"));
      }
    };
    const selling = sell();
    const publishing = office.run("table publish product products.csv");
    while ((await readPrice()) !== prices[changedRow]) await delay(100);
    const seconds = (performance.now() - startMs) / 1_000;
    await publishing;
    isDone = true;
    await selling;
    await delay(QUIET_MS);
    const kb = ((await countBytes()) - bytes) / 1_000;
    const figures = [
      `${kb.toFixed(1)} kB`,
      `${seconds.toFixed(1)} s`,
      `${slowestMs.toFixed(0)} ms`,
      `${deskMib.toFixed(0)} MiB`,
    ];
    console.log(`| ${what} | ${figures.join(" | ")} |`);
  };

  console.log(
    `\n| ${ROWS} rows | over the uplink | in effect after | slowest sale | the command's memory |\n|---|---|---|---|---|`,
  );
  await measure("the first load");
  for (const [what, count] of Object.entries(CHANGES))
    for (let round = 0; round < Number(options.rounds); round++) {
      const chosen = new Set<number>();
      while (chosen.size < count) chosen.add(rng.below(ROWS));
      for (const nth of chosen) prices[nth] = (prices[nth] ?? 0) + 1 + rng.below(500);
      await measure(what, Math.min(...chosen));
    }
  for (const nth of prices.keys()) prices[nth] = (prices[nth] ?? 0) + 1;
  await measure("every price changes");
} finally {
  for (const cleanup of cleanups) await cleanup();
}
