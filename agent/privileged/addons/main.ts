#!/usr/bin/env -S node --max-semi-space-size=1
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { join } from "node:path";
import type { TLSSocket } from "node:tls";
import { parseArgs } from "node:util";
import { Scope } from "../../platform/async/scope.ts";
import { systemClock as clock } from "../../platform/clock.ts";
import { createLineLogger } from "../../platform/logger.ts";
import { systemRandom as random } from "../../platform/random.ts";
import { PORTS, type ProgramAddon } from "../../services/kubernetes/box-layout.ts";
import type { AddonsStatus } from "../../services/kubernetes/node/addons.ts";
import { KubeClient } from "../../services/kubernetes/node/kube-client.ts";
import { Reconciler } from "../../services/kubernetes/node/reconciler.ts";
import type { AddonsConfig } from "../kubernetes-host/programs.ts";
import type { StartAddon } from "./addon.ts";
import { startDevices } from "./devices.ts";
import { recordEvents } from "./event-recorder.ts";
import { startLoadBalancer } from "./load-balancer.ts";
import { keepLogs } from "./log-keeper.ts";
import { serveMetrics, startMetrics } from "./metrics.ts";
import { startNetworkPolicy } from "./network-policy.ts";

/**
 * The program `addons`, which runs on each box beside the kubelet. It is not a pod, so it needs no image, starts before the pods, and cannot
 * be evicted. The root program restarts it when the list of add-ons or the CA changes. It also keeps the logs of ended pods, which needs no add-on.
 */

const ADDONS: Readonly<Record<ProgramAddon, StartAddon>> = {
  "network-policy": startNetworkPolicy,
  metrics: startMetrics,
  "load-balancer": startLoadBalancer,
  devices: startDevices,
};
const STEADY_MS = 5_000;
const BUSY_MS = 1_000;

const { directory = "" } = parseArgs({ options: { directory: { type: "string" } } }).values;
const read = (file: string): string => readFileSync(join(directory, file), "utf8");
const config: AddonsConfig = JSON.parse(read("config.json"));
const client = new KubeClient(read("authority.pem"), { cert: read("client.pem"), key: read("client.pem") });
const logger = createLineLogger({
  level: () => "info",
  journal: "JOURNAL_STREAM" in process.env,
  write: (line) => process.stderr.write(`${line}\n`),
});
// Exit on an unexpected error, so that the program is restarted. Otherwise it would keep reporting that its add-ons work.
const scope = new Scope(clock, (reason) => {
  logger.log("error", "An add-on failed.", { reason });
  process.exit(1);
});
const onChange = (): void => rounds.wake();
const reconciler = new Reconciler({ clock, logger }, onChange);
const context = { ...config, scope, clock, logger, random, client, reconciler, onChange };
const started = config.addons.map((name) => ({ name, reconcile: ADDONS[name](context) }));
const findLogProblems = keepLogs(context);
scope.spawn(recordEvents(context));

let status: AddonsStatus = { working: [], problems: [] };
const rounds = scope.every(BUSY_MS, () => {
  const states = started.map(({ name, reconcile }) => ({ name, ...reconcile() }));
  const working = states.flatMap(({ name, isWorking }) => (isWorking ? [name] : []));
  status = { working, problems: [...states.flatMap(({ problems = [] }) => problems), ...findLogProblems()] };
  reconciler.sweep();
  return working.length === started.length ? STEADY_MS : BUSY_MS;
});

const tls = { cert: read("server.pem"), key: read("server.pem"), ca: read("front-proxy-authority.pem") };
createServer({ ...tls, requestCert: true, rejectUnauthorized: false }, (request, response) => {
  if (request.url === "/status") response.end(JSON.stringify(status));
  // Only API servers have a certificate from the front proxy's CA, and they authorize the user before they forward a request.
  else if ((request.socket as TLSSocket).authorized) void serveMetrics(client, request, response);
  else response.writeHead(401).end();
}).listen(PORTS.addons, "127.0.0.1");
