import { callAgent } from "../../cli/api-client.ts";
import { API_FLAG } from "../../cli/api-flags.ts";
import {
  type CommandGroup,
  EXIT_CODE,
  type FlagSpec,
  JSON_FLAG,
  type ParsedArguments,
  parseCommaList,
  printResult,
  refuseFlags,
  type TopLevel,
  UsageError,
} from "../../cli/command.ts";
import { canAsk, YES_FLAG } from "../../cli/confirm.ts";
import { apisForAdmin, DATA_FLAG } from "../../cli/operator-keys.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { parseDuration, UNIT_MS } from "../../core/config/duration.ts";
import { HISTORY_DAYS } from "../../server/database/history.ts";
import { GRANT_KEY } from "../fleet/directory/secrets.ts";
import { type EnrolRequest, enrol, type RekeySiteRequest, rekey, type SiteOptions } from "../fleet/enrol.ts";
import { DEFAULT_BOXES } from "../fleet/site-size.ts";
import { type ConnectRequest, connect } from "../remote/connect.ts";
import { type StolenRequest, stolen } from "../remote/stolen.ts";
import { CARD, type TheftRequest } from "../remote/theft.ts";
import { boxesFlag, parseBoxesFlag } from "./boxes-flag.ts";
import { COLLECTOR_FLAGS, parseCollectorAddress } from "./collector.ts";
import { BROKER_CA, BROKER_FLAGS, CLIENT_KEY, parseConnection } from "./connection-flags.ts";
import { exclusiveHandler, printOutput } from "./handler.ts";
import { NODE_FLAG } from "./run-at-sites.ts";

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

const THEFT_FLAGS: readonly FlagSpec[] = [
  {
    name: "stolen",
    placeholder: "BOXES",
    isList: true,
    doc: `the stolen boxes (comma-separated), or ${CARD} for a spare card; the site keeps only its other boxes from before --since`,
  },
  {
    name: "since",
    placeholder: "TIME",
    doc: "with --stolen: a time before the theft, such as 2027-01-04T18:00Z, or 36h for that long ago",
  },
  {
    name: "keep",
    placeholder: "IDS",
    isList: true,
    doc: "with --stolen, if no collector has a report from before the theft: the full ids of the nodes that stay",
  },
  ...COLLECTOR_FLAGS,
];

const CONNECT_FLAGS: readonly FlagSpec[] = [
  NODE_FLAG,
  {
    name: "ssh",
    placeholder: "BOX",
    doc: "only connect standard input and output to this box's SSH server, as a ProxyCommand",
  },
];

const TIME = /^\d{4}-\d\d-\d\d(?:T\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:Z|[+-]\d\d:\d\d))?$/;

export const siteCommand: TopLevel<CommandGroup> = {
  name: "site",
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
      run: exclusiveHandler(parseCreate, enrol),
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
      run: (args) => connect(parseConnect(args), (output) => printOutput(args, output)),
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
      run: exclusiveHandler(parseRekey, (request) => ("theft" in request ? stolen(request) : rekey(request))),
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

function parseCreate(args: ParsedArguments): EnrolRequest {
  const sites = args.operands;
  const generatesPassword = args.has("generate-password");
  if (generatesPassword && args.has("password-file"))
    throw new UsageError("Use either --generate-password or --password-file, not both");
  const shared = ["password-file", "client-cert"].find(args.has);
  if (shared !== undefined && sites.length > 1)
    throw new UsageError(
      `Sites that share a --${shared} could impersonate each other. Enrol them one at a time, or use --generate-password`,
    );
  return { ...parseSiteOptions(args), sites, generatesPassword };
}

function parseSiteOptions(args: ParsedArguments): SiteOptions {
  return {
    connection: parseConnection(args),
    passwordFile: args.text("password-file"),
    boxes: parseBoxesFlag(args),
  };
}

function parseConnect(args: ParsedArguments): ConnectRequest {
  return {
    connection: parseConnection(args),
    site: args.operand,
    node: args.text(NODE_FLAG.name) ?? null,
    sshBox: args.text("ssh"),
  };
}

function parseRekey(args: ParsedArguments): RekeySiteRequest | StolenRequest {
  const request = { ...parseSiteOptions(args), site: args.operand, grantKeyFile: args.text(GRANT_KEY.name) };
  if (args.has("stolen")) return { ...request, theft: parseTheft(args), asksFirst: canAsk(args) };
  refuseFlags(args, ["since", "keep"], "a site without --stolen");
  return request;
}

function parseTheft(args: ParsedArguments): TheftRequest {
  const sinceMs = parseSince(args.text("since"), Date.now());
  const keptIds = parseCommaList(args, "keep");
  if (!keptIds.every((id) => /^[0-9a-f]{32}$/.test(id)))
    throw new UsageError(
      "--keep needs full node ids of 32 digits, as trivet node list --json shows them on a box",
    );
  return { stolen: parseCommaList(args, "stolen"), sinceMs, keptIds, collector: parseCollectorAddress(args) };
}

function parseSince(text: string | undefined, nowMs: number): number {
  const forms = "such as 2027-01-04T18:00Z, 2027-01-04T19:00+01:00, or 36h for that long ago";
  if (text === undefined)
    throw new UsageError(`--stolen needs --since with a time before the theft, ${forms}`);
  const agoMs = /[a-z]$/.test(text) ? parseDuration(text, "s") : undefined;
  const sinceMs = TIME.test(text) ? Date.parse(text) : Math.floor(nowMs - (agoMs ?? Number.NaN));
  if (!(sinceMs <= nowMs))
    throw new UsageError(
      `--since: found ${JSON.stringify(text)}, but it must be a time in the past, ${forms}`,
    );
  if (sinceMs < nowMs - HISTORY_DAYS * UNIT_MS.d)
    throw new UsageError(
      `--since: head office can go back only ${HISTORY_DAYS} days, so pass at most ${HISTORY_DAYS - 1}d`,
    );
  return sinceMs;
}
