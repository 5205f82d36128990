import { createHash } from "node:crypto";
import { mkdir, readFile } from "node:fs/promises";
import { createServer } from "node:net";
import { join } from "node:path";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import { json, list, object, text, uint, where } from "../../platform/encoding/codec.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { unlessMissing } from "../../platform/files/directory.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { fetchStatus } from "../fetch-status.ts";

/** One node of a local cluster: its name and its ports on 127.0.0.1. */
export interface DevNodePlan {
  readonly name: string;
  readonly http: number;
  readonly mqtt: number;
  readonly etcd: number;
  readonly devices: number;
}

const port = where(uint, "a port", (number) => number > 0 && number < 65_536);
const PLAN_FILE_BODY = json(
  object({
    nodes: list(object<DevNodePlan>({ name: text, http: port, mqtt: port, etcd: port, devices: port })),
  }),
);

interface DevPlan {
  readonly nodes: readonly DevNodePlan[];
  /** Messages for the user, such as that a port had to be changed. */
  readonly notices: readonly string[];
}

const FIRST_HTTP_PORT = 4001;
const FIRST_MQTT_PORT = 18_831;
const FIRST_ETCD_PORT = 23_791;
const FIRST_DEVICES_PORT = 11_883;
const PORTS_TRIED_MAX = 200;
/** A site's id is hashed to one of `CLUSTERS` port ranges, each with `PORTS_PER_CLUSTER` ports. */
const CLUSTERS = 200;
const PORTS_PER_CLUSTER = 10;

/**
 * Loads the nodes' names and ports from `dev.json` in `directory`, or creates that file. If another program now uses a saved port, the node
 * gets a new port. This is safe because nodes are identified by key. Rejects with `command-failed` if the file is unreadable, if it lists a
 * different number of nodes, or if the nodes are already running.
 *
 * `site` is a fleet site's id, or null for a standalone cluster. The id selects a port range, because clusters that start at the same
 * moment could otherwise pick the same free ports.
 */
export async function loadDevPlan(directory: string, count: number, site: string | null): Promise<DevPlan> {
  const path = join(directory, "dev.json");
  await mkdir(directory, { recursive: true });
  const remembered = await readPlan(path);
  if (remembered !== undefined && remembered.length !== count) {
    throw new TrivetError(
      "command-failed",
      `${directory} holds a cluster of ${describeCount(remembered.length)}, not ${count}. ` +
        `Use --nodes ${remembered.length}, or create a new cluster with --data DIR.`,
    );
  }
  const first = site === null ? 0 : portOffset(site);
  const wanted = remembered ?? Array.from({ length: count }, (_, index) => freshNode(first + index, index));
  for (const node of remembered ?? []) await refuseIfRunning(node, directory);

  const reserved = new Set(wanted.flatMap(({ http, mqtt, etcd, devices }) => [http, mqtt, etcd, devices]));
  const notices: string[] = [];
  const nodes: DevNodePlan[] = [];
  for (const { name, ...old } of wanted) {
    const pick = async (usual: number, what: string): Promise<number> => {
      const port = await pickPort(usual, reserved);
      if (port !== usual) notices.push(`${name}: port ${usual} is in use; using ${port} for ${what}`);
      return port;
    };
    const http = await pick(old.http, "the API");
    const mqtt = await pick(old.mqtt, "the broker");
    const etcd = await pick(old.etcd, "the etcd API");
    nodes.push({ name, http, mqtt, etcd, devices: await pick(old.devices, "MQTT devices") });
  }
  // Write atomically, because the nodes' data cannot be used if this file is corrupt.
  await replaceFileAt(path, `${JSON.stringify({ nodes }, null, 2)}\n`);
  return { nodes, notices };
}

export function describeCount(nodes: number): string {
  return nodes === 1 ? "1 node" : `${nodes} nodes`;
}

async function readPlan(path: string): Promise<readonly DevNodePlan[] | undefined> {
  const bytes = await unlessMissing(readFile(path)).catch((cause: unknown) => {
    throw new TrivetError("command-failed", `Cannot read ${path}: ${String(cause)}.`, { cause });
  });
  if (bytes === null) return undefined;
  const nodes = PLAN_FILE_BODY.tryDecode(bytes)?.nodes;
  if (nodes !== undefined) return nodes;
  const message = `${path} is corrupt. Restore it, or use another directory with --data DIR.`;
  throw new TrivetError("command-failed", message);
}

/** Returns `wanted` if it is free. Otherwise returns the next free port that is not in `reserved`, and reserves it. */
async function pickPort(wanted: number, reserved: Set<number>): Promise<number> {
  if (await isFree(wanted)) return wanted;
  for (let port = wanted + 1; port < Math.min(wanted + PORTS_TRIED_MAX, 65_536); port++) {
    if (reserved.has(port) || !(await isFree(port))) continue;
    reserved.add(port);
    return port;
  }
  throw new TrivetError(
    "cannot-start",
    `No free port on 127.0.0.1: tried ${PORTS_TRIED_MAX} ports starting at ${wanted}.`,
  );
}

function isFree(port: number): Promise<boolean> {
  return new Promise((resolve) => {
    const server = createServer();
    server.once("error", () => resolve(false));
    server.listen({ host: "127.0.0.1", port }, () => server.close(() => resolve(true)));
  });
}

function freshNode(offset: number, index: number): DevNodePlan {
  return {
    name: `node-${index + 1}`,
    http: FIRST_HTTP_PORT + offset,
    mqtt: FIRST_MQTT_PORT + offset,
    etcd: FIRST_ETCD_PORT + offset,
    devices: FIRST_DEVICES_PORT + offset,
  };
}

function portOffset(site: string): number {
  const digest = createHash("sha256").update(site).digest();
  return PORTS_PER_CLUSTER * (1 + (digest.readUInt32BE() % CLUSTERS));
}

async function refuseIfRunning(node: DevNodePlan, directory: string): Promise<void> {
  if (await isFree(node.http)) return;
  const status = await readStatus(`http://127.0.0.1:${node.http}`).catch(() => null);
  if (status?.node.name !== node.name) return;
  throw new TrivetError(
    "command-failed",
    `${node.name} in ${directory} is already running on port ${node.http}. Stop the other \`trivet dev\`, or use --data DIR.`,
  );
}

/** Fetches the status of the agent at `url`. Rejects if there is no response within half a second. */
export function readStatus(url: string): Promise<AgentStatus> {
  return fetchStatus(url, 500);
}
