import { existsSync } from "node:fs";
import { readFile, writeFile } from "node:fs/promises";
import { POD_BRIDGE } from "../../core/discovery/served-networks.ts";
import {
  bridgeAddressOf,
  podNetworkOf,
  RUN_DIRECTORY,
  WIREGUARD_PORT,
} from "../../services/kubernetes/box-layout.ts";
import type { BoxSpec } from "../../services/kubernetes/box-spec.ts";
import { chain, findLink, masquerade, replaceTable, runIp, setForwarding } from "./network-tools.ts";
import { runTool } from "./run-tool.ts";
import type { Supervisor } from "./supervisor.ts";
import {
  configureWireGuard,
  openWireGuard,
  tearDownWireGuard,
  WIREGUARD_LINK,
  wireGuardChains,
} from "./wireguard.ts";

/**
 * The pods of a box are attached to a bridge. A packet for another box's pod is routed to that box through WireGuard, without NAT. Only
 * traffic that leaves the cluster is masqueraded. Other hosts reach pods only through node ports, load balancers and host ports.
 */

/** The protocol number that marks our routes (rtnetlink(7)). No routing daemon uses it. */
const PROTOCOL = "84";
const TABLE = "ip trivet";
/** The table of the add-on `network-policy`. */
export const POLICY_TABLE = "inet trivet-policy";
const BRIDGE_FILTER = "/proc/sys/net/bridge/bridge-nf-call-iptables";
/** kube-proxy sets this bit in the mark of the packets that it wants masqueraded. */
const MASQUERADE_MARK = "0x4000";
/** Kubernetes' default range. */
const NODE_PORTS = "30000-32767";
const FORWARDING = "/proc/sys/net/ipv4/ip_forward";
/** This file exists if forwarding was off until Kubernetes needed it. The box is then not meant to be a router. */
const NO_ROUTER = `${RUN_DIRECTORY}/no-router`;
/** Packets from these links come from this box, from its pods, or from a box that has proved its key. */
const OWN_LINKS = `{ lo, ${POD_BRIDGE}, ${WIREGUARD_LINK} }`;

/**
 * Sets up the pod bridge, WireGuard and the routes. Settings that are already correct are left untouched, so that pods lose no packets.
 * Resolves with the reason why this box cannot use WireGuard, or with null.
 */
export async function setUpPodNetwork(spec: BoxSpec, supervisor: Supervisor): Promise<string | null> {
  await setUpFirewall(spec);
  await setUpBridge(spec);
  const whyNoWireGuard = await openWireGuard(supervisor);
  if (whyNoWireGuard === null) await configureWireGuard(spec);
  await setRoutes(spec, whyNoWireGuard === null);
  for (const link of [POD_BRIDGE, WIREGUARD_LINK]) await setForwarding(link, true);
  return whyNoWireGuard;
}

async function setUpFirewall(spec: BoxSpec): Promise<void> {
  const { ranges, subnet } = spec;
  if (Number(await readFile(FORWARDING, "utf8")) === 0) await writeFile(NO_ROUTER, "");
  // The firewall comes first, so that the box never forwards without it, even if a later step fails.
  await replaceTable(TABLE, [
    dropStrangers(spec),
    ...(existsSync(NO_ROUTER) ? [FORWARD_ONLY_FOR_PODS] : []),
    ...wireGuardChains(spec),
    sendAsThisBox(spec),
    masquerade(`ip saddr ${podNetworkOf(ranges, subnet)} ip daddr != ${ranges.pods}`),
    ...["prerouting", "output"].map((hook) => exemptFromDnat(hook, spec)),
  ]);
  // Without this module, a pod cannot reach a Service whose pod is on the same bridge.
  if (!existsSync(BRIDGE_FILTER)) await runTool("modprobe", ["br_netfilter"]);
  for (const path of [BRIDGE_FILTER, BRIDGE_FILTER.replace("iptables", "ip6tables"), FORWARDING])
    await writeFile(path, "1");
}

async function setUpBridge({ ranges, subnet, addons }: BoxSpec): Promise<void> {
  const address = bridgeAddressOf(ranges, subnet);
  const bridge = await findLink(POD_BRIDGE);
  // A missing bridge means a fresh start. Block the pods' traffic until the add-on replaces this table with their policies.
  if (!bridge && addons.includes("network-policy"))
    await replaceTable(POLICY_TABLE, [
      chain("boot", [
        "type filter hook forward priority 0",
        `iifname ${POD_BRIDGE} drop`,
        `oifname ${POD_BRIDGE} drop`,
      ]),
    ]);
  const staleAddresses = (bridge?.addr_info ?? []).filter(
    (each) => each.family === "inet" && each.local !== address,
  );
  await runIp([
    // Set a fixed MAC address. Otherwise the bridge would change its MAC address as pods are added and removed.
    ...(bridge ? [] : [`link add ${POD_BRIDGE} address ${bridgeMacAddress(subnet)} type bridge`]),
    ...staleAddresses.map(({ local }) => `address delete ${local}/24 dev ${POD_BRIDGE}`),
    `address replace ${address}/24 dev ${POD_BRIDGE}`,
    `link set ${POD_BRIDGE} up`,
  ]);
}

