import {
  type CommandGroup,
  type FlagSpec,
  JSON_FLAG,
  type ParsedArguments,
  parseChoice,
  parseCommaList,
  type TopLevel,
  UsageError,
} from "../../cli/command.ts";
import { durationFlag } from "../../cli/duration-flag.ts";
import { UNIT_MS } from "../../core/config/duration.ts";
import { plainName } from "../../core/config/setting-kind.ts";
import { ROLES } from "../../core/security/access-tokens.ts";
import { FLEET_KEY, GRANT_KEY, OWN_KEY } from "../fleet/directory/secrets.ts";
import { type GrantRequest, grant, listGrants, type RevokeRequest, revoke } from "../fleet/grants.ts";
import { BROKER_FLAGS, parseConnection } from "./connection-flags.ts";
import { exclusiveHandler, printOutput } from "./handler.ts";

const DAYS = durationFlag({
  name: "days",
  doc: "days until the grant expires",
  default: "365",
  bareUnit: "d",
  minMs: UNIT_MS.s,
  maxMs: 36_500 * UNIT_MS.d,
});

const GRANT_FLAGS: readonly FlagSpec[] = [
  {
    name: "key",
    placeholder: "FILE",
    doc: `the person's public key, from trivet key create --signing (default: your own key, ${OWN_KEY})`,
  },
  {
    name: "role",
    placeholder: ROLES.join("|"),
    doc: "what the person may do (default: as before, or reader)",
  },
  {
    name: "sites",
    placeholder: "SITES",
    doc: "the sites that the grant is for, comma-separated, or '*' for all, including later ones (default: as before, or all)",
  },
  DAYS,
  GRANT_KEY,
];

export const grantCommand: TopLevel<CommandGroup> = {
  name: "grant",
  subcommands: [
    {
      name: "create",
      summary: "give a person remote access to sites, or renew it",
      operands: "NAME",
      flags: [...GRANT_FLAGS, JSON_FLAG],
      examples: {
        "trivet grant create ana --key operator.key.pem --role reader --sites 0421,0007":
          "writes ana.grant, which only Ana can use",
        "trivet grant create bo": "renews your own grant, if your name is bo",
      },
      run: exclusiveHandler(parseCreate, grant),
    },
    {
      name: "list",
      summary: "list who has remote access",
      flags: [JSON_FLAG],
      run: async (args) => printOutput(args, listGrants()),
    },
    {
      name: "revoke",
      summary: "revoke all grants of a person, and end that person's tunnels",
      operands: "NAME",
      flags: [
        { name: "cascade", doc: "go ahead although the person has made access tokens, which then end too" },
        FLEET_KEY,
        ...BROKER_FLAGS,
      ],
      examples: { "trivet grant revoke ana": "exits with 3 if a site has not confirmed the revocation yet" },
      run: exclusiveHandler(parseRevoke, revoke),
    },
  ],
};

function parseCreate(args: ParsedArguments): GrantRequest {
  const name = args.operand;
  if (plainName.parse(name) === undefined)
    throw new UsageError(`${JSON.stringify(name)} is not a valid name: ${plainName.allowed}`);
  return {
    name,
    publicKeyFile: args.text("key"),
    grantKeyFile: args.text(GRANT_KEY.name),
    role: parseChoice(args, "role", ROLES),
    sites: parseSites(args),
    lifeMs: DAYS.readMs(args),
  };
}

function parseSites(args: ParsedArguments): GrantRequest["sites"] {
  if (!args.has("sites")) return undefined;
  return args.text("sites") === "*" ? null : parseCommaList(args, "sites");
}

function parseRevoke(args: ParsedArguments): RevokeRequest {
  return {
    connection: parseConnection(args),
    name: args.operand,
    keyFile: args.text(FLEET_KEY.name),
    cascades: args.has("cascade"),
  };
}
