import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { readFile, writeFile } from "node:fs/promises";
import { createServer, type ListenOptions } from "node:net";
import { join } from "node:path";
import type { Scope } from "../../platform/async/scope.ts";
import { runProgram } from "../../platform/process/run-program.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import {
  masquerade,
  replaceTable,
  runIp,
  setForwarding,
} from "../../privileged/kubernetes-host/network-tools.ts";
import { runTool } from "../../privileged/kubernetes-host/run-tool.ts";
import { PORTS } from "../../services/kubernetes/box-layout.ts";
import { bootCommand, cleanUpCommand, missingForBoxes } from "./dev-box.ts";
import type { DevNodePlan } from "./dev-plan.ts";

/**
 * The network of `trivet dev --kubernetes`. Each box has a network namespace. A bridge on this machine connects the boxes and
 * acts as their router, so the host can reach the API servers and node ports, and the boxes can pull images.
 */

const PREFIX = "trivet-dev";
const CLUSTERS_MAX = 10;
const FORWARDING = "/proc/sys/net/ipv4/ip_forward";
const MQTT_PORT = 8883;

/** A Node script that forwards the connections of a socket on the host to the same port of the address in its argument. */
const RELAY = `process.on("disconnect", process.exit).on("message", (_, server) => server.on("connection", (outer) => {
  const inner = net.connect(outer.localPort, process.argv[1]);
  stream.pipeline(outer, inner, outer, () => outer.destroy());
}));`;

export interface BoxNetwork {
  /** The name of the network's bridge, and also of its nftables table. */
  readonly name: string;
  /** The first three octets of the network's addresses, such as `10.77.0`. */
  readonly subnet: string;
  readonly siteAddress: string;
}

/**
 * Creates the boxes' network, and removes it when `scope` closes. All boxes must have ended by then. Rejects with `command-failed` if a
 * prerequisite is missing, or if `CLUSTERS_MAX` dev clusters with Kubernetes are already running.
 *
 * A container's published ports cannot reach its loopback or the boxes. So with `isPublished`, the nodes' APIs and the site address's API
 * server are served on all addresses.
 */
export async function setUpBoxNetwork(
  scope: Scope,
  plans: readonly DevNodePlan[],
  isPublished: boolean,
): Promise<BoxNetwork> {
  const missing = missingForBoxes();
  if (missing.length > 0) throw new TrivetError("command-failed", missing.join("\n"));
  const network = await claimNetwork(scope);
  const { name, subnet } = network;
  // Remove any leftovers from an earlier run that was killed.
  await tearDown(name);

  const forwarding = (await readFile(FORWARDING, "latin1")).trim();
  scope.defer(async () => {
    await tearDown(name);
    const isLast = !(await runTool("ip", ["-brief", "link"])).includes(PREFIX);
    if (isLast) await writeFile(FORWARDING, forwarding);
  });
  const router = `${subnet}.254`;
  await runIp([`link add ${name} up type bridge`, `address add ${router}/24 dev ${name}`]);
  await writeFile(FORWARDING, "1");
  await replaceTable(`ip ${name}`, [masquerade(`ip saddr ${subnet}.0/24 oifname != "${name}"`)]);
  await setForwarding(name, true);
  const host = isPublished ? "0.0.0.0" : "127.0.0.1";
  for (const plan of plans) {
    const { namespace, address } = locateBox(network, plan, plans);
    const cable = `link add ${namespace} master ${name} up type veth peer name eth0 netns ${namespace}`;
    await runIp([`netns add ${namespace}`, cable]);
    const up = ["link set lo up", "link set eth0 up", `address add ${address}/24 dev eth0`];
    await runIp([...up, `route add default via ${router}`], ["-netns", namespace]);
    await startRelay(scope, { host, port: plan.http }, "127.0.0.1", `/run/netns/${namespace}`);
  }
  if (isPublished)
    await startRelay(scope, { host, port: PORTS.api }, network.siteAddress, "/proc/self/ns/net");
  return network;
}

/** Claims the first network that no other cluster uses. The lock is an abstract socket, which the kernel releases if this process dies. */
async function claimNetwork(scope: Scope): Promise<BoxNetwork> {
  for (let nth = 0; nth < CLUSTERS_MAX; nth++) {
    const name = `${PREFIX}${nth}`;
    const subnet = `10.77.${nth}`;
    const lock = createServer().listen(`\0${name}`);
    if (!(await once(lock, "listening").catch(() => null))) continue;
    scope.defer(() => lock.close());
    return { name, subnet, siteAddress: `${subnet}.50` };
  }
  throw new TrivetError(
    "command-failed",
    `${CLUSTERS_MAX} clusters of \`trivet dev --kubernetes\` are running. Stop one first.`,
  );
}

/** Returns `prefix` (the command that boots the node's box), `flags` for the agent, and `setCable` to connect or disconnect the box. */
export function inBox(
  network: BoxNetwork,
  plan: DevNodePlan,
  plans: readonly DevNodePlan[],
  directory: string,
) {
  const box = { ...locateBox(network, plan, plans), name: plan.name, directory: join(directory, plan.name) };
  const others = plans.filter((other) => other !== plan).map((other) => locateBox(network, other, plans));
  const flags = [
    "--kubernetes",
    "on",
    "--http",
    `127.0.0.1:${plan.http}`,
    "--mqtt",
    `0.0.0.0:${MQTT_PORT}`,
    "--socket",
    "/run/trivet/api.sock",
    "--site-address",
    `${network.siteAddress}/24`,
    ...others.flatMap(({ address }) => ["--peer", `mqtts://${address}:${MQTT_PORT}`]),
  ];
  // A dead box must be disconnected, because its network namespace outlives it and would keep responding to the other boxes.
  const setCable = (state: "up" | "down"): void =>
    void spawnSync("ip", ["link", "set", box.namespace, state]);
  return { prefix: bootCommand(box, process.argv[1] ?? ""), flags, setCable };
}

function locateBox({ name, subnet }: BoxNetwork, plan: DevNodePlan, plans: readonly DevNodePlan[]) {
  const number = plans.indexOf(plan) + 1;
  return { namespace: `${name}-${number}`, address: `${subnet}.${number}` };
}

/** Listens at `from`, and forwards to the address `to` in the network namespace with the path `namespace`. */
async function startRelay(scope: Scope, from: ListenOptions, to: string, namespace: string): Promise<void> {
  const server = createServer();
  await once(server.listen(from), "listening");
  const relay = spawn("nsenter", [`--net=${namespace}`, process.execPath, "-e", RELAY, to], {
    detached: true,
    stdio: ["ignore", "ignore", "inherit", "ipc"],
  });
  scope.defer(() => relay.kill() && once(relay, "exit"));
  await new Promise((resolve) => relay.send("listen", server, resolve));
  server.close();
}

async function tearDown(name: string): Promise<void> {
  const own = new RegExp(`^${name}(?:-\\d)?\\b`, "gm");
  const links = (await runTool("ip", ["-brief", "link"])).match(own) ?? [];
  const namespaces = (await runTool("ip", ["netns", "list"])).match(own) ?? [];
  for (const namespace of namespaces) {
    const [program = "", ...args] = cleanUpCommand(namespace);
    await runProgram(program, args, { timeoutMs: null });
  }
  await runIp([
    ...links.map((link) => `link delete ${link}`),
    ...namespaces.map((each) => `netns delete ${each}`),
  ]);
  await replaceTable(`ip ${name}`, []);
  await setForwarding(name, false);
}
