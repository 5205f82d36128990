import { existsSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { POD_BRIDGE } from "../../core/discovery/served-networks.ts";
import { bridgeAddressOf, podNetworkOf } from "../../services/kubernetes/box-layout.ts";
import type { BoxSpec } from "../../services/kubernetes/box-spec.ts";
import { chain, findLink, masquerade, replaceTable, runIp, setForwarding } from "./network-tools.ts";
import { runTool } from "./run-tool.ts";

/**
 * The pods of a box are attached to a bridge. A packet for another box's pod is routed to that box unchanged, without a tunnel or NAT. Only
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

/** Sets up the pod bridge and the routes. Settings that are already correct are left untouched, so that pods lose no packets. */
export async function setUpPodNetwork(spec: BoxSpec): Promise<void> {
  const { ranges, subnet, others, addons } = spec;
  const address = bridgeAddressOf(ranges, subnet);
  // The firewall comes first, so that the box never forwards without it, even if a later step fails.
  await replaceTable(TABLE, [
    dropStrangers(spec),
    sendAsThisBox(spec),
    masquerade(`ip saddr ${podNetworkOf(ranges, subnet)} ip daddr != ${ranges.pods}`),
    ...["prerouting", "output"].map((hook) => exemptFromDnat(hook, spec)),
  ]);
  // Without this module, a pod cannot reach a Service whose pod is on the same bridge.
  if (!existsSync(BRIDGE_FILTER)) await runTool("modprobe", ["br_netfilter"]);
  for (const path of [
    BRIDGE_FILTER,
    BRIDGE_FILTER.replace("iptables", "ip6tables"),
    "/proc/sys/net/ipv4/ip_forward",
  ])
    await writeFile(path, "1");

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
  const routes = new Map(others.map((box) => [podNetworkOf(ranges, box.subnet), `via ${box.address}`]));
  // Route Services to the bridge. Otherwise a box without a default route could not send packets to a Service.
  routes.set(ranges.services, `dev ${POD_BRIDGE}`);
  const present: { dst: string }[] = JSON.parse(
    await runTool("ip", ["-json", "route", "show", "proto", PROTOCOL]),
  );
  await runIp([
    // Set a fixed MAC address. Otherwise the bridge would change its MAC address as pods are added and removed.
    ...(bridge ? [] : [`link add ${POD_BRIDGE} address ${bridgeMacAddress(subnet)} type bridge`]),
    ...present
      .filter(({ dst }) => !routes.has(dst))
      .map(({ dst }) => `route delete ${dst} proto ${PROTOCOL}`),
    ...staleAddresses.map(({ local }) => `address delete ${local}/24 dev ${POD_BRIDGE}`),
    `address replace ${address}/24 dev ${POD_BRIDGE}`,
    `link set ${POD_BRIDGE} up`,
    ...[...routes].map(([network, nextHop]) => `route replace ${network} ${nextHop} proto ${PROTOCOL}`),
  ]);
  await setForwarding(POD_BRIDGE, true);
}

export async function tearDownPodNetwork(): Promise<void> {
  const bridge = await findLink(POD_BRIDGE);
  await runIp([`route flush proto ${PROTOCOL}`, ...(bridge ? [`link delete ${POD_BRIDGE}`] : [])]);
  for (const table of [TABLE, POLICY_TABLE, "ip kube-proxy"]) await replaceTable(table, []);
  await setForwarding(POD_BRIDGE, false);
}

/** Returns a locally administered MAC address. */
function bridgeMacAddress(subnet: number): string {
  return `0a:58:0a:2a:${subnet.toString(16).padStart(2, "0")}:01`;
}

/**
 * Returns an nft chain that lets only the boxes and their pods send to the addresses of pods and Services. The chain runs before DNAT, where
 * a packet for a node port or a load balancer still has a box's address, as does the reply to a masqueraded connection.
 */
function dropStrangers({ ranges, others }: BoxSpec): string {
  return chain("strangers", [
    "type filter hook prerouting priority raw",
    `ip daddr != { ${ranges.pods}, ${ranges.services} } accept`,
    `iifname { lo, ${POD_BRIDGE} } accept`,
    ...others.map(({ address, subnet }) => `ip saddr { ${address}, ${podNetworkOf(ranges, subnet)} } accept`),
    // A box whose LAN overlaps these ranges must stay reachable, so that it can report the mistake.
    "fib daddr . iif type local accept",
    "counter drop",
  ]);
}

/**
 * Returns an nft chain that makes this box use its Node's address towards the pods of other boxes, because `dropStrangers` knows only that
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
function exemptFromDnat(hook: string, { ranges, subnet, reservedPorts }: BoxSpec): string {
  return chain(hook, [
    `type nat hook ${hook} priority -110`,
    `ip daddr != ${ranges.services} tcp dport { ${reservedPorts.join()} } dnat to ip daddr`,
    `ip daddr ${bridgeAddressOf(ranges, subnet)} meta l4proto { tcp, udp } th dport 53 dnat to ip daddr`,
  ]);
}
