import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { hostname } from "node:os";
import { json } from "node:stream/consumers";
import { parseArgs } from "node:util";
import { startApiServer } from "../../../agent/core/api/start-api-server.ts";
import { Bus } from "../../../agent/core/bus/bus.ts";
import { loadSettings } from "../../../agent/core/config/load-settings.ts";
import { routedDatastore } from "../../../agent/core/datastore/datastore.ts";
import { createServices } from "../../../agent/core/datastore/services/services.ts";
import { buildStatus } from "../../../agent/core/membership/build-status.ts";
import { DataDirectory } from "../../../agent/core/membership/data/data-directory.ts";
import { Member } from "../../../agent/core/membership/lifecycle/member.ts";
import { buildPresence } from "../../../agent/core/membership/presence.ts";
import { alignLog, beginLog, foundCluster } from "../../../agent/core/replica/consensus/log-startup.ts";
import { DiskWatch } from "../../../agent/core/replica/disk-state.ts";
import { NodeStorage } from "../../../agent/core/startup/node-storage.ts";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { NodeCertificate } from "../../../agent/core/tls/node-certificate.ts";
import { TlsClient } from "../../../agent/core/tls/tls-client.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import { ringOf } from "../../../agent/platform/crypto/cluster-key.ts";
import { diskSpaceAt } from "../../../agent/platform/files/disk-space.ts";
import { createLineLogger } from "../../../agent/platform/logger.ts";
import { systemRandom as random } from "../../../agent/platform/random.ts";
import { isTrivetError, messageOf } from "../../../agent/platform/trivet-error.ts";
import { noControl } from "../../harness/api/no-control.ts";
import { noDatabase } from "../../harness/api/no-database.ts";
import { sampleScore } from "../../harness/api/sample-score.ts";
import { IdlePlanner } from "../../harness/idle-planner.ts";
import { PROVISIONAL_KEYS } from "../../harness/provisional-keys.ts";
import { testScope } from "../../harness/test-scope.ts";
import type { Order, OrderAnswer } from "./member-orders.ts";

/**
 * An agent whose membership the test controls. It is built from the agent's real parts and takes the agent's flags, but it founds a
 * cluster, joins one, or changes members only on orders, which arrive over HTTP on a separate port.
 */
const ANNOUNCE_MS = 500;
const CHANGE_TIMEOUT_MS = 10_000;

const text = { type: "string" } as const;
const { values } = parseArgs({
  options: {
    name: text,
    data: text,
    key: text,
    http: text,
    mqtt: text,
    "log-retain": text,
    peer: { ...text, multiple: true },
    orders: text,
  },
});
const { orders, ...flags } = values;
const { settings } = loadSettings({
  flags,
  env: {},
  readFile: () => "",
  machine: { hostname: hostname() },
});
const logger = createLineLogger({
  level: () => "info",
  journal: false,
  write: (line) => process.stderr.write(`${line}\n`),
});

function fail(error: unknown): void {
  logger.log("error", messageOf(error));
  process.exit(1);
}

const data = await DataDirectory.open(settings.data, random, clock);
const { nodeId } = data.identity;
const storage = new NodeStorage({ data, logger, clock });
const opened = await storage.open();
const { cluster, mqtt: listen } = settings;
const scope = testScope(clock, fail);
const ring = ringOf(Buffer.from(readFileSync(`${settings.key}`, "utf8"), "hex"));
const lifeMs = 1_000 * settings.certificateLifeS;
const certificate = new NodeCertificate({
  privateKey: data.identity.privateKey,
  cluster,
  ring,
  scope,
  lifeMs,
});
const bus = await Bus.open({
  ring,
  certificate,
  tls: new TlsClient({ certificate, siteAuthorities: null }),
  scope,
  cluster,
  nodeId,
  identity: data.identity.privateKey,
  epoch: data.epoch,
  keepEpoch: (epoch) => data.takeEpoch(epoch),
  listen,
  seeds: settings.peers.map(({ url }) => url),
  clock,
  random,
  logger,
});
const diskWatch = new DiskWatch({
  space: diskSpaceAt(data.path),
  watermarkBytes: 0,
  clock,
  logger,
  scope,
});
let member: Member | null = null;
let meet: (member: Member) => void;
const met = new Promise<Member>((resolve) => {
  meet = resolve;
});
const services = createServices(
  routedDatastore(() => met.then(({ datastore }) => ({ writer: datastore, reader: datastore }))),
  clock,
);

function status(): AgentStatus {
  const node = {
    version: "test",
    name: settings.name,
    api: null,
    https: null,
    etcd: null,
    broker: bus.brokerUrl,
  };
  return buildStatus({
    node,
    identity: { id: nodeId, memberId: data.memberId },
    uptimeMs: clock.nowMs(),
    clusterName: cluster,
    clusterId: data.clusterId,
    expect: 1,
    size: 0,
    nodeProblems: [],
    serviceProblems: [],
    replica: member?.replica.status() ?? null,
    peers: bus.peers(),
    awayMs: () => null,
    decision: [],
    names: new Map(),
    links: bus.links(),
    keyMismatches: bus.keyMismatches(),
    keys: { inUse: 1, isProvisional: false, isChanging: false, lacking: [] },
  });
}

function takePart(clusterId: string, recovered: typeof opened.recovered, isFounder: boolean): void {
  member = new Member({
    scope,
    upgradeDelayMs: () => 3_600_000,
    isClockSynchronized: async () => false,
    timing: {
      heartbeatMs: settings.heartbeatMs,
      electionMs: settings.electionTimeoutMs,
      electionMaxMs: settings.electionTimeoutMsMax,
    },
    clusterId,
    memberId: data.memberId,
    log: opened.log,
    store: opened.store,
    recovered,
    isFounder,
    epoch: data.epoch,
    createPlanner: (parts) => new IdlePlanner(parts),
    keys: PROVISIONAL_KEYS,
    onEnded: () => undefined,
    logRetainBytes: settings.logRetainBytes,
    diskWatch,
    bus,
    clock,
    random,
    logger,
    onFailed: fail,
  });
  meet(member);
}

async function obey(order: Order): Promise<void> {
  switch (order.kind) {
    case "found": {
      const recovered = await foundCluster(opened.log, order.voters);
      await data.joinCluster(order.clusterId, true);
      return takePart(order.clusterId, recovered, true);
    }
    case "join": {
      const recovered = await beginLog(opened.log);
      await data.joinCluster(order.clusterId, true);
      return takePart(order.clusterId, recovered, false);
    }
    case "change":
      return (await met).replica.members.change(order, CHANGE_TIMEOUT_MS);
  }
}

const { clusterId } = data;
if (clusterId !== null) takePart(clusterId, await alignLog(opened), false);
bus.announce(buildPresence(status(), []));
setInterval(() => bus.announce(buildPresence(status(), [])), ANNOUNCE_MS);
const sql = services.sql;
const objects = services.objects;
await startApiServer({
  scope,
  listen: settings.http,
  sql,
  objects,
  ...noDatabase,
  control: noControl,
  status,
  fullStatus: status,
  score: sampleScore,
  limits: settings,
  logger,
  clock,
});
createServer(async (request, response) => {
  const answer = await obey((await json(request)) as Order).then(
    (): OrderAnswer => ({ code: "done" }),
    (error: unknown): OrderAnswer => ({ code: isTrivetError(error) ? error.code : messageOf(error) }),
  );
  response.end(JSON.stringify(answer));
}).listen(Number(orders), "127.0.0.1");
