import { generateKeyPairSync, randomUUID } from "node:crypto";
import { chmod, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { connectAsync } from "mqtt";
import { chromium } from "playwright-core";
import { createProblem } from "../../agent/core/status/problems.ts";
import { groupsOf } from "../../agent/desk/fleet/rollout/rollout.ts";
import { publicKeyOf } from "../../agent/platform/crypto/identity-key.ts";
import { signDocument } from "../../agent/protocol/documents/fleet-document.ts";
import { signJson } from "../../agent/protocol/keys/signature.ts";
import { sealBatch } from "../../agent/protocol/link/private-message.ts";
import { fleetTopics } from "../../agent/protocol/link/topics.ts";
import { reportProblems } from "../../agent/protocol/reports/reported-problems.ts";
import { CollectorProcess } from "../harness/fleet/company.ts";
import { SAMPLE_REPORT, sampleBox } from "../harness/fleet/sample-report.ts";
import { freePorts } from "../harness/free-ports.ts";
import { logPath } from "../harness/logs.ts";
import { Mosquitto } from "../harness/mosquitto.ts";
import { Postgres } from "../harness/postgres.ts";
import { pathOf } from "../harness/programs.ts";
import { until } from "../harness/until.ts";
import { cpuMsOf, memoryOf } from "./process-memory.ts";

/**
 * Measures `trivet fleet collect` with Mosquitto and PostgreSQL, and takes screenshots of its page. Each site has its own key. The batches
 * are encrypted in advance and sent over one connection, so that the sites take no CPU. `fleet.ts` measures the connections.
 */
const SITES = Number(process.env["TRIVET_FLEET_SITES"] ?? 10_000);
/** After a first batch that announces its table, each site sends one batch of each size. */
const SALES = [10, 50];
const UNCONFIRMED_MAX = 900;
const WAIT_MS = 600_000;
const pem = { type: "spki", format: "pem" } as const;

const cwd = await mkdtemp(join(tmpdir(), "trivet-collector-"));
await chmod(cwd, 0o755);
const [port = 0, ...pagePorts] = await freePorts(3);
const mosquitto = await Mosquitto.start({ port, users: null });
const postgres = await Postgres.start(join(cwd, "postgres"));
const operator = generateKeyPairSync("ed25519");
const collector = generateKeyPairSync("ed25519");
const sites = Array.from({ length: SITES }, (_, nth) => ({
  fleet: "shop",
  site: `${nth}`.padStart(5, "0"),
  ...generateKeyPairSync("ed25519"),
}));
const entries = Object.fromEntries(
  sites.map(({ site, publicKey }) => [site, { key: publicKey.export(pem) }]),
);
const fleet = {
  fleet: "shop",
  broker: mosquitto.url,
  authorities: null,
  operators: [operator.publicKey.export(pem)],
  sites: entries,
};
await writeFile(join(cwd, "fleet.json"), JSON.stringify(fleet));
await writeFile(join(cwd, "office.key"), collector.privateKey.export({ type: "pkcs8", format: "pem" }));

const client = await connectAsync(mosquitto.url);
const document = {
  fleet: "shop",
  version: 42,
  rollout: {
    file: "till-2.4.0.rollout",
    ownRules: [1, 1] as const,
    plan: { steps: groupsOf([], [10, 100]), current: 0 },
  },
  rules: [{ for: { share: 10 }, set: {} }],
};
client.publish(
  fleetTopics({ fleet: "shop", site: "" }).fleet,
  Buffer.from(signDocument(document, [operator.privateKey])),
  { retain: true },
);

/** A fleet in the middle of a rollout, with the usual share of trouble. */
function reportOf(site: string, nth: number): object {
  const hasQuorum = nth % 2_500 !== 1_234;
  const dead = hasQuorum ? (nth % 100 === 99 ? ["till-2"] : []) : ["till-2", "till-3"];
  const trouble = {
    problems: reportProblems([
      ...(hasQuorum ? [] : [createProblem("there-is-no-quorum", "cluster", "1 of 3 voters are reachable.")]),
      ...dead.map((name) => createProblem("a-node-is-unreachable", name, `${name} is unreachable.`)),
    ]),
  };
  const boxes = [1, 2, 3].map((box) => ({
    ...sampleBox(`till-${box}`),
    agent: dead.includes(`till-${box}`) ? null : "0.1.0",
  }));
  return {
    ...SAMPLE_REPORT,
    site,
    at: 1,
    state: nth % 40 === 20 ? "applying" : "applied",
    seen: { fleet: isOffline(nth) ? 41 : 42, site: null },
    software: { till: nth % 10 === 0 ? "2.4.0" : "2.3.1" },
    trusts: [],
    nodes: 3,
    agent: "0.1.0",
    boxes,
    ...trouble,
  };
}

function isOffline(nth: number): boolean {
  return nth % 300 === 7;
}

const columns = Object.entries({ id: "TEXT", what: "TEXT", cents: "INTEGER" }).map(([name, type]) => ({
  name,
  type,
}));
const sell = () => {
  const key = { id: randomUUID() };
  return { op: "insert", key, row: { ...key, what: "green tea", cents: 250 } };
};
const rounds: (readonly [topic: string, packet: Buffer])[][] = [[], ...SALES.map(() => [])];
for (const [nth, site] of sites.entries()) {
  const { data, status, online } = fleetTopics(site);
  client.publish(status, signJson("report", reportOf(site.site, nth), [site.privateKey]), { retain: true });
  client.publish(online, isOffline(nth) ? "offline" : "online", { retain: true });
  const first = [
    { op: "reset", columns, key: ["id"] },
    { op: "complete", since: 1, rows: 0 },
  ];
  let last = 0;
  for (const [round, payloads] of [first, ...SALES.map((length) => Array.from({ length }, sell))].entries()) {
    const header = {
      timeline: "a",
      ancestors: [],
      previous: { timeline: "a", id: last },
      isPartial: false,
      backlog: 0,
      keepPurged: [],
    };
    const messages = payloads.map((payload) => ({
      id: ++last,
      at: Date.now(),
      topic: "$rows/sale",
      text: JSON.stringify(payload),
    }));
    const channel = { ...site, own: site.privateKey, other: publicKeyOf(collector.publicKey) };
    rounds[round]?.push([data, (await sealBatch(channel, { ...header, last, messages })) ?? Buffer.of()]);
  }
}
await client.subscribeAsync(fleetTopics({ fleet: "shop", site: "+" }).receipt);

const say = (what: string, figure: string): void => console.log(`| ${what} | ${figure} |`);
const count = async (sql: string): Promise<number> =>
  Number((await postgres.rows(sql).catch(() => []))[0]?.[0]);
async function secondsOf(act: () => Promise<unknown>): Promise<number> {
  const startMs = performance.now();
  await act();
  return (performance.now() - startMs) / 1_000;
}

/** Sends the packets, and resolves once all have a receipt. */
function send(packets: readonly (readonly [topic: string, packet: Buffer])[]): Promise<unknown> {
  let sent = 0;
  let confirmed = 0;
  const sendNext = (): void => {
    const next = packets[sent++];
    if (next) client.publish(...next);
  };
  client.removeAllListeners("message").on("message", (_, receipt) => {
    // An empty message is a call for a batch.
    if (receipt.length === 0) return;
    confirmed += 1;
    sendNext();
  });
  for (let nth = 0; nth < UNCONFIRMED_MAX; nth++) sendNext();
  return until("all receipts", WAIT_MS, async () => confirmed === SITES || null);
}

async function measure(parts: number): Promise<readonly CollectorProcess[]> {
  await postgres.rows("DROP OWNED BY trivet");
  const children = pagePorts
    .slice(0, parts)
    .map(
      (each, nth) =>
        new CollectorProcess(cwd, each, [
          "--key",
          "office.key",
          "--into",
          postgres.url,
          "--part",
          `${nth + 1}/${parts}`,
        ]),
    );
  for (const child of children) child.start();
  const title = parts === 1 ? "one collector" : "two collectors";
  const cpuMs = (): number => children.reduce((sum, { pid }) => sum + cpuMsOf(pid), 0);
  const startS = await secondsOf(() =>
    until(
      "all reports",
      WAIT_MS,
      async () => (await count("SELECT count(report) FROM trivet_site")) === SITES || null,
    ),
  );
  say(`${title}: from the start until the database has all reports`, `${startS.toFixed(1)} s`);
  await send(rounds[0] ?? []);
  for (const [nth, sales] of SALES.entries()) {
    const beforeMs = cpuMs();
    const before = await count("SELECT count(*) FROM sale");
    const seconds = await secondsOf(() => send(rounds[nth + 1] ?? []));
    const stored = (await count("SELECT count(*) FROM sale")) - before;
    const memory = children.map(({ pid }) => Math.round(memoryOf(pid).rss)).join(" and ");
    say(
      `${title}: ${stored} sales, ${sales} in a batch`,
      `${Math.round(stored / seconds)} messages a second, ${((cpuMs() - beforeMs) / SITES).toFixed(2)} ms of CPU a batch, ${memory} MiB`,
    );
  }
  return children;
}

async function measurePage(url: string): Promise<void> {
  const browser = await chromium.launch({ executablePath: pathOf("chromium") });
  const page = await browser.newPage();
  const link = (name: string) => page.getByRole("link", { name });
  const loadS = await secondsOf(() => page.goto(url).then(() => link("00007").waitFor()));
  const searchS = await secondsOf(() =>
    page
      .getByRole("searchbox")
      .fill("00501")
      .then(() => link("00501").waitFor()),
  );
  say("the page shows the worst sites; finds one", `${loadS.toFixed(2)} s; ${searchS.toFixed(2)} s`);
  for (const colorScheme of ["light", "dark"] as const)
    for (const width of [1_280, 390]) {
      const shown = await browser.newPage({ colorScheme, viewport: { width, height: 1_100 } });
      for (const [name, hash, region] of [
        ["fleet", "", "Sites"],
        ["site", "#00099", "History"],
      ] as const) {
        await shown.goto(`${url}/${hash}`);
        await shown.getByRole("region", { name: region }).waitFor();
        await shown.screenshot({ path: logPath(`${name}-${colorScheme}-${width}.png`) });
      }
    }
  await browser.close();
  console.log(`\nThe screenshots are in ${logPath("")}.`);
}

console.log(`\n${SITES} sites\n\n| | |\n|---|---|`);
try {
  for (const parts of [1, 2]) {
    const children = await measure(parts);
    if (parts === 2) await measurePage(children[0]?.url ?? "");
    for (const child of children) await child.kill();
  }
} finally {
  await Promise.all([client.endAsync(), postgres.kill("SIGQUIT"), mosquitto.end()]);
  await rm(cwd, { recursive: true, force: true, maxRetries: 10 });
}
