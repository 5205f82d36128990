import {
  type CommandGroup,
  type FlagSpec,
  type ParsedArguments,
  parseChoice,
  parseCommaList,
  type TopLevel,
  UsageError,
} from "../../cli/command.ts";
import { appLogsCommand } from "../../cli/commands/logs.ts";
import { durationFlag } from "../../cli/duration-flag.ts";
import { plainName } from "../../core/config/setting-kind.ts";
import { APP_ROLES } from "../../protocol/apps/catalog.ts";
import { ARCHITECTURES } from "../../protocol/artifacts/artifact-policy.ts";
import {
  bump,
  type ChangeRequest,
  type DeployRequest,
  deploy,
  type RollBackRequest,
  remove,
  rollBack,
} from "../apps/deploy.ts";
import { history, showRelease } from "../apps/history.ts";
import { changeKey, type KeyRequest, type SealRequest, sealSecret } from "../apps/keys.ts";
import type { Access, AppRequest } from "../apps/session.ts";
import type { ShipRequest } from "../apps/ship.ts";
import { list, type StatusRequest, status, watch } from "../apps/show.ts";
import { SITE_VALUES_FILE } from "../apps/site-values.ts";
import { artifactKeyFlag } from "../fleet/directory/secrets.ts";
import { BROKER_FLAGS, parseConnection, REGISTRY_LOGIN_FLAG } from "./connection-flags.ts";
import { exclusiveHandler, handler, printOutput } from "./handler.ts";
import { DEADLINE, parseRunLimits, parseShares, RUN_FLAGS, SKIP, STEP_FLAGS } from "./rollout.ts";

const KEY_FLAG: FlagSpec = {
  name: "key",
  placeholder: "FILE",
  doc: `a team's key from trivet app key, or the artifact key (default: the value of TRIVET_APP_KEY, or ${artifactKeyFlag().defaultPath})`,
};

const SITES_FLAG: FlagSpec = {
  name: "sites",
  placeholder: "SITES",
  doc: "change only these sites (comma-separated)",
};

const NAMESPACE_FLAG: FlagSpec = {
  name: "namespace",
  short: "n",
  placeholder: "NAME",
  doc: "the namespace of a new app (default: its name)",
};

const TIMEOUT = durationFlag({
  name: "timeout",
  doc: "how long a site waits for each hook, and then for the pods",
  default: "5m",
  minMs: 1_000,
  maxMs: 86_400_000,
});

const SOURCE_FLAGS: readonly FlagSpec[] = [
  {
    name: "version",
    placeholder: "VERSION",
    doc: "the version of a chart in a repository (default: the latest)",
  },
  {
    name: "values",
    short: "f",
    placeholder: "FILE",
    isList: true,
    doc: "a values file for Helm; repeatable",
  },
  { name: "set", placeholder: "KEY=VALUE", isList: true, doc: "a value for Helm; repeatable" },
  {
    name: "set-string",
    placeholder: "KEY=TEXT",
    isList: true,
    doc: "a value for Helm that stays a string; repeatable",
  },
  {
    name: "set-file",
    placeholder: "KEY=FILE",
    isList: true,
    doc: "a value for Helm from a file; repeatable",
  },
  { name: "skip-preview", doc: "do not render the chart at the desk, and take its images only from --image" },
  {
    name: "image",
    placeholder: "IMAGE",
    isList: true,
    doc: "a further image for the release, such as one that an operator starts; repeatable",
  },
  {
    name: "node-agent",
    doc: "let the pods use the host and the system's priority classes; not for a team's app",
  },
  {
    name: "site-values",
    placeholder: "FILE",
    doc: `the values that differ between sites (default: ${SITE_VALUES_FILE} in the app's directory)`,
  },
];

export const WATCH_FLAG: FlagSpec = { name: "watch", doc: "keep the output up to date, until Ctrl-C" };

const DEFAULT_NAME = "team";

const DAYS = durationFlag({
  name: "days",
  doc: "how long the key is valid",
  default: "365d",
  maxMs: 3_650 * 86_400_000,
  bareUnit: "d",
});

export const KEY_FLAGS: readonly FlagSpec[] = [
  {
    name: "name",
    placeholder: "NAME",
    doc: `tells a team's keys apart; a key with the same name is replaced (default ${DEFAULT_NAME})`,
  },
  { name: "revoke", doc: "revoke the key with this name. What it has shipped keeps running" },
  DAYS,
];

