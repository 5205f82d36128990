import { isIP } from "node:net";
import {
  type CommandGroup,
  type FlagSpec,
  JSON_FLAG,
  type ParsedArguments,
  parseCommaList,
  type TopLevel,
  UsageError,
} from "../../cli/command.ts";
import { printResults } from "../../cli/doctor/print-results.ts";
import { isHostName, isWebUrl, plainName } from "../../core/config/setting-kind.ts";
import { formatUrl } from "../../platform/listen.ts";
import { withoutBrackets } from "../../platform/text/text.ts";
import { parseBrokerUrl } from "../../protocol/link/broker-url.ts";
import { parseSiteBroker, readBrokerCa } from "../../server/fleet/with-broker.ts";
import { type PruneRequest, prune } from "../apps/prune.ts";
import { DOCUMENT_FILE } from "../fleet/directory/document-file.ts";
import { FLEET_KEY, GRANT_KEY } from "../fleet/directory/secrets.ts";
import { checkBroker, type DoctorRequest } from "../fleet/doctor.ts";
import { type InitRequest, init, type OwnServers } from "../fleet/init.ts";
import {
  type DocumentRequest,
  get,
  type PublishRequest,
  plan,
  publish,
  type SiteRequest,
  seal,
} from "../fleet/publish.ts";
import { parseRegistry } from "../fleet/registry.ts";
import { type FleetStatusRequest, showSites } from "../fleet/show-sites.ts";
import { upgrade } from "../fleet/upgrade/upgrade.ts";
import { REPLACEABLE_KEYS, type RekeyRequest, rekeyFleet } from "../rekey.ts";
import { collectCommand, queryCommand, verifyCommand } from "./collector.ts";
import { BROKER_FLAGS, parseConnection, REGISTRY_LOGIN_FLAG } from "./connection-flags.ts";
import { exclusiveHandler, handler, printOutput } from "./handler.ts";

import { SKIP } from "./rollout.ts";

const KEEP = 10;

const KEEP_FLAG: FlagSpec = {
  name: "keep",
  placeholder: "N",
  doc: `how many releases of each app to keep, and how many artifacts, beside those in use (default ${KEEP})`,
};

/** The flags for an operator who already has servers. */
const OWN_SERVER_FLAGS: readonly FlagSpec[] = [
  { name: "broker", placeholder: "MQTT-URL", doc: "instead of --host: an MQTT broker that you already run" },
  {
    name: "broker-ca",
    placeholder: "FILE",
    doc: "the CA that signs that broker's certificate (PEM; default: the public CAs)",
  },
  {
    name: "registry",
    placeholder: "URL",
    doc: "with --broker: an OCI registry for the apps; put the sites' read-only USER:PASSWORD@ before the host",
  },
  {
    name: "updates",
    placeholder: "URL",
    doc: "with --broker: the directory on your web server from which the sites download packages",
  },
];

const INIT_FLAGS: readonly FlagSpec[] = [
  {
    name: "host",
    placeholder: "HOST",
    doc: "the DNS name or IP address of the machine that will run the broker and the registry",
  },
  ...OWN_SERVER_FLAGS,
];

const BROKER_NODE: FlagSpec = {
  name: "node",
  placeholder: "MQTT-URL",
  doc: "the address of one node of a broker cluster; repeat it for each node",
};

export const fleetCommand: TopLevel<CommandGroup> = {
  name: "fleet",
  subcommands: [
    {
      name: "init",
      summary: "create a fleet in this directory: its keys, its document and its server's configuration",
      operands: "NAME",
      flags: [...INIT_FLAGS, JSON_FLAG],
      examples: {
        "trivet fleet init shop --host office.example":
          "also writes server/, which runs Mosquitto and nginx on that machine",
        "trivet fleet init shop --broker mqtts://mqtt.example:8883": "uses a broker that you already run",
      },
      run: exclusiveHandler(parseInit, init),
    },
    {
      name: "upgrade",
      summary: "bring this directory and its server/ up to date, after you have installed a new release",
      flags: [GRANT_KEY, JSON_FLAG],
      examples: { "trivet fleet upgrade": "keeps the passwords, the CA and your edits" },
      run: exclusiveHandler((args) => args.text(GRANT_KEY.name), upgrade),
    },
    {
      name: "status",
      summary: "show the health of all sites, or the details of one",
      operands: "[SITE]",
      flags: [
        { name: "behind", doc: "list only sites that have a problem or lack the latest documents" },
        ...BROKER_FLAGS,
      ],
      examples: {
        "trivet fleet status":
          "lists the worst site first; exits with 3 if a site has a problem, or 4 if one refuses writes",
        "trivet fleet status 0421": "lists all problems of site 0421",
      },
      run: (args) => showSites(parseStatus(args), (output) => printOutput(args, output)),
    },
    {
      name: "doctor",
      summary: "check that the broker can serve a fleet, and say what to fix",
      operands: "[SITE]",
      flags: [BROKER_NODE, ...BROKER_FLAGS],
      examples: {
        "trivet fleet doctor": "exits with 3 if there is a problem",
        "trivet fleet doctor 0421": "also checks the rights of site 0421, if it is offline",
      },
      run: async (args) => printResults(args, await checkBroker(parseDoctor(args))),
    },
    {
      name: "get",
      summary: "print the published document of the fleet, or of one site",
      operands: "[SITE]",
      flags: BROKER_FLAGS,
      examples: { "trivet fleet get > fleet.yaml": "saves the current document for editing" },
      run: handler(parseSite, get),
    },
    {
      name: "plan",
      summary: "show what publishing a document (default fleet.yaml) would change",
      operands: "[FILE]",
      flags: BROKER_FLAGS,
      examples: {
        "trivet fleet plan": "lists the changes and the affected sites, and publishes nothing",
      },
      run: handler(parseDocumentFile, plan),
    },
    {
      name: "publish",
      summary: "validate, sign and publish a document (default fleet.yaml)",
      operands: "[FILE]",
      flags: [
        FLEET_KEY,
        {
          name: "new-key",
          placeholder: "FILE",
          doc: "rotate to this signing key; pass both keys until every site has the new one",
        },
        { name: "replace", doc: "publish even if the file is not based on the published version" },
        SKIP,
        ...BROKER_FLAGS,
      ],
      examples: {
        "trivet fleet publish": "sends the document to all sites at once",
      },
      run: exclusiveHandler(parsePublish, publish),
    },
    {
      name: "seal",
      summary: "encrypt a secret from standard input so that only one site can read it",
      operands: "SITE",
      flags: [JSON_FLAG],
      examples: { "trivet fleet seal 0421 <pin.txt": "prints a value to put into a document" },
      run: handler((args) => args.operand, seal),
    },
    {
      name: "rekey",
      summary: "replace the grant key, the artifact key, the apps' sealing key or the server's CA",
      operands: "grant|artifact|sealing|ca",
      flags: [FLEET_KEY, ...BROKER_FLAGS],
      examples: {
        "trivet fleet rekey sealing": "after a theft; lists the apps' secrets that must change",
        "trivet fleet rekey grant": "the grants in fleet.json stay valid, and any forged ones end",
        "trivet fleet rekey artifact": "the published software stays valid",
      },
      run: exclusiveHandler(parseRekey, rekeyFleet),
    },
    {
      name: "prune",
      summary: "delete old releases and artifacts from the registry",
      flags: [KEEP_FLAG, REGISTRY_LOGIN_FLAG, ...BROKER_FLAGS],
      examples: { "trivet fleet prune --keep 5": "keeps the newest five, and all that a site should run" },
      run: handler(parsePrune, prune),
    },
    collectCommand,
    queryCommand,
    verifyCommand,
  ],
};

