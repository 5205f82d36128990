import { BlockList, isIP, isIPv4 } from "node:net";
import { createInterface } from "node:readline";
import { Writable } from "node:stream";
import { UsageError } from "../../cli/command.ts";
import { isHostAddress } from "../../core/config/address-range.ts";
import { isHostName } from "../../core/config/setting-kind.ts";
import { formatYaml } from "../fleet/directory/document-file.ts";

const SSID_BYTES_MAX = 32;
const DHCP = { dhcp4: true, "dhcp-identifier": "mac" };

export interface NetworkOptions {
  readonly ssid: string | undefined;
  readonly country: string | undefined;
  /** A static address with its prefix length. Undefined for DHCP. */
  readonly cidr: string | undefined;
  readonly gateway: string | undefined;
  /** Empty for the gateway. */
  readonly dns: readonly string[];
  readonly apn: string | undefined;
}

/** Resolves with the network settings as a netplan file. Asks for the Wi-Fi password. Rejects with a `UsageError`. */
export async function makeNetplan(options: NetworkOptions): Promise<string> {
  const { ssid, country, apn } = options;
  const addressing = describeAddressing(options);
  const network = {
    version: 2,
    // The boot must not wait for a cable that may never be plugged in.
    ethernets: {
      wired: { match: { name: "e*" }, optional: true, ...(ssid === undefined ? addressing : DHCP) },
    },
    ...(apn !== undefined && { modems: { modem: describeModem(apn) } }),
    ...(ssid !== undefined && {
      wifis: { wlan0: { ...addressing, ...(await readWifi(ssid, country)) } },
    }),
  };
  return formatYaml({ network });
}

function describeAddressing({ cidr, gateway, dns, apn }: NetworkOptions): object {
  if (cidr === undefined) return DHCP;
  const [, address = "", prefix] = /^(.*)\/([89]|[12]\d|30)$/.exec(cidr) ?? [];
  if (!isIPv4(address))
    throw new UsageError(
      "--address must be an IPv4 address with a prefix length from 8 to 30, such as 192.168.1.21/24",
    );
  if (!isHostAddress(cidr))
    throw new UsageError(`--address: ${cidr} is the network's first or last address, which no box can have`);
  // A site whose uplink is a modem may have no router.
  if (gateway === undefined && apn === undefined)
    throw new UsageError("--address needs --gateway, the address of the router");
  const subnet = new BlockList();
  subnet.addSubnet(address, Number(prefix));
  if (gateway !== undefined && !(isIPv4(gateway) && subnet.check(gateway) && gateway !== address))
    throw new UsageError(`--gateway must be another address in the network of ${cidr}`);
  if (!dns.every(isIP)) throw new UsageError("--dns must be an IP address");
  const routers = gateway === undefined ? [] : [gateway];
  return {
    addresses: [cidr],
    routes: routers.map((via) => ({ to: "default", via })),
    nameservers: { addresses: dns.length > 0 ? dns : routers },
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