async function setRoutes(spec: BoxSpec, hasWireGuard: boolean): Promise<void> {
  const { ranges, others, isEncryptionRequired } = spec;
  // Route Services to the bridge. Otherwise a box without a default route could not send packets to a Service.
  const routes = new Map([[ranges.services, `dev ${POD_BRIDGE}`]]);
  for (const { subnet, address, isEncrypted } of others) {
    const network = podNetworkOf(ranges, subnet);
    if (hasWireGuard && (isEncrypted || isEncryptionRequired)) routes.set(network, `dev ${WIREGUARD_LINK}`);
    else if (!isEncryptionRequired) routes.set(network, `via ${address}`);
  }
  const present: { dst: string }[] = JSON.parse(
    await runTool("ip", ["-json", "route", "show", "proto", PROTOCOL]),
  );
  await runIp([
    ...present
      .filter(({ dst }) => !routes.has(dst))
      .map(({ dst }) => `route delete ${dst} proto ${PROTOCOL}`),
    ...[...routes].map(([network, nextHop]) => `route replace ${network} ${nextHop} proto ${PROTOCOL}`),
  ]);
}

export async function tearDownPodNetwork(): Promise<void> {
  const bridge = await findLink(POD_BRIDGE);
  await runIp([`route flush proto ${PROTOCOL}`, ...(bridge ? [`link delete ${POD_BRIDGE}`] : [])]);
  await tearDownWireGuard();
  for (const table of [TABLE, POLICY_TABLE, "ip kube-proxy"]) await replaceTable(table, []);
  if (existsSync(NO_ROUTER)) await replaceTable(TABLE, [FORWARD_ONLY_FOR_PODS]);
  for (const link of [POD_BRIDGE, WIREGUARD_LINK]) await setForwarding(link, false);
}

/** Returns a locally administered MAC address. */
function bridgeMacAddress(subnet: number): string {
  return `0a:58:0a:2a:${subnet.toString(16).padStart(2, "0")}:01`;
}

/**
 * Returns an nft chain that lets only the boxes and their pods send to the addresses of pods and Services. The chain runs before DNAT, where
 * a packet for a node port or a load balancer still has a box's address, as does the reply to a masqueraded connection.
 */
function dropStrangers({ ranges, others, isEncryptionRequired }: BoxSpec): string {
  const plainSenders = isEncryptionRequired ? [] : others;
  return chain("strangers", [
    "type filter hook prerouting priority raw",
    `iifname ${OWN_LINKS} accept`,
    ...plainSenders.map(
      ({ address, subnet }) => `ip saddr { ${address}, ${podNetworkOf(ranges, subnet)} } accept`,
    ),
    // A packet that poses as a pod's could reach another pod through a host port, or as a reply.
    `ip saddr ${ranges.pods} fib saddr . iif oif missing counter drop`,
    `ip daddr != { ${ranges.pods}, ${ranges.services} } accept`,
    // A box whose LAN overlaps these ranges must stay reachable, so that it can report the mistake.
    "fib daddr . iif type local accept",
    "counter drop",
  ]);
}

/** Keeps a box with several networks from routing between them. Bridges and DNAT also cover the containers of Docker and Podman. */
const FORWARD_ONLY_FOR_PODS = chain("no_router", [
  "type filter hook forward priority filter",
  'meta iifkind "bridge" accept',
  'meta oifkind "bridge" accept',
  "ct status dnat accept",
  "counter drop",
]);

/**
 * Returns an nft chain that makes this box use its Node's address towards the pods of other boxes, because they accept only that
 * address. On a box with several addresses, the kernel might choose another one, both for its own packets and when it masquerades.
 */
function sendAsThisBox({ address, ranges, subnet }: BoxSpec): string {
  const toOtherBox = `ip daddr ${ranges.pods} ip daddr != ${podNetworkOf(ranges, subnet)}`;
  return chain("to_other_boxes", [
    "type nat hook postrouting priority srcnat - 10",
    ...[`ip saddr != ${ranges.pods}`, `meta mark & ${MASQUERADE_MARK} != 0`].map(
      (match) => `${toOtherBox} ${match} snat to ${address} fully-random`,
    ),
  ]);
}

/**
 * Returns an nft chain that keeps host ports and Services from capturing the box's own traffic. The kernel applies only the first DNAT to a
 * connection. So this chain runs before the rules for host ports and Services (priority -100), and maps the destination to itself.
 */
function exemptFromDnat(hook: string, spec: BoxSpec): string {
  const { ranges, subnet, reservedPorts, address, siteAddress } = spec;
  // With a site address, kube-proxy serves node ports on all the box's addresses, even on that of a mobile modem.
  const elsewhere = `fib daddr type local ip daddr != { ${address}, ${siteAddress} }`;
  return chain(hook, [
    `type nat hook ${hook} priority -110`,
    `ip daddr != ${ranges.services} tcp dport { ${reservedPorts.join()} } dnat to ip daddr`,
    `ip daddr ${bridgeAddressOf(ranges, subnet)} meta l4proto { tcp, udp } th dport 53 dnat to ip daddr`,
    `ip daddr != ${ranges.services} udp dport ${WIREGUARD_PORT} dnat to ip daddr`,
    ...(siteAddress === null
      ? []
      : [`${elsewhere} meta l4proto { tcp, udp } th dport ${NODE_PORTS} dnat to ip daddr`]),
  ]);
}