function parseInit(args: ParsedArguments): InitRequest {
  const name = args.operand;
  if (plainName.parse(name) === undefined)
    throw new UsageError(`${JSON.stringify(name)} is not a valid name for a fleet: ${plainName.allowed}`);
  const host = args.text("host");
  return { name, where: host === undefined ? parseOwnServers(args) : parseHost(host, args) };
}

function parseOwnServers(args: ParsedArguments): OwnServers {
  const broker = args.text("broker");
  const updates = args.text("updates") ?? null;
  const registryUrl = args.text("registry");
  if (broker === undefined)
    throw new UsageError("Pass the name of your server with --host, or an existing broker with --broker");
  if (updates !== null && !isWebUrl(updates))
    throw new UsageError("--updates must be an http:// or https:// URL");
  const { registry = null, login = null } = registryUrl === undefined ? {} : parseRegistry(registryUrl);
  const connection = parseConnection(args);
  return {
    servers: {
      broker: parseSiteBroker(broker, connection),
      authorities: readBrokerCa(connection),
      registry,
      updates,
    },
    registryLogin: login,
  };
}

function parseHost(host: string, args: ParsedArguments): string {
  const conflict = OWN_SERVER_FLAGS.find(({ name }) => args.has(name));
  if (conflict)
    throw new UsageError(`--host creates a new server, so it cannot be used with --${conflict.name}`);
  if (!(isIP(host) !== 0 || isHostName(host)) || !URL.canParse(formatUrl("https", host, 443)))
    throw new UsageError("--host must be a DNS name or an IP address, without a scheme or a port");
  // Sites spell the host as URLs do.
  return withoutBrackets(new URL(formatUrl("https", host, 443)).hostname);
}

function parseStatus(args: ParsedArguments): FleetStatusRequest {
  return { ...parseSite(args), showsOnlyBehind: args.has("behind") };
}

function parseDoctor(args: ParsedArguments): DoctorRequest {
  return { ...parseSite(args), nodes: args.list(BROKER_NODE.name).map(parseNode) };
}

function parseNode(url: string): string {
  const found = parseBrokerUrl(url);
  if (found?.login === null) return found.broker;
  throw new UsageError("--node must be an MQTT URL without a login, such as mqtts://nats-1.example:8883");
}

function parseSite(args: ParsedArguments): SiteRequest {
  return { connection: parseConnection(args), site: args.operand };
}

function parseDocumentFile(args: ParsedArguments): DocumentRequest {
  return { connection: parseConnection(args), path: args.operand || DOCUMENT_FILE };
}

function parsePublish(args: ParsedArguments): PublishRequest {
  return {
    ...parseDocumentFile(args),
    keyFile: args.text(FLEET_KEY.name),
    newKeyFile: args.text("new-key"),
    overwrites: args.has("replace"),
    skipped: parseCommaList(args, SKIP.name),
  };
}

function parseRekey(args: ParsedArguments): RekeyRequest {
  const which = REPLACEABLE_KEYS.find((each) => each === args.operand);
  if (which === undefined)
    throw new UsageError(
      `Cannot replace ${JSON.stringify(args.operand)}: choose grant, artifact, sealing or ca. For the fleet key, use trivet fleet publish --new-key`,
    );
  return { which, connection: parseConnection(args), keyFile: args.text(FLEET_KEY.name) };
}

function parsePrune(args: ParsedArguments): PruneRequest {
  const keep = Number(args.text(KEEP_FLAG.name) ?? KEEP);
  if (!Number.isInteger(keep) || keep < 1)
    throw new UsageError("--keep must be a whole number of at least 1");
  return { connection: parseConnection(args), keep };
}
