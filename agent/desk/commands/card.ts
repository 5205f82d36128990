import {
  type Command,
  type FlagSpec,
  JSON_FLAG,
  type ParsedArguments,
  type TopLevel,
  UsageError,
} from "../../cli/command.ts";
import type { NetworkOptions } from "../card/network.ts";
import { type CardRequest, prepareCard } from "../card/prepare-card.ts";
import { DEFAULT_BOXES } from "../fleet/site-size.ts";
import { boxesFlag, parseBoxesFlag } from "./boxes-flag.ts";
import { LOGIN_FLAGS, parseConnection } from "./connection-flags.ts";
import { handler } from "./handler.ts";

const NETWORK_FLAGS: readonly FlagSpec[] = [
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

const PACKAGE_FLAGS: readonly FlagSpec[] = [
  {
    name: "release",
    placeholder: "DIR",
    doc: "for a stock image: the directory with a release's files (default release)",
  },
  { name: "no-kubernetes", doc: "for a stock image: install only the agent" },
];

export const cardCommand: TopLevel<Command> = {
  name: "card",
  operands: "BOOT-PARTITION",
  flags: [
    {
      name: "site",
      placeholder: "SITE",
      doc: "the site that the box is for; run the command in the fleet's directory",
    },
    {
      name: "key",
      placeholder: "FILE",
      doc: "instead of --site, for a cluster without a fleet: its cluster key",
    },
    { name: "name", placeholder: "NAME", doc: "the name of the box (default: generated)" },
    boxesFlag(
      `how many new boxes must meet before this one creates a cluster (default: the site's size, or ${DEFAULT_BOXES} with --key)`,
    ),
    {
      name: "ssh-key",
      placeholder: "FILE",
      isList: true,
      doc: "public keys that can log in as root; repeatable, or `none` (default ~/.ssh/id_*.pub)",
    },
    ...NETWORK_FLAGS,
    ...PACKAGE_FLAGS,
    ...LOGIN_FLAGS,
    JSON_FLAG,
  ],
  examples: {
    "trivet card /media/bootfs --site 0421": "run this for each of the site's cards",
    "trivet card /media/bootfs --site 0421 --wifi Shop --country AT": "asks for the Wi-Fi password",
    "trivet card /media/bootfs --site 0421 --address 192.168.1.21/24 --gateway 192.168.1.1":
      "gives the box a static address",
  },
  run: handler(parseCard, prepareCard),
};

function parseCard(args: ParsedArguments): CardRequest {
  return {
    partition: args.operand,
    owner: parseOwner(args),
    name: args.text("name"),
    boxes: parseBoxesFlag(args),
    sshKeyFiles: args.has("ssh-key") ? args.list("ssh-key") : undefined,
    network: parseNetwork(args),
    packages: { directory: args.text("release") ?? "release", hasKubernetes: !args.has("no-kubernetes") },
    connection: parseConnection(args),
  };
}

function parseOwner(args: ParsedArguments): CardRequest["owner"] {
  const site = args.text("site");
  const keyFile = args.text("key");
  if (site !== undefined && keyFile === undefined) return { site };
  if (site === undefined && keyFile !== undefined) return { keyFile };
  throw new UsageError("Pass either --site SITE, or --key FILE for a cluster without a fleet");
}

function parseNetwork(args: ParsedArguments): NetworkOptions | null {
  for (const [flag, needed] of Object.entries(NEEDS))
    if (args.has(flag) && !args.has(needed)) throw new UsageError(`--${flag} needs --${needed}`);
  if (!NETWORK_FLAGS.some(({ name }) => args.has(name))) return null;
  return {
    ssid: args.text("wifi"),
    country: args.text("country"),
    cidr: args.text("address"),
    gateway: args.text("gateway"),
    dns: args.list("dns"),
    apn: args.text("apn"),
  };
}
