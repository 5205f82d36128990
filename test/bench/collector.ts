import { spawn } from "node:child_process";
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { connectAsync } from "mqtt";
import { chromium } from "playwright-core";
import { publicKeyOf } from "../../agent/platform/identity-key.ts";
import { encryptMessage } from "../../agent/services/fleet/private-message.ts";
import { signJson } from "../../agent/services/fleet/signature.ts";
import { fleetTopics } from "../../agent/services/fleet/site/uplink.ts";
import { KILL_WITH_PARENT } from "../harness/agent-place.ts";
import { BUNDLE } from "../harness/bundle.ts";
import { freePorts } from "../harness/free-ports.ts";
import { Mosquitto } from "../harness/mosquitto.ts";
import { findProgram } from "../harness/programs.ts";
import { TestCluster } from "../harness/test-cluster.ts";
import { until } from "../harness/until.ts";
import { cpuMsOf, memoryOf } from "./process-memory.ts";

/**
 * Measures `trivet fleet collect`, with one Mosquitto and one agent as the database. Each site has its own key, and sends one batch. The
 * batches are encrypted in advance and sent over one connection, so that the sites take no CPU. `fleet.ts` measures the connections.
 */
const SITES = Number(process.env["TRIVET_FLEET_SITES"] ?? 10_000);
const [MESSAGES_EACH, UNCONFIRMED_MAX, WAIT_MS] = [10, 900, 600_000];
const pem = { type: "spki", format: "pem" } as const;

const [port = 0] = await freePorts(1);
const mosquitto = await Mosquitto.start({ port, users: null });
const office = await TestCluster.start(1);
const database = await office.untilLed();
const cwd = office.directory;
const [operator, collector] = [generateKeyPairSync("ed25519"), generateKeyPairSync("ed25519")];
const sites = Array.from({ length: SITES }, (_, nth) => ({
  fleet: "shop",
  site: `${nth}`.padStart(5, "0"),
  ...generateKeyPairSync("ed25519"),
}));
const entries = Object.fromEntries(
  sites.map(({ site, publicKey }) => [site, { key: publicKey.export(pem) }]),
);
await writeFile(
  join(cwd, "fleet.json"),
  JSON.stringify({
    fleet: "shop",
    broker: mosquitto.url,
    authorities: null,
    operators: [operator.publicKey.export(pem)],
    sites: entries,
  }),
);
await writeFile(join(cwd, "office.key"), collector.privateKey.export({ type: "pkcs8", format: "pem" }));

const client = await connectAsync(mosquitto.url);
const packets: (readonly [topic: string, packet: Buffer])[] = [];
for (const [nth, site] of sites.entries()) {
  const { data, status, online } = fleetTopics(site);
  const health =
    nth % 100 === 99
      ? { health: "degraded", problems: ["till-2 is unreachable"] }
      : { health: "ok", problems: [] };
  const report = {
    site: site.site,
    at: 1,
    state: "applied",
    seen: {},
    software: {},
    notes: [],
    trusts: [],
    nodes: 3,
    agent: "0.1.0",
    ...health,
  };
  client.publish(status, signJson("report", report, [site.privateKey]), { retain: true });
  client.publish(online, "online", { retain: true });
  const messages = Array.from({ length: MESSAGES_EACH }, (_, id) => {
    const key = { id: randomUUID() };
    return {
      id,
      at: Date.now(),
      topic: "$rows/sale",
      text: JSON.stringify({ op: "insert", key, row: { ...key, what: "green tea", cents: 250 } }),
    };
  });
  const packet = await encryptMessage({ ...site, kind: "data" }, messages, {
    from: site.privateKey,
    to: publicKeyOf(collector.publicKey),
  });
  packets.push([data, packet ?? Buffer.of()]);
}
await client.subscribeAsync(fleetTopics({ fleet: "shop", site: "+" }).receipt);

const say = (what: string, figure: string): void => console.log(`| ${what} | ${figure} |`);
const count = async (sql: string): Promise<number> =>
  Number((await database.rows(sql).catch(() => []))[0]?.[0]);
async function secondsOf(act: () => Promise<unknown>): Promise<number> {
  const startMs = performance.now();
  await act();
  return (performance.now() - startMs) / 1_000;
}

async function measure(parts: number): Promise<void> {
  await database.execute(["DROP TABLE IF EXISTS message", "DROP TABLE IF EXISTS site"]);
  const children = Array.from({ length: parts }, (_, nth) => {
    const [program = "", ...args] = [
      ...KILL_WITH_PARENT,
      process.execPath,
      BUNDLE,
      "fleet",
      "collect",
      "--key",
      "office.key",
    ];
    return spawn(program, [...args, "--into", database.url, "--part", `${nth + 1}/${parts}`], {
      cwd,
      stdio: "ignore",
    });
  });
  const pids = children.map(({ pid = 0 }) => pid);
  const cpuMs = (): number => pids.reduce((sum, pid) => sum + cpuMsOf(pid), 0);
  const startS = await secondsOf(() =>
    until(
      "all reports",
      WAIT_MS,
      async () => (await count("SELECT count(report) FROM site")) === SITES || null,
    ),
  );
  say(`${parts} collectors: start, until the table has all reports`, `${startS.toFixed(1)} s`);
  let [sent, confirmed] = [0, 0];
  const sendNext = (): void => {
    const next = packets[sent++];
    if (next) client.publish(...next);
  };
  client.removeAllListeners("message").on("message", () => {
    confirmed += 1;
    sendNext();
  });
  const beforeMs = cpuMs();
  const seconds = await secondsOf(() => {
    for (let nth = 0; nth < UNCONFIRMED_MAX; nth++) sendNext();
    return until("all receipts", WAIT_MS, async () => confirmed === SITES || null);
  });
  const stored = await count("SELECT count(*) FROM message");
  say(
    `${parts} collectors: ${stored} messages stored`,
    `${Math.round(SITES / seconds)} batches and ${Math.round(stored / seconds)} messages a second`,
  );
  say(`${parts} collectors: CPU for a batch`, `${((cpuMs() - beforeMs) / SITES).toFixed(2)} ms`);
  say(
    `${parts} collectors: memory of each`,
    pids.map((pid) => `${Math.round(memoryOf(pid).rss)} MiB`).join(", "),
  );
  for (const child of children) child.kill("SIGKILL");
}

console.log(`\n${SITES} sites, ${MESSAGES_EACH} sales in a batch\n\n| | |\n|---|---|`);
try {
  for (const parts of [1, 2]) await measure(parts);
  const executablePath = findProgram("chromium");
  const browser = executablePath === null ? null : await chromium.launch({ executablePath });
  const page = await browser?.newPage();
  if (page) {
    const loadS = await secondsOf(() =>
      page.goto(database.url).then(() => page.getByRole("cell", { name: "00099" }).waitFor()),
    );
    const searchS = await secondsOf(() =>
      page
        .getByRole("searchbox")
        .fill("00501")
        .then(() => page.getByRole("cell", { name: "00501" }).waitFor()),
    );
    say("the dashboard shows the worst sites; finds one", `${loadS.toFixed(2)} s; ${searchS.toFixed(2)} s`);
  }
  await browser?.close();
} finally {
  await Promise.all([client.endAsync(), office.end(), mosquitto.end()]);
}
