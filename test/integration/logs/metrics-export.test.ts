import { spawn } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { t } from "tap";
import type { Settings } from "../../../agent/core/config/settings.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import { systemRandom as random } from "../../../agent/platform/random.ts";
import { describePrograms } from "../../../agent/privileged/kubernetes-host/programs.ts";
import { PORTS } from "../../../agent/services/kubernetes/box-layout.ts";
import type { BoxSpec } from "../../../agent/services/kubernetes/box-spec.ts";
import { MetricsExport } from "../../../agent/services/kubernetes/node/metrics-export.ts";
import { Reconciler } from "../../../agent/services/kubernetes/node/reconciler.ts";
import { quietLogger as logger } from "../../harness/bus/bus-fixture.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { pathOf } from "../../harness/programs.ts";
import { scopeFor } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const SPEC: BoxSpec = {
  name: "shop-1",
  address: "192.168.1.1",
  subnet: 1,
  clusterId: "a".repeat(32),
  secret: "b".repeat(64),
  certificates: { root: "", frontProxy: "", crossSigned: [] },
  datastore: [],
  nameservers: [],
  metrics: null,
  hasApiServed: true,
  runsControllers: false,
  restores: 0,
  siteAddress: null,
  others: [],
  ranges: { pods: "172.20.0.0/16", services: "10.96.0.0/12" },
  reservedPorts: [],
  secretKeys: [],
  hasAuditLog: false,
  hosts: [],
  apiNames: [],
  addons: [],
};
const HOST = { hasSystemd: true, cniDirectory: "/usr/lib/cni", memoryBytes: 2 ** 31, datastoreFiles: {} };

t.test("vmagent reads the agent's metrics, and other programs on the box can use neither", async (t) => {
  const context = { scope: scopeFor(t), clock, random, logger };
  const onChange = (): void => undefined;
  const [receiverPort] = await freePorts(1);
  let scrapes = 0;
  const exporter = new MetricsExport({
    ...context,
    nodeId: "own",
    onChange,
    reconciler: new Reconciler(context, onChange),
    settings: { metricsTo: `http://127.0.0.1:${receiverPort}/write`, cluster: "shop" } as Settings,
    enrolment: () => null,
    readMetrics: async () => `trivet_ready ${++scrapes}\n`,
  });
  const metrics = exporter.reconcile(SPEC.secret);
  const { files, flags, environment } = describePrograms({ ...SPEC, metrics }, HOST).vmagent;

  // Only the agent is scraped here, and without a minute's wait.
  const directory = t.testdir();
  const [agent] = JSON.parse(String(files["scrapes.json"])).scrape_configs;
  const config = join(directory, "scrapes.json");
  writeFileSync(config, JSON.stringify({ global: { scrape_interval: "1s" }, scrape_configs: [agent] }));
  const moved = {
    "promscrape.config": config,
    "remoteWrite.relabelConfig": "",
    "remoteWrite.tmpDataPath": directory,
  };
  const args = Object.entries({ ...flags, ...moved }).map(([flag, value]) => `--${flag}=${value}`);
  const vmagent = spawn(pathOf("vmagent"), args, {
    env: environment,
    stdio: ["ignore", "ignore", "inherit"],
  });
  t.teardown(() => vmagent.kill("SIGKILL") && once(vmagent, "exit"));
  await until("vmagent has scraped the agent", DEADLINE_MS, async () => scrapes > 0 || null);

  const statusOf = (port: number, path: string, init: RequestInit = {}) =>
    until("it listens", DEADLINE_MS, () =>
      fetch(`http://127.0.0.1:${port}${path}`, init).then(
        ({ status }) => status,
        () => null,
      ),
    );
  t.equal(await statusOf(PORTS.agentMetrics, "/metrics"), 401);
  t.equal(
    await statusOf(PORTS.agentMetrics, "/metrics", { headers: { authorization: "Bearer wrong" } }),
    401,
  );
  t.equal(await statusOf(PORTS.vmagent, "/targets"), 401);
  t.equal(
    await statusOf(PORTS.vmagent, "/api/v1/import/prometheus", { method: "POST", body: "sales 1\n" }),
    401,
  );
});
