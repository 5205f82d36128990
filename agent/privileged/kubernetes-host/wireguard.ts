import { writeFile } from "node:fs/promises";
import { isOverlapping } from "../../core/config/address-range.ts";
import { derive } from "../../platform/crypto/identity-key.ts";
import { agreementKeyOf } from "../../platform/crypto/x25519.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import {
  bridgeAddressOf,
  podNetworkOf,
  RUN_DIRECTORY,
  WIREGUARD_PORT,
} from "../../services/kubernetes/box-layout.ts";
import type { BoxPlace, BoxSpec, Peer } from "../../services/kubernetes/box-spec.ts";
import { chain, findLink, runIp } from "./network-tools.ts";
import { findTool, runTool } from "./run-tool.ts";
import type { Supervisor } from "./supervisor.ts";

/**
 * The WireGuard link that carries pod traffic between boxes. Each box's key is derived from the CA's secret and the box's name. So no key
 * is exchanged or stored, and a new cluster key replaces them all.
 *
 * A pod may also talk to another box's own address, for example to reply to a client of that box's node port. The tunnel's own packets
 * have that destination too. So the firewall marks the packets of pods' connections, and only those are routed by `TABLE`.
 */

export const WIREGUARD_LINK = "trivet-wg";
const KEY_FILE = `${RUN_DIRECTORY}/wireguard.key`;
const TABLE = 84;
/** kube-proxy and the CNI plugin for host ports use the three bits above this one. */
const MARK = "0x1000";
const RULE = `priority 84 fwmark ${MARK}/${MARK} table ${TABLE}`;
/**
 * The pods' MTU. A running pod cannot be given a smaller one, and a till may ignore a request for smaller packets. So the link accepts a
 * packet of the full size, and sends it as two fragments.
 */
const MTU = 1_500;
/** New TCP connections avoid those fragments. WireGuard takes 60 bytes of a packet, and the headers of IP and TCP take 40. */
const SEGMENT_BYTES = MTU - 60 - 40;
/** With this set, a box begins a handshake as soon as it has a peer, so the peer learns at once of a reboot or a new key. */
const KEEPALIVE_S = 25;

/** Creates the link unless it exists. Resolves with the reason if this box cannot use WireGuard, and otherwise with null. */
export async function openWireGuard(supervisor: Supervisor): Promise<string | null> {
  if (findTool("wg") === null) return "the package wireguard-tools is not installed";
  if ((await findLink(WIREGUARD_LINK)) === undefined) {
    try {
      await runIp([`link add ${WIREGUARD_LINK} type wireguard`]);
    } catch (error) {
      if (!/Unknown device type|not supported/.test(messageOf(error))) throw error;
      if (findTool("wireguard-go") === null) return "its kernel has no WireGuard";
      // wg-quick does the same. The program exits when its link is deleted.
      const failure = await supervisor
        .startDaemon("wireguard-go", [WIREGUARD_LINK])
        .then(() => null, messageOf);
      if (failure !== null) return failure;
    }
  }
  await runIp([`link set ${WIREGUARD_LINK} mtu ${MTU} up`]);
  return null;
}

/** Sets the link's key, its peers, and the routes of `TABLE`. Sessions with unchanged peers go on. */
export async function configureWireGuard(spec: BoxSpec): Promise<void> {
  const { ranges, others } = spec;
  // WireGuard checks a packet's source itself. The kernel's check would fail while only one of two boxes routes through the link.
  await writeFile(`/proc/sys/net/ipv4/conf/${WIREGUARD_LINK}/rp_filter`, "0");
  // The box may demand that check on all its links. It must then use `TABLE` too.
  await writeFile(`/proc/sys/net/ipv4/conf/${WIREGUARD_LINK}/src_valid_mark`, "1");

  await setKeyAndPeers(spec);

  // The agents test their tunnels between their bridges, also before the pods use them.
  const routes = [
    ...others.map(({ subnet }) => bridgeAddressOf(ranges, subnet)),
    ...tunnelledAddresses(spec),
  ];
  // `ip` refuses to show a table that has never had a route.
  const present: { dst: string; table?: string }[] = JSON.parse(
    await runTool("ip", ["-json", "route", "show", "table", "all", "dev", WIREGUARD_LINK]),
  );
  const stale = present.filter(({ dst, table }) => table === `${TABLE}` && !routes.includes(dst));
  await runIp([
    ...stale.map(({ dst }) => `route delete ${dst} table ${TABLE}`),
    ...routes.map((address) => `route replace ${address} dev ${WIREGUARD_LINK} table ${TABLE}`),
    // systemd-networkd deletes all rules that are neither its own nor the kernel's.
    ...((await hasRule()) ? [] : [`rule add ${RULE} protocol kernel`]),
  ]);
}