const LIMIT_FLAGS: readonly FlagSpec[] = [
  {
    name: "role",
    placeholder: `none|${APP_ROLES.join("|")}`,
    doc: "the app's highest role in the site's SQL (default: as before, or none)",
  },
  {
    name: "host",
    placeholder: "PATTERN",
    isList: true,
    doc: "a host name that the app's Ingresses may use, where * stands for any text; repeatable (default: as before, or APP.*)",
  },
];

export const COMMON_FLAGS = [KEY_FLAG, REGISTRY_LOGIN_FLAG, ...BROKER_FLAGS];
export const CHANGE_FLAGS = [SITES_FLAG, DEADLINE, ...COMMON_FLAGS];

export const appCommand: TopLevel<CommandGroup> = {
  name: "app",
  subcommands: [
    {
      name: "deploy",
      summary:
        "make a release of a Helm chart, a kustomization or YAML files, copy its images, and roll it out",
      operands: "PATH...",
      flags: [
        {
          name: "name",
          placeholder: "APP",
          doc: "the app's name (default: that of the chart, directory or file)",
        },
        NAMESPACE_FLAG,
        ...SOURCE_FLAGS,
        {
          name: "arch",
          placeholder: "ARCHITECTURES",
          doc: "copy the images for these (default: those of the fleet's boxes)",
        },
        { name: "dry-run", doc: "only show what would change, and how many bytes a site would fetch" },
        TIMEOUT,
        SITES_FLAG,
        ...STEP_FLAGS,
        ...RUN_FLAGS,
        SKIP,
        ...COMMON_FLAGS,
      ],
      examples: {
        "trivet app deploy ./till --pilots 0007":
          "updates site 0007 first, and stops if the till fails there",
        "trivet app deploy oci://ghcr.io/traefik/helm/traefik --version 37.0.0 -f edge.yaml":
          "deploys a public chart",
        "trivet app deploy till.yaml till.tar": "takes the image from an archive instead of a registry",
      },
      run: handler(parseDeploy, deploy),
    },
    {
      name: "status",
      summary: "show an app's problems, releases and rollout across the fleet",
      operands: "APP [SITE]",
      flags: [WATCH_FLAG, ...COMMON_FLAGS],
      examples: {
        "trivet app status till 0421": "also shows the events and the last log lines at that site",
      },
      run: async (args) => runStatus(args, parseStatus(args)),
    },
    appLogsCommand,
    {
      name: "list",
      summary: "list the apps and their teams' keys",
      flags: COMMON_FLAGS,
      examples: { "trivet app list": "shows each app's release, and at how many sites it is ready" },
      run: handler(parseAccess, (access) => list(access, "apps")),
    },
    {
      name: "history",
      summary: "list an app's releases",
      operands: "APP",
      flags: COMMON_FLAGS,
      examples: { "trivet app history till": "shows the numbers that trivet app rollback takes" },
      run: handler(parseApp, history),
    },
    {
      name: "show",
      summary: "show a release's values, images and objects",
      operands: "APP [RELEASE]",
      flags: COMMON_FLAGS,
      examples: { "trivet app show till 3": "prints them as YAML, without the data of Secrets" },
      run: handler((args) => ({ ...parseApp(args), release: parseRelease(args) }), showRelease),
    },
    {
      name: "rollback",
      summary: "return to an earlier release, without undoing a migration",
      operands: "APP [RELEASE]",
      flags: CHANGE_FLAGS,
      examples: {
        "trivet app rollback till": "returns all sites to the release before this one",
        "trivet app rollback till 3 --sites 0421": "returns one site to release 3, until the next deploy",
      },
      run: handler(parseRollBack, rollBack),
    },
    {
      name: "restart",
      summary: "replace an app's pods",
      operands: "APP",
      flags: CHANGE_FLAGS,
      examples: { "trivet app restart till --sites 0421": "works like kubectl rollout restart" },
      run: handler(parseChange, (request) => bump(request, "restart")),
    },
    {
      name: "retry",
      summary: "try a release again at the sites where it has failed",
      operands: "APP",
      flags: CHANGE_FLAGS,
      examples: { "trivet app retry till --sites 0421": "also creates a lost volume again, empty" },
      run: handler(parseChange, (request) => bump(request, "attempt")),
    },
    {
      name: "remove",
      summary: "delete an app's objects, but not its volumes",
      operands: "APP",
      flags: CHANGE_FLAGS,
      examples: {
        "trivet app remove till": "keeps its history, so trivet app rollback till 3 brings it back",
      },
      run: handler(parseChange, remove),
    },
    {
      name: "seal",
      summary: "encrypt a secret from standard input for all sites of an app, also later ones",
      operands: "APP",
      flags: [{ name: "for-site", placeholder: "SITE", doc: "let only this site read it" }, ...COMMON_FLAGS],
      examples: {
        "trivet app seal till <password.txt": "prints a placeholder to put into a manifest or a values file",
      },
      run: handler(parseSeal, sealSecret),
    },
    {
      name: "key",
      summary: "make or revoke a key with which a team deploys one app, and nothing else",
      operands: "APP",
      flags: [
        ...KEY_FLAGS,
        ...LIMIT_FLAGS,
        NAMESPACE_FLAG,
        artifactKeyFlag(),
        REGISTRY_LOGIN_FLAG,
        ...BROKER_FLAGS,
      ],
      examples: {
        "trivet app key till --role writer": "writes till-team.key",
        "trivet app key till --revoke": "the release that is running stays",
      },
      run: exclusiveHandler(parseKey, changeKey),
    },
  ],
};

