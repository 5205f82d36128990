import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { readFile, writeFile } from "node:fs/promises";
import { createServer } from "node:net";
import { join } from "node:path";
import { promisify } from "node:util";
import { masquerade, replaceTable, runIp, setForwarding } from "../../kubernetes/host/pod-network.ts";
import { runTool } from "../../kubernetes/host/run-tool.ts";
import type { Scope } from "../../platform/async/scope.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { bootCommand, cleanUpCommand, missingForBoxes } from "./dev-box.ts";
import type { DevNodePlan } from "./dev-plan.ts";

/**
 * The network of `trivet dev --kubernetes`. Each box has a network namespace. A bridge on this machine connects the boxes and
 * acts as their router, so the host can reach the API servers and node ports, and the boxes can pull images.
 */

const NAME = "trivet-dev";
const SUBNET = "10.77.0";
const ROUTER = `${SUBNET}.254`;
const FORWARDING = "/proc/sys/net/ipv4/ip_forward";
const MQTT_PORT = 8883;

/** Runs in a box's network namespace. It receives a listening socket from the host and forwards connections to the box's loopback. */
const RELAY = `process.on("disconnect", process.exit).on("message", (_, server) => server.on("connection", (outer) => {
  const inner = net.connect(outer.localPort, "127.0.0.1");
  stream.pipeline(outer, inner, outer, () => outer.destroy());
}));`;

/**
 * Creates the boxes' network, and removes it when `scope` closes. All boxes must have ended by then. Rejects with `command-failed` if a
 * prerequisite is missing or another such cluster is running.
 */
export async function setUpBoxNetwork(scope: Scope, plans: readonly DevNodePlan[]): Promise<void> {
  const missing = missingForBoxes();
  if (missing.length > 0) throw new TrivetError("command-failed", missing.join("\n"));
  const namespaces = (await runTool("ip", ["netns", "list"])).match(new RegExp(`^${NAME}-\\d+`, "gm")) ?? [];
  for (const namespace of namespaces)
    if ((await runTool("ip", ["netns", "pids", namespace])) !== "")
      throw new TrivetError(
        "command-failed",
        "`trivet dev --kubernetes` is already running on this machine. Stop it first.",
      );
  // Remove the namespaces that a killed run has left.
  await tearDown(namespaces);

  const forwarding = (await readFile(FORWARDING, "latin1")).trim();
  if (forwarding !== "1") scope.defer(() => writeFile(FORWARDING, forwarding));
  scope.defer(() => tearDown(plans.map((plan) => locateBox(plan, plans).namespace)));
  await runIp([`link add ${NAME} up type bridge`, `address add ${ROUTER}/24 dev ${NAME}`]);
  await writeFile(FORWARDING, "1");
  await replaceTable(`ip ${NAME}`, [masquerade(`ip saddr ${SUBNET}.0/24 oifname != "${NAME}"`)]);
  await setForwarding(NAME, true);
  for (const plan of plans) {
    const { namespace, address } = locateBox(plan, plans);
    const cable = `link add ${namespace} master ${NAME} up type veth peer name eth0 netns ${namespace}`;
    await runIp([`netns add ${namespace}`, cable]);
    const up = ["link set lo up", "link set eth0 up", `address add ${address}/24 dev eth0`];
    await runIp([...up, `route add default via ${ROUTER}`], ["-netns", namespace]);
    await startRelay(scope, namespace, plan.http);
  }
}

/** Returns the command prefix that boots this node's box, and the flags for the agent in it. */
export function inBox(plan: DevNodePlan, plans: readonly DevNodePlan[], directory: string) {
  const box = { ...locateBox(plan, plans), name: plan.name, directory: join(directory, plan.name) };
  const others = plans.filter((other) => other !== plan).map((other) => locateBox(other, plans));
  const flags = [
    ...["--kubernetes", "on", "--http", `127.0.0.1:${plan.http}`, "--mqtt", `0.0.0.0:${MQTT_PORT}`],
    ...["--socket", "/run/trivet/api.sock"],
    ...others.flatMap(({ address }) => ["--peer", `mqtts://${address}:${MQTT_PORT}`]),
  ];
  return { prefix: bootCommand(box, process.argv[1] ?? ""), flags };
}

function locateBox(plan: DevNodePlan, plans: readonly DevNodePlan[]) {
  const number = plans.indexOf(plan) + 1;
  return { namespace: `${NAME}-${number}`, address: `${SUBNET}.${number}` };
}

async function startRelay(scope: Scope, namespace: string, port: number): Promise<void> {
  const server = createServer();
  await once(server.listen(port, "127.0.0.1"), "listening");
  const relay = spawn("nsenter", [`--net=/run/netns/${namespace}`, process.execPath, "-e", RELAY], {
    detached: true,
    stdio: ["ignore", "ignore", "inherit", "ipc"],
  });
  scope.defer(() => relay.kill() && once(relay, "exit"));
  await new Promise((resolve) => relay.send("listen", server, resolve));
  server.close();
}

async function tearDown(namespaces: readonly string[]): Promise<void> {
  const links = await runTool("ip", ["-brief", "link"]);
  const present = await runTool("ip", ["netns", "list"]);
  const has = (list: string, name: string): boolean => new RegExp(`^${name}(?![\\w-])`, "m").test(list);
  for (const namespace of namespaces) {
    const [program = "", ...args] = cleanUpCommand(namespace);
    await promisify(execFile)(program, args);
  }
  await runIp([
    ...[...namespaces, NAME].filter((name) => has(links, name)).map((name) => `link delete ${name}`),
    ...namespaces.filter((name) => has(present, name)).map((name) => `netns delete ${name}`),
  ]);
  await replaceTable(`ip ${NAME}`, []);
  await setForwarding(NAME, false);
}
