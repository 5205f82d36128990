import { callAgent } from "../../cli/api-client.ts";
import { API_FLAG } from "../../cli/api-flags.ts";
import {
  type CommandGroup,
  EXIT_CODE,
  type FlagSpec,
  JSON_FLAG,
  type ParsedArguments,
  printResult,
} from "../../cli/command.ts";
import { YES_FLAG } from "../../cli/confirm.ts";
import { apisForAdmin, DATA_FLAG } from "../../cli/operator-keys.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { BROKER_CA, BROKER_FLAGS, CLIENT_KEY } from "../../server/fleet/connection-flags.ts";
import { exclusively } from "../../server/fleet/fleet-file.ts";
import { GRANT_KEY } from "../fleet/directory/secrets.ts";
import { enrol, rekey } from "../fleet/enrol.ts";
import { boxesFlag, DEFAULT_BOXES } from "../fleet/site-size.ts";
import { CONNECT_FLAGS, connect } from "../remote/connect.ts";
import { stolen } from "../remote/stolen.ts";
import { THEFT_FLAGS } from "../remote/theft.ts";

/** Flags for the commands that issue a site's credentials. These flags specify how the site connects to the broker. */
const SITE_FLAGS: readonly FlagSpec[] = [
  {
    name: "broker",
    placeholder: "MQTT-URL",
    doc: "the broker that the site connects to (default: the one in fleet.json)",
  },
  BROKER_CA,
  {
    name: "password-file",
    placeholder: "FILE",
    doc: "a file with the site's broker password; the user name is the site's id",
  },
  { name: "client-cert", placeholder: "FILE", doc: "the site's TLS client certificate (PEM)" },
  CLIENT_KEY,
  { name: "proxy", placeholder: "URL", doc: "the HTTP proxy that the site connects through" },
  JSON_FLAG,
];

export const siteCommand: CommandGroup = {
  name: "site",
  summary: "add sites to a fleet, connect to one, or replace its credentials",
  subcommands: [
    {
      name: "create",
      summary: "enrol sites in the fleet, and create their credentials",
      operands: "SITE...",
      flags: [
        boxesFlag(
          `how many boxes each site has; a new site starts once they are all on (default ${DEFAULT_BOXES})`,
        ),
        {
          name: "generate-password",
          doc: "for your own broker: give each site a random password, and write it to secrets/SITE.password",
        },
        ...SITE_FLAGS,
      ],
      examples: {
        "trivet site create 0421": "writes secrets/0421.site, and adds the site's login to server/",
        "trivet site create 0007 --boxes 1": "enrols a site whose only box starts by itself",
        "trivet site create $(cat sites.txt)": "enrols all of these sites, or none if one is invalid",
      },
      run: (args) => exclusively(() => enrol(args)),
    },
    {
      name: "join",
      summary: "make this cluster a site of a fleet; run it on one of the site's boxes",
      operands: "FILE",
      flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
      examples: {
        "trivet site join 0421.site": "exits with 3 if the site cannot connect to the broker yet",
      },
      run: join,
    },
    {
      name: "connect",
      summary: "make a site's dashboard, Kubernetes and SSH available on this machine, until it is stopped",
      operands: "SITE",
      flags: [...CONNECT_FLAGS, ...BROKER_FLAGS],
      examples: { "trivet site connect 0421": "prints a URL, a kubeconfig and an ssh command" },
      run: connect,
    },
    {
      name: "rekey",
      summary: "replace a site's key and broker password; with --stolen, also lock out stolen boxes",
      operands: "SITE",
      flags: [...THEFT_FLAGS, YES_FLAG, GRANT_KEY, ...SITE_FLAGS],
      examples: {
        "trivet site rekey 0421":
          "writes a new secrets/0421.site, and changes the site's password in server/",
        "trivet site rekey 0421 --stolen till-3 --since 36h":
          "the site is offline until a box with a new card is plugged in",
      },
      run: (args) => exclusively(() => (args.has("stolen") ? stolen(args) : rekey(args))),
    },
  ],
};

async function join(args: ParsedArguments): Promise<number> {
  const path = args.operand;
  const response = await callAgent(apisForAdmin(args), "/fleet/join", undefined, readTextFile(path));
  const { fault } = response;
  const text =
    fault === null
      ? "This site has joined the fleet and is connected to the broker."
      : `Saved ${path}, but this site cannot connect to the broker: ${String(fault)}\nThe site will keep retrying. Check with trivet status.`;
  printResult(args, response, text);
  return fault === null ? EXIT_CODE.done : EXIT_CODE.degraded;
}
