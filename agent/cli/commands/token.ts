import { UNIT_MS } from "../../core/config/duration.ts";
import { printable } from "../../platform/text.ts";
import { drawTable } from "../../platform/text-table.ts";
import { callAgent } from "../api-client.ts";
import { API_FLAG } from "../api-flags.ts";
import { type Command, type CommandGroup, JSON_FLAG, type ParsedArguments, printResult } from "../command.ts";
import { DEVICE_FLAGS, readDeviceFlags } from "../device-flags.ts";
import { durationFlag } from "../duration-flag.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";

/** Token ids are shortened to this many digits for display, which is enough to distinguish them. */
const ID_DIGITS = 8;

interface ListedToken {
  readonly id: string;
  readonly uses: number;
  readonly usedBy: readonly string[];
  readonly expiresMs: number | null;
}

const TTL = durationFlag({
  name: "ttl",
  doc: "how long the token is valid",
  default: "1h",
  maxMs: 30 * UNIT_MS.d,
});

const create: Command = {
  name: "create",
  summary: "create a join token and print it",
  flags: [
    { name: "uses", placeholder: "COUNT", doc: "how many nodes can join with the token (default 1)" },
    TTL,
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: { "trivet token create --uses 1 --ttl 1h": "prints a token for trivet agent --token-file" },
  async run(args) {
    const query = new URLSearchParams({ uses: args.text("uses") ?? "1", ttl: `${TTL.readMs(args)}ms` });
    const response = await callAgent(apisForAdmin(args), `/cluster/tokens?${query}`);
    printResult(args, response, String(response["token"]));
  },
};

const list: Command = {
  name: "list",
  summary: "list the join tokens",
  flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
  async run(args) {
    const { tokens } = await callAgent(apisForAdmin(args), "/cluster/tokens", "GET");
    printResult(args, tokens, drawTokens(tokens as readonly ListedToken[]).join("\n"));
  },
};

const revoke: Command = {
  name: "revoke",
  summary: "revoke a join token",
  operands: "ID",
  flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
  examples: { "trivet token revoke 1f0c": "revokes the token whose id starts with 1f0c" },
  async run(args) {
    const path = `/cluster/tokens/${encodeURIComponent(args.operand)}`;
    const response = await callAgent(apisForAdmin(args), path, "DELETE");
    const id = String(response["revoked"]).slice(0, ID_DIGITS);
    printResult(args, response, `Revoked the join token ${id}.`);
  },
};

export const tokenCommand: CommandGroup = {
  name: "token",
  summary: "manage join tokens, which let new nodes into the cluster",
  subcommands: [create, list, revoke],
};

function drawTokens(tokens: readonly ListedToken[]): readonly string[] {
  return drawTable(
    ["TOKEN", "USED", "EXPIRES"],
    tokens.map(({ id, uses, usedBy, expiresMs }) => [
      id.slice(0, ID_DIGITS),
      `${usedBy.length} of ${uses}`,
      expiresMs === null ? "-" : new Date(expiresMs).toISOString(),
    ]),
  );
}

interface ListedAccess {
  readonly name: string;
  readonly role: string;
  readonly topics?: readonly string[];
  readonly expiresMs?: number;
  readonly share?: number;
}

const ACCESS_TTL = {
  ...durationFlag({ name: "ttl", doc: "", default: "90d", maxMs: 3_650 * UNIT_MS.d }),
  doc: "how long the token is valid, such as 90d (default: until it is revoked)",
};
const ACCESS_COLUMNS = ["NAME", "ROLE", "EXPIRES"];

async function fetchAccess(args: ParsedArguments): Promise<readonly ListedAccess[]> {
  return (await callAgent(apisForAdmin(args), "/cluster/access", "GET"))["tokens"] as readonly ListedAccess[];
}

function accessCells({ name, role, topics, expiresMs, share }: ListedAccess): readonly string[] {
  const expiry = expiresMs === undefined ? "never" : new Date(expiresMs).toISOString();
  const rights = [role, topics && `only on ${topics.join(", ")}`, share && `share ${share} %`];
  return [name, rights.filter(Boolean).join(", "), expiry].map(printable);
}

const createAccess: Command = {
  name: "create",
  summary: "create an access token and print it; it cannot be shown again",
  operands: "NAME",
  flags: [
    {
      name: "role",
      placeholder: "monitor|reader|writer|admin",
      doc: "monitor (status and metrics), reader (also queries), writer (also writes) or admin (everything); default reader",
    },
    {
      name: "topics",
      placeholder: "FILTER,...",
      doc: "make a token for an MQTT device: it works only on these topics, and not for the API",
    },
    ...DEVICE_FLAGS,
    ACCESS_TTL,
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: {
    "(umask 077; trivet access create till-3 --role writer > till-3.token)":
      "saves a token in a file that only you can read",
    "trivet sql --api https://shop-1:4443 --api-token-file till-3.token 'SELECT 1'":
      "authenticates with the token; other clients send it as the password",
  },
  async run(args) {
    const query = new URLSearchParams({ name: args.operand, role: args.text("role") ?? "reader" });
    if (args.has("topics")) query.set("topics", args.text("topics") ?? "");
    if (args.has("ttl")) query.set("ttl", `${ACCESS_TTL.readMs(args)}ms`);
    const { share, passwordHash } = await readDeviceFlags(args);
    if (share) query.set("share", `${share}`);
    if (passwordHash) query.set("password-hash", passwordHash);
    const response = await callAgent(apisForAdmin(args), `/cluster/access?${query}`);
    printResult(
      args,
      response,
      String(response["token"] ?? `Devices can now log in as ${response["name"]}.`),
    );
  },
};

const listAccess: Command = {
  name: "list",
  summary: "list the access tokens and their roles",
  flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
  async run(args) {
    const tokens = await fetchAccess(args);
    printResult(args, tokens, drawTable(ACCESS_COLUMNS, tokens.map(accessCells)).join("\n"));
  },
  tabulate: async (args) => ({ columns: ACCESS_COLUMNS, values: (await fetchAccess(args)).map(accessCells) }),
};

const revokeAccess: Command = {
  name: "revoke",
  summary: "revoke an access token",
  operands: "NAME",
  flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
  examples: { "trivet access revoke till-3": "locks out every client that uses this token" },
  async run(args) {
    const path = `/cluster/access/${encodeURIComponent(args.operand)}`;
    const response = await callAgent(apisForAdmin(args), path, "DELETE");
    printResult(args, response, `Revoked the access token ${response["revoked"]}.`);
  },
};

export const accessCommand: CommandGroup = {
  name: "access",
  summary: "manage access tokens, which let people and programs use the API",
  subcommands: [createAccess, listAccess, revokeAccess],
};