export async function tearDownWireGuard(): Promise<void> {
  if (await findLink(WIREGUARD_LINK)) await runIp([`link delete ${WIREGUARD_LINK}`]);
  if (await hasRule()) await runIp([`rule delete ${RULE}`]);
}

/** Returns the nft chains that lead pod traffic into the tunnel, and let none go around it. */
export function wireGuardChains(spec: BoxSpec): readonly string[] {
  const { ranges, subnet, isEncryptionRequired } = spec;
  const marks = ["saddr", "daddr"].map(
    (end) => `ct original ip ${end} ${ranges.pods} meta mark set mark | ${MARK}`,
  );
  const bypasses = [
    // Without its route, a packet for a pod would go to the LAN's router. If the LAN overlaps the pods' range, its hosts are their own next hop.
    `ip daddr ${ranges.pods} rt ip nexthop != ${ranges.pods} counter drop`,
    ...tunnelledAddresses(spec).map((address) => `ip daddr ${address} meta mark & ${MARK} != 0 counter drop`),
  ];
  return [
    chain("mark_forwarded", ["type filter hook prerouting priority mangle", ...marks]),
    chain("mark_own", ["type route hook output priority mangle", ...marks]),
    chain("tunnel", [
      "type filter hook postrouting priority filter",
      `oifname ${WIREGUARD_LINK} tcp flags syn tcp option maxseg size set ${SEGMENT_BYTES}`,
      `oifname ${WIREGUARD_LINK} accept`,
      ...(isEncryptionRequired ? bypasses : []),
    ]),
    // Masquerading would use the box's address, and the other box would reply outside the tunnel.
    chain("to_other_hosts", [
      "type nat hook postrouting priority srcnat - 20",
      `oifname ${WIREGUARD_LINK} ip daddr != ${ranges.pods} snat to ${bridgeAddressOf(ranges, subnet)} fully-random`,
    ]),
  ];
}

/** Returns the addresses of the boxes that pods reach through the tunnel. */
function tunnelledAddresses(spec: BoxSpec): readonly string[] {
  return spec.others.flatMap((box) => (box.isEncrypted ? addressesOf(spec, box) : []));
}

/** Returns a box's addresses on the LAN. If that lies within the pods' range, it returns none, because the tunnel would enter itself. */
function addressesOf({ ranges, siteAddress }: BoxSpec, box: Peer): readonly string[] {
  if (box.isAbsent || isOverlapping(box.address, ranges.pods)) return [];
  return box.hasSiteAddress && siteAddress !== null ? [box.address, siteAddress] : [box.address];
}

async function hasRule(): Promise<boolean> {
  return (await runTool("ip", ["rule", "show", ...RULE.split(" ")])) !== "";
}

/** `wg syncconf` would do this in one step, but it makes wireguard-go open its socket again, and lose packets. */
async function setKeyAndPeers(spec: BoxSpec): Promise<void> {
  const show = async (field: string) =>
    (await runTool("wg", ["show", WIREGUARD_LINK, field])).match(/\S+/g) ?? [];
  const set = (...words: readonly string[]) => runTool("wg", ["set", WIREGUARD_LINK, ...words]);
  const [ownKey] = await show("public-key");
  const [port] = await show("listen-port");
  if (ownKey !== publicKeyOf(spec, spec) || Number(port) !== WIREGUARD_PORT) {
    await replaceFileAt(KEY_FILE, privateKeyOf(spec, spec).toString("base64"), 0o600);
    await set("private-key", KEY_FILE, "listen-port", `${WIREGUARD_PORT}`);
  }
  // A peer's handshakes are refused while its clock is behind the time of an earlier one. Removing the peer makes WireGuard forget that time.
  const kept = spec.others.filter(({ isStalled }) => !isStalled).map((box) => publicKeyOf(spec, box));
  for (const key of await show("peers")) if (!kept.includes(key)) await set("peer", key, "remove");
  const peers = spec.others.flatMap((box) => [
    ["peer", publicKeyOf(spec, box)],
    ["endpoint", `${box.address}:${WIREGUARD_PORT}`],
    ["allowed-ips", [podNetworkOf(spec.ranges, box.subnet), ...addressesOf(spec, box)].join()],
    ["persistent-keepalive", `${KEEPALIVE_S}`],
  ]);
  if (peers.length > 0) await set(...peers.flat());
}

function privateKeyOf({ secret }: BoxSpec, { name }: BoxPlace): Buffer {
  return derive(Buffer.from(secret, "hex"), [], ["wireguard", name], 32);
}

function publicKeyOf(spec: BoxSpec, box: BoxPlace): string {
  return agreementKeyOf(privateKeyOf(spec, box)).publicKey.toString("base64");
}
