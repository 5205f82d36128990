// Two shops and their head office, on this machine. Build Trivet first (`npm ci && npm run build`), then run:
//
//     node examples/shop/shop.mjs
//
// This script only starts programs and serves two pages. It moves no data: Trivet does that.
import { execFile, spawn } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer as createWebServer } from "node:http";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";

const TRIVET = join(import.meta.dirname, "../../dist/trivet.mjs");
/** The pages' port. The example uses 40 ports from there on. */
const PORT = Number(process.env.SHOP_PORT ?? 8000);
const PAGES = `http://127.0.0.1:${PORT}`;
const cwd = mkdtempSync(join(tmpdir(), "trivet-shop-"));
const say = (text) => process.stdout.write(`${text}\n`);
const running = new Map();
process.on("exit", () => {
  for (const child of running.values()) child.kill("SIGKILL");
  rmSync(cwd, { recursive: true, force: true, maxRetries: 5 });
});
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, () => process.exit());

// Box 0 is the fleet's broker, boxes 1 to 3 are shop 0421, and box 4 is shop 0007.
const api = (box) => `http://127.0.0.1:${PORT + 10 + box}`;
const bus = (box) => `127.0.0.1:${PORT + 20 + box}`;
const devices = (box) => `127.0.0.1:${PORT + 30 + box}`;
const SHOP = [1, 2, 3];

function start(name, ...args) {
  running.set(name, spawn(process.execPath, args, { cwd, stdio: "ignore" }));
}

function startBox(box) {
  const peers = [
    "--key=0421.key",
    "--bootstrap-expect=3",
    ...SHOP.map((other) => `--peer=mqtts://${bus(other)}`),
  ];
  const role = SHOP.includes(box)
    ? ["--site-file=secrets/0421.site", ...peers]
    : box > 0
      ? ["--site-file=secrets/0007.site"]
      : ["--cluster=head-office", "--key=cluster.key"];
  const ports = [`--http=${new URL(api(box)).host}`, `--mqtt=${bus(box)}`, `--device-mqtt=${devices(box)}`];
  start(
    box,
    TRIVET,
    "agent",
    `--name=box-${box}`,
    `--data=box-${box}`,
    `--http-origin=${PAGES}`,
    ...ports,
    ...role,
  );
}

/** Runs a command, and retries while the boxes are starting. */
async function trivet(...args) {
  for (let left = 60; ; left--) {
    try {
      return await promisify(execFile)(process.execPath, [TRIVET, ...args], { cwd });
    } catch (error) {
      if (left === 0) throw error;
      await delay(1_000);
    }
  }
}

// The shops' internet connection, which you can cut. Here head office's own MQTT listener is the fleet's broker.
const wires = new Set();
let isCut = false;
const setFlow = (socket) => (isCut ? socket.cork() : socket.uncork());
createServer((shop) => {
  const office = connect(PORT + 30, "127.0.0.1");
  for (const [from, to] of [
    [shop, office],
    [office, shop],
  ]) {
    wires.add(from.on("error", () => undefined).on("close", () => wires.delete(from) && to.destroy()));
    setFlow(from.pipe(to));
  }
}).listen(PORT + 1, "127.0.0.1");

createWebServer(({ url }, response) => {
  const page = readFileSync(
    join(import.meta.dirname, url === "/kitchen" ? "kitchen.html" : "till.html"),
    "utf8",
  );
  response
    .setHeader("content-type", "text/html")
    .end(page.replace('["BOXES"]', JSON.stringify(SHOP.map(api))));
}).listen(PORT, "127.0.0.1");

say("Starting five boxes...");
for (const name of ["cluster.key", "0421.key"])
  writeFileSync(join(cwd, name), (await trivet("key")).stdout, { mode: 0o600 });
startBox(0);
await trivet("fleet", "init", "shop", `--broker=mqtt://127.0.0.1:${PORT + 1}`);
await trivet("fleet", "enrol", "0421", "0007");
const [, officeKey] = readFileSync(join(cwd, "secrets/collector.key.pem"), "utf8").split("\n");
writeFileSync(
  join(cwd, "fleet.yaml"),
  `fleet: shop
settings: { capture: [sale] }
send: { topics: ["$rows/#", "fridge/+/alarm"], to: ${officeKey} }
`,
);
const broker = `--broker=mqtt://${devices(0)}`;
await trivet("fleet", "publish", broker);
start("collector", TRIVET, "fleet", "collect", `--http=127.0.0.1:${PORT + 2}`, broker);
for (const box of [1, 2, 3, 4]) startBox(box);
for (const box of [1, 4]) {
  await trivet(
    "sql",
    `--api=${api(box)}`,
    "CREATE TABLE IF NOT EXISTS sale (id TEXT PRIMARY KEY, what TEXT, cents INTEGER)",
  );
  await trivet("capture", `--api=${api(box)}`, "sale");
}
await trivet("sql", `--api=${api(4)}`, "INSERT OR IGNORE INTO sale VALUES ('first', 'soup', 590)");
const startFridge = () => start("fridge", join(import.meta.dirname, "fridge.mjs"), ...SHOP.map(devices));
startFridge();

/** Returns the box to which the fridge is connected, or undefined. */
async function findFridge() {
  const statusOf = (box) =>
    fetch(`${api(box)}/status`)
      .then((response) => response.json())
      .catch(() => null);
  const statuses = await Promise.all(SHOP.map(statusOf));
  return SHOP[statuses.findIndex((status) => status?.devices?.clients > 0)];
}

say(`
Till         ${PAGES}/till
Kitchen      ${PAGES}/kitchen
Head office  http://127.0.0.1:${PORT + 2}

Type a letter or digit, and Enter: t for head office's totals, 1, 2 or 3 to kill or restart a box of shop 0421,
f to kill the fridge together with its box or to restart it, or u to cut or mend the uplink. Ctrl-C ends it all.`);
for await (const line of createInterface({ input: process.stdin })) {
  const box = Number(line);
  if (line === "t") {
    say((await trivet("fleet", "sql", "SELECT site, sum(cents) AS cents FROM sale GROUP BY site")).stdout);
  } else if (line === "u") {
    isCut = !isCut;
    wires.forEach(setFlow);
    say(isCut ? "The uplink is cut." : "The uplink is back.");
  } else if (line === "f") {
    const own = await findFridge();
    running.get(own)?.kill("SIGKILL");
    const wasUp = running.get("fridge").kill("SIGKILL");
    if (!wasUp) startFridge();
    say(wasUp ? `The fridge is dead${own ? `, and so is box ${own}` : ""}.` : "The fridge is starting.");
  } else if (SHOP.includes(box)) {
    const wasUp = running.get(box).kill("SIGKILL");
    if (!wasUp) startBox(box);
    say(`Box ${box} is ${wasUp ? "dead" : "starting"}.`);
  }
}
