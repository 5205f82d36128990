import { generateKeyPairSync } from "node:crypto";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { systemClock as clock } from "../../agent/platform/clock.ts";
import { systemRandom as random } from "../../agent/platform/random.ts";
import type { Enrolment } from "../../agent/protocol/documents/enrolment.ts";
import { openDocument, signDocument } from "../../agent/protocol/documents/fleet-document.ts";
import { signJson } from "../../agent/protocol/keys/signature.ts";
import type { FleetReport } from "../../agent/protocol/reports/report-format.ts";
import { FleetBroker } from "../../agent/server/fleet/fleet-broker.ts";
import type { Fleet } from "../../agent/server/fleet/fleet-file.ts";
import { Uplink } from "../../agent/services/fleet/link/uplink.ts";
import { SAMPLE_REPORT } from "../harness/fleet/sample-report.ts";
import { freePorts } from "../harness/free-ports.ts";
import { Mosquitto } from "../harness/mosquitto.ts";
import { selfSigned } from "../harness/self-signed.ts";
import { testScope } from "../harness/test-scope.ts";
import { until } from "../harness/until.ts";
import { rollOutApps } from "./fleet-apps.ts";

/**
 * Measures the load that a fleet puts on its broker. Many sites, each with an agent's uplink, run in this process against one Mosquitto
 * that is configured as in `configs/`. The sites sign their reports as real ones do. Both sides share this machine.
 */
const SITES = Number(process.env["TRIVET_FLEET_SITES"] ?? 10_000);
const WAIT_MS = 600_000;
const PASSWORD = "secret";
const logger = { log: () => undefined };

const names = Array.from({ length: SITES }, (_, nth) => String(nth).padStart(5, "0"));
const operator = generateKeyPairSync("ed25519");
const pem = { type: "spki", format: "pem" } as const;
const keys = new Map(names.map((site) => [site, generateKeyPairSync("ed25519")]));
const directory = await mkdtemp(join(tmpdir(), "trivet-fleet-"));
const { certificate, key } = await selfSigned(directory);
const [secure = 0, plain = 0] = await freePorts(2);
const users = Object.fromEntries([...names, "operator"].map((user) => [user, PASSWORD]));
const broker = await Mosquitto.start({
  port: secure,
  config: "fleet",
  users,
  files: { "tls.crt": certificate, "tls.key": key },
  more: `listener ${plain} 127.0.0.1\n`,
});

/** The version of the document that each site has. */
const versions = new Map<string, number>();
const uplinks = new Map<string, Uplink>();

function enter(site: string, url: string): void {
  const identity = keys.get(site)?.privateKey;
  if (identity === undefined) throw new Error("each site has a key");
  const enrolment: Enrolment = {
    fleet: "shop",
    site,
    broker: url,
    password: PASSWORD,
    authorities: certificate,
    certificate: null,
    proxy: null,
    operators: [operator.publicKey],
    identity,
    backups: { url: null, keys: [] },
  };
  const sendReport = (): void => {
    const version = versions.get(site) ?? null;
    const report: FleetReport = { ...SAMPLE_REPORT, site, seen: { fleet: version, site: null } };
    uplink.publishReport(signJson("report", report, [identity]));
  };
  const uplink = new Uplink({
    enrolment,
    scope: testScope(clock),
    clock,
    random,
    logger,
    onDocuments: ({ fleet }) => {
      if (fleet !== undefined) versions.set(site, openDocument(fleet, enrolment.operators).content.version);
      sendReport();
    },
    onTooLarge: () => undefined,
    onReportRequested: (withinMs) => clock.setTimer(random.float() * withinMs, sendReport),
  });
  uplinks.set(site, uplink);
}

const connected = (): number => [...uplinks.values()].filter((uplink) => uplink.isConnected).length;

async function timed(act: () => Promise<unknown>): Promise<string> {
  const beforeMs = performance.now();
  const before = await cpuSecondsOf(broker.pid);
  await act();
  const seconds = (performance.now() - beforeMs) / 1_000;
  const cpu = (await cpuSecondsOf(broker.pid)) - before;
  return `${seconds.toFixed(1)} s, broker ${cpu.toFixed(1)} s of CPU`;
}

async function cpuSecondsOf(pid: number): Promise<number> {
  const stat = await readFile(`/proc/${pid}/stat`, "utf8");
  const [user = 0, system = 0] = stat
    .slice(stat.lastIndexOf(")") + 2)
    .split(" ")
    .slice(11, 13)
    .map(Number);
  // Linux counts in hundredths of a second (`getconf CLK_TCK`).
  return (user + system) / 100;
}

async function memoryOf(pid: number): Promise<string> {
  const [, kib = "0"] = /^VmRSS:\s+(\d+)/m.exec(await readFile(`/proc/${pid}/status`, "utf8")) ?? [];
  return `${Math.round(Number(kib) / 1024)} MiB`;
}

function untilEverywhere(version: number): Promise<true> {
  return until("all sites have the document", WAIT_MS, async () =>
    names.every((site) => versions.get(site) === version) ? true : null,
  );
}

const fleet: Fleet = {
  fleet: "shop",
  hasServer: false,
  grantKey: "",
  firstArtifactKey: "",
  grants: [],
  broker: "",
  authorities: certificate,
  registry: null,
  updates: null,
  operators: [String(operator.publicKey.export(pem))],
  sites: Object.fromEntries(
    names.map((site) => [site, { key: String(keys.get(site)?.publicKey.export(pem)) }]),
  ),
};
const url = `mqtt://127.0.0.1:${plain}`;
const access = { broker: url, authorities: null, certificate: null, proxy: null };
const say = (what: string, figure: string): void => console.log(`| ${what} | ${figure} |`);

console.log(`\n${SITES} sites, one Mosquitto\n\n| | |\n|---|---|`);
let version = 0;
// `--apps` measures only the rollouts of apps.
for (const [how, address] of process.argv.includes("--apps")
  ? []
  : [
      ["without TLS", url],
      ["with TLS", `mqtts://127.0.0.1:${secure}`],
    ]) {
  const all = (): Promise<true> =>
    until("all are connected", WAIT_MS, async () => (connected() === SITES ? true : null));
  say(
    `all connect at once, ${how}`,
    await timed(async () => {
      for (const site of names) enter(site, `${address}`);
      await all();
    }),
  );
  say(`memory of the broker, ${how}`, await memoryOf(broker.pid));
  const boss = await FleetBroker.open(fleet, access, { user: "operator", password: PASSWORD });
  version += 1;
  const document = { fleet: "shop", version, settings: { "log-level": "info" }, apps: { till: { version } } };
  const took = await timed(async () => {
    await boss.send(boss.published.document("").topic, signDocument(document, [operator.privateKey]), true);
    await untilEverywhere(version);
  });
  say(`a new document reaches all sites, ${how}`, took);
  let reported = 0;
  const asked = await timed(async () => {
    const reports = await boss.reports();
    reported = [...reports.values()].filter(({ report }) => report?.seen.fleet === version).length;
  });
  say(`all sites report (one poll of \`rollout\`, or \`status\`), ${how}`, `${asked}; ${reported} reported`);
  await boss.close();
  await broker.kill();
  await until("all sites have disconnected", WAIT_MS, async () => (connected() === 0 ? true : null));
  await broker.start();
  say(`all reconnect after a broker restart, ${how}`, await timed(all));
  await Promise.all([...uplinks.values()].map((uplink) => uplink.close(false)));
  uplinks.clear();
}
await broker.end();
await rm(directory, { recursive: true });
await rollOutApps(names, say);
