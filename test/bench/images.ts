import { execFileSync, spawn } from "node:child_process";
import { readFileSync, rmSync } from "node:fs";
import { request } from "node:http";
import { availableParallelism } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { responseTo } from "../../agent/platform/async/http-response.ts";
import { CONTAINERD_SOCKET } from "../../agent/privileged/kubernetes-host/images.ts";
import { writeRandomImage } from "../system/kubernetes/images.ts";
import { type Box, eventually, Shop, WAIT_MS } from "../system/kubernetes/shop.ts";
import { median } from "./compare.ts";

/**
 * `npm run bench -- images`: the time from `trivet image import` on one box until three boxes have the image, while a till sells. The
 * yardstick is the same job by hand: `ctr` imports the file on one box, and the other two fetch it with `curl` and import it. Each
 * import ends with a sync, as Trivet's does. All boxes share this machine's cores and its disk.
 */
const { values } = parseArgs({
  options: { megabytes: { type: "string", default: "272" }, rounds: { type: "string", default: "3" } },
});
const BYTES = 1e6 * Number(values.megabytes);
const POLL_MS = 50;
const SALE_PAUSE_MS = 100;
const COPY = "/var/lib/copy.tar";

/** The figures of one round, by their labels. */
type Figures = Readonly<Record<string, number>>;

const shop = await Shop.open(["shop-1", "shop-2", "shop-3"]);
const [first, ...others] = shop.boxes as [Box, Box, Box];
const file = join(shop.directory, "image.tar");
let images = 0;
try {
  for (const box of shop.boxes) box.boot("--socket", "/run/api.sock");
  await first.untilHealthy(3);
  await first.run(["busybox", "httpd", "-p", "8080", "-h", shop.directory]);
  await execute("CREATE TABLE sale (cents)");
  await report("On an idle machine", 0);
  await report("With an endless loop for each core", availableParallelism());
} finally {
  await shop.close();
}

async function report(title: string, loops: number): Promise<void> {
  const busy = Array.from({ length: loops }, () => spawn("sh", ["-c", "while :; do :; done"]));
  const rounds: Figures[] = [];
  try {
    while (rounds.length < Number(values.rounds))
      rounds.push({
        ...(await whileSelling("by hand", byHand)),
        ...(await whileSelling("Trivet", byTrivet)),
      });
  } finally {
    for (const loop of busy) loop.kill();
  }
  console.log(`\n${title}: the median, then each round`);
  for (const label of Object.keys(rounds[0] ?? {})) {
    const figures = rounds.map((round) => round[label] ?? null);
    const cells = [median(figures), ...figures].map((figure) => `${figure?.toFixed(1)}`.padStart(9));
    console.log(label.padEnd(48) + cells.join(""));
  }
}

async function byHand(): Promise<Figures> {
  const importOn = async (box: Box, path: string): Promise<void> => {
    await box.run(["ctr", "-a", CONTAINERD_SOCKET, "-n", "k8s.io", "images", "import", path]);
    await box.run(["sync", "--file-system", "/var/lib"]);
  };
  const url = `http://${first.address}:8080/image.tar`;
  const local = await secondsOf(() => importOn(first, file));
  const copy = await secondsOf(() => Promise.all(others.map((box) => box.run(["curl", "-fso", COPY, url]))));
  const remote = await secondsOf(() => Promise.all(others.map((box) => importOn(box, COPY))));
  for (const box of others) await box.run(["rm", COPY]);
  return {
    "ctr images import on one box, s": local,
    "curl to the other two, s": copy,
    "on all three boxes, s": local + copy + remote,
  };
}

async function byTrivet(name: string): Promise<Figures> {
  const hasFetched = ({ directory }: Box): boolean =>
    new RegExp(`Fetched an image.*${name}`).test(readFileSync(join(directory, "log/trivet.log"), "utf8"));
  const local = await secondsOf(() => first.trivet("image", "import", file));
  const remote = await secondsOf(() =>
    eventually(`all boxes have ${name}`, async () => others.every(hasFetched), WAIT_MS, POLL_MS),
  );
  return { "trivet image import on one box, s": local, "on all three boxes, s": local + remote };
}

/** Lets `spread` take a new image to all boxes, and adds the latency of the sales during that time to its figures. */
async function whileSelling(way: string, spread: (name: string) => Promise<Figures>): Promise<Figures> {
  const name = `trivet.local/random-${++images}:1`;
  writeRandomImage(file, name, BYTES);
  execFileSync("sync", ["--file-system", file]);
  const salesMs: number[] = [];
  let isSelling = true;
  const sell = async (): Promise<void> => {
    for (; isSelling; await delay(SALE_PAUSE_MS))
      salesMs.push(1_000 * (await secondsOf(() => execute("INSERT INTO sale VALUES (250)"))));
  };
  const spreading = spread(name).finally(() => {
    isSelling = false;
  });
  const [figures] = await Promise.all([spreading, sell()]);
  rmSync(file);
  const sales = { "median sale, ms": median(salesMs) ?? 0, "slowest sale, ms": Math.max(...salesMs) };
  return Object.fromEntries(
    Object.entries({ ...figures, ...sales }).map(([label, figure]) => [`${way}: ${label}`, figure]),
  );
}

/** Runs a statement on the box that sends the image, which is the busiest. */
async function execute(sql: string): Promise<void> {
  const socketPath = join(first.directory, "run/api.sock");
  const headers = { "content-type": "application/json" };
  const sent = request({ socketPath, method: "POST", path: "/db/execute", headers });
  const response = await responseTo(sent.end(JSON.stringify([sql])), Infinity);
  const body = await text(response);
  if (response.statusCode !== 200 || body.includes('"error"')) throw new Error(`${sql}: ${body}`);
}

async function secondsOf(work: () => Promise<unknown>): Promise<number> {
  const startMs = performance.now();
  await work();
  return (performance.now() - startMs) / 1_000;
}
