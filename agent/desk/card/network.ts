import { BlockList, isIP, isIPv4 } from "node:net";
import { createInterface } from "node:readline";
import { Writable } from "node:stream";
import { type FlagSpec, type ParsedArguments, UsageError } from "../../cli/command.ts";
import { isHostAddress } from "../../core/config/address-range.ts";
import { isHostName } from "../../core/config/setting-kind.ts";
import { formatYaml } from "../fleet/directory/document-file.ts";

export const NETWORK_FLAGS: readonly FlagSpec[] = [
  {
    name: "wifi",
    placeholder: "SSID",
    doc: "join this Wi-Fi network; the password is read from standard input",
  },
  {
    name: "country",
    placeholder: "CODE",
    doc: "with --wifi: the country whose radio channels the box may use, such as AT",
  },
  {
    name: "address",
    placeholder: "ADDRESS/PREFIX",
    doc: "a static IPv4 address for the wired port, or with --wifi for that network (default: DHCP)",
  },
  { name: "gateway", placeholder: "ADDRESS", doc: "with --address: the router" },
  {
    name: "dns",
    placeholder: "ADDRESS",
    isList: true,
    doc: "with --address: a DNS server; repeatable (default: the router)",
  },
  { name: "apn", placeholder: "APN", doc: "connect through a mobile modem, with this access point name" },
];

/** The flags that mean nothing without another one. */
const NEEDS = { country: "wifi", gateway: "address", dns: "address" } as const;
const SSID_BYTES_MAX = 32;
const DHCP = { dhcp4: true, "dhcp-identifier": "mac" };

/** Resolves with the network settings as a netplan file, or with null if there is no network flag. Rejects with a `UsageError`. */
export async function readNetworkFlags(args: ParsedArguments): Promise<string | null> {
  for (const [flag, needed] of Object.entries(NEEDS))
    if (args.has(flag) && !args.has(needed)) throw new UsageError(`--${flag} needs --${needed}`);
  if (!NETWORK_FLAGS.some(({ name }) => args.has(name))) return null;
  const ssid = args.text("wifi");
  const apn = args.text("apn");
  const addressing = readAddressing(args);
  const network = {
    version: 2,
    // The boot must not wait for a cable that may never be plugged in.
    ethernets: {
      wired: { match: { name: "e*" }, optional: true, ...(ssid === undefined ? addressing : DHCP) },
    },
    ...(apn !== undefined && { modems: { modem: describeModem(apn) } }),
    ...(ssid !== undefined && {
      wifis: { wlan0: { ...addressing, ...(await readWifi(ssid, args.text("country"))) } },
    }),
  };
  return formatYaml({ network });
}

function readAddressing(args: ParsedArguments): object {
  const cidr = args.text("address");
  const gateway = args.text("gateway");
  if (cidr === undefined) return DHCP;
  const [, address = "", prefix] = /^(.*)\/([89]|[12]\d|30)$/.exec(cidr) ?? [];
  if (!isIPv4(address))
    throw new UsageError(
      "--address must be an IPv4 address with a prefix length from 8 to 30, such as 192.168.1.21/24",
    );
  if (!isHostAddress(cidr))
    throw new UsageError(`--address: ${cidr} is the network's first or last address, which no box can have`);
  // A site whose uplink is a modem may have no router.
  if (gateway === undefined && !args.has("apn"))
    throw new UsageError("--address needs --gateway, the address of the router");
  const subnet = new BlockList();
  subnet.addSubnet(address, Number(prefix));
  if (gateway !== undefined && !(isIPv4(gateway) && subnet.check(gateway) && gateway !== address))
    throw new UsageError(`--gateway must be another address in the network of ${cidr}`);
  if (!args.list("dns").every(isIP)) throw new UsageError("--dns must be an IP address");
  const routers = gateway === undefined ? [] : [gateway];
  return {
    addresses: [cidr],
    routes: routers.map((via) => ({ to: "default", via })),
    nameservers: { addresses: args.has("dns") ? args.list("dns") : routers },
  };
}

function describeModem(apn: string): object {
  if (!isHostName(apn)) throw new UsageError("--apn must be a name such as internet.example");
  // networkd cannot dial a modem. The empty match stands for any modem, whereas the name "*" would also claim the pods' links.
  return { renderer: "NetworkManager", match: {}, apn, dhcp4: true };
}

async function readWifi(ssid: string, country: string | undefined): Promise<object> {
  if (ssid === "" || Buffer.byteLength(ssid) > SSID_BYTES_MAX)
    throw new UsageError(`--wifi must be a network name of 1 to ${SSID_BYTES_MAX} bytes`);
  if (country !== undefined && !/^[A-Z]{2}$/.test(country))
    throw new UsageError("--country must be two capital letters, such as AT");
  const password = await readSecretLine(`The password of ${ssid} (none for an open network): `);
  if (password === null || !/^(?:[ -~]{8,63}|[0-9a-f]{64})?$/i.test(password))
    throw new UsageError(
      "Enter the Wi-Fi password of 8 to 63 ASCII characters, or an empty line for an open network",
    );
  return {
    optional: true,
    ...(country !== undefined && { "regulatory-domain": country }),
    "access-points": { [ssid]: password === "" ? {} : { password } },
  };
}

/** Resolves with the first line of standard input, or with null if there is none. A terminal shows the prompt, but not what is typed. */
async function readSecretLine(prompt: string): Promise<string | null> {
  const terminal = process.stdin.isTTY === true;
  const output = new Writable({ write: (_chunk, _encoding, done) => done() });
  const lines = createInterface({ input: process.stdin, output, terminal });
  if (terminal) process.stderr.write(prompt);
  const { value = null } = await lines[Symbol.asyncIterator]().next();
  lines.close();
  if (terminal) process.stderr.write("\n");
  return value;
}