export function parseDeploy(args: ParsedArguments): DeployRequest {
  const architectures = parseCommaList(args, "arch");
  if (architectures.some((arch) => !ARCHITECTURES.includes(arch)))
    throw new UsageError(`--arch must be among ${ARCHITECTURES.join(", ")}`);
  return {
    ...parseShip(args, parseShares(args)),
    source: {
      paths: args.operands,
      siteValuesFile: args.text("site-values"),
      helm: {
        version: args.list("version"),
        values: args.list("values"),
        set: args.list("set"),
        "set-string": args.list("set-string"),
        "set-file": args.list("set-file"),
      },
    },
    name: args.text("name"),
    namespace: args.text(NAMESPACE_FLAG.name),
    architectures: [...new Set(architectures)].sort(),
    images: args.list("image"),
    isNodeAgent: args.has("node-agent"),
    skipsPreview: args.has("skip-preview"),
    timeoutS: Math.ceil(TIMEOUT.readMs(args) / 1_000),
  };
}

export function parseShip(args: ParsedArguments, shares: ShipRequest["shares"]): ShipRequest {
  const sites = parseSites(args);
  const pilots = parseCommaList(args, "pilots");
  if (sites !== null && pilots.length > 0) throw new UsageError("Pass either --sites or --pilots");
  return {
    access: parseAccess(args),
    sites,
    pilots,
    shares,
    limits: parseRunLimits(args),
    isDryRun: args.has("dry-run"),
  };
}

function parseSites(args: ParsedArguments): readonly string[] | null {
  return args.has(SITES_FLAG.name) ? parseCommaList(args, SITES_FLAG.name) : null;
}

export function parseAccess(args: ParsedArguments): Access {
  return { connection: parseConnection(args), keyFile: args.text(KEY_FLAG.name) };
}

export function parseApp(args: ParsedArguments): AppRequest {
  return { access: parseAccess(args), app: args.operand };
}

export function parseStatus(args: ParsedArguments): StatusRequest {
  return { ...parseApp(args), site: args.operands[1] };
}

export async function runStatus(args: ParsedArguments, request: StatusRequest): Promise<number> {
  if (args.has(WATCH_FLAG.name)) return watch(request, args.has("json"));
  return printOutput(args, await status(request));
}

export function parseChange(args: ParsedArguments): ChangeRequest {
  return { ...parseApp(args), sites: parseSites(args), deadlineMs: DEADLINE.readMs(args) };
}

export function parseRollBack(args: ParsedArguments): RollBackRequest {
  return { ...parseChange(args), release: parseRelease(args) };
}

function parseRelease(args: ParsedArguments): number | undefined {
  const [, release] = args.operands;
  if (release !== undefined && !/^[1-9]\d*$/.test(release))
    throw new UsageError("The release must be a number from trivet app history");
  return release === undefined ? undefined : Number(release);
}

function parseSeal(args: ParsedArguments): SealRequest {
  return { ...parseApp(args), site: args.text("for-site") };
}

export function parseKey(args: ParsedArguments): KeyRequest {
  const name = args.text("name") ?? DEFAULT_NAME;
  if (plainName.parse(name) === undefined) throw new UsageError(`--name: ${plainName.allowed}`);
  return {
    ...parseApp(args),
    name,
    isRevocation: args.has("revoke"),
    lifeMs: DAYS.readMs(args),
    namespace: args.text(NAMESPACE_FLAG.name),
    role: parseChoice(args, "role", ["none", ...APP_ROLES] as const),
    hosts: args.has("host") ? args.list("host") : undefined,
  };
}
