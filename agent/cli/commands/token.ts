import { UNIT_MS } from "../../core/config/duration.ts";
import { drawTable } from "../../platform/text/text-table.ts";
import { callAgent } from "../api-client.ts";
import { API_FLAG } from "../api-flags.ts";
import {
  type Command,
  type CommandGroup,
  JSON_FLAG,
  type ParsedArguments,
  printResult,
  refuseFlags,
  type TopLevel,
  UsageError,
} from "../command.ts";
import { DEVICE_FLAGS, readDeviceFlags } from "../device-flags.ts";
import { durationFlag } from "../duration-flag.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";

/** A join token has no name of its own. This many digits of its id serve as one. */
const NAME_DIGITS = 8;
const COLUMNS = ["NAME", "ROLE", "EXPIRES", "MAKER"];
const IF_ADMIN =
  "It could fetch the cluster key. If you distrust its holder, check `trivet node list`, and run `trivet key rotate`.";

const JOIN_TTL = durationFlag({ name: "ttl", doc: "", default: "1h", maxMs: 30 * UNIT_MS.d });
const ACCESS_TTL = durationFlag({ name: "ttl", doc: "", default: "90d", maxMs: 3_650 * UNIT_MS.d });

interface JoinToken {
  readonly id: string;
  readonly uses: number;
  readonly usedBy: readonly string[];
  readonly expiresMs: number | null;
  readonly maker?: string;
}

interface AccessToken {
  readonly name: string;
  readonly role: string;
  readonly topics?: readonly string[];
  readonly expiresMs?: number;
  readonly share?: number;
  readonly maker?: string;
}

interface Tokens {
  readonly access: readonly AccessToken[];
  readonly join: readonly JoinToken[];
}

/** Returns the `trivet token` command. `addToDocument` creates the tokens of `--device`, which head office keeps, and no cluster. */
export function tokenCommand(
  addToDocument: (args: ParsedArguments) => Promise<void>,
): TopLevel<CommandGroup> {
  return {
    name: "token",
    subcommands: [createCommand(addToDocument), list, revoke, adopt],
  };
}

function createCommand(addToDocument: (args: ParsedArguments) => Promise<void>): Command {
  return {
    name: "create",
    summary: "create a token and print it; it cannot be shown again",
    operands: "[NAME]",
    flags: [
      {
        name: "role",
        placeholder: "monitor|reader|writer|admin",
        doc: "what an access token allows: monitor (status and metrics), reader (also queries), writer (also writes) or admin (everything); default reader",
      },
      { name: "join", doc: "create a join token, which lets a new node into the cluster; it has no NAME" },
      {
        name: "device",
        doc: "create an access token for the MQTT devices of all sites, and add its hash to a fleet's document; its role is reader or writer",
      },
      {
        ...ACCESS_TTL,
        doc: "how long the token is valid (default: 1h for a join token, or else until it is revoked)",
      },
      {
        name: "uses",
        placeholder: "COUNT",
        doc: "with --join: how many nodes can use the token (default 1)",
      },
      ...DEVICE_FLAGS,
      {
        name: "document",
        placeholder: "FILE",
        doc: "with --device: the document to edit (default fleet.yaml)",
      },
      JSON_FLAG,
      DATA_FLAG,
      API_FLAG,
    ],
    examples: {
      "(umask 077; trivet token create till-3 --role writer > till-3.token)":
        "saves an access token in a file that only you can read",
      "trivet sql --api https://shop-1:4443 --api-token-file till-3.token 'SELECT 1'":
        "authenticates with that token; other clients send it as the password",
      "trivet token create --join --uses 1 --ttl 1h": "prints a token for trivet agent --token-file",
      "trivet token create plugs --role writer --topics 'plug/#'": "lets in the devices of this cluster",
      "trivet token create fridges --device --role writer --topics 'fridge/#'":
        "edits fleet.yaml, and publishes nothing",
    },
    async run(args) {
      if (args.has("join")) return createJoinToken(args);
      if (args.operand === "")
        throw new UsageError("trivet token create needs NAME, or --join for a join token");
      if (!args.has("device")) return createAccessToken(args);
      refuseFlags(
        args,
        ["uses", "ttl", "data", "api", "site"],
        "a token in a fleet's document. For a token of one cluster, omit --device",
      );
      if (!args.has("topics")) throw new UsageError("--device needs --topics FILTER,...");
      return addToDocument(args);
    },
  };
}

const list: Command = {
  name: "list",
  summary: "list the access tokens and the join tokens",
  flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
  async run(args) {
    const tokens = await fetchTokens(args);
    printResult(args, tokens, drawTable(COLUMNS, formatRows(tokens)));
  },
  tabulate: async (args) => ({ columns: COLUMNS, values: formatRows(await fetchTokens(args)) }),
};

const revoke: Command = {
  name: "revoke",
  summary: "revoke an access token or a join token",
  operands: "NAME",
  flags: [
    { name: "cascade", doc: "go ahead although access tokens were made with this one, and revoke those too" },
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: {
    "trivet token revoke till-3": "locks out every client that uses this token",
    "trivet token revoke 1f0c9a42": "revokes the join token that trivet token list shows under this name",
  },
  async run(args) {
    const name = args.operand;
    const { access, join } = await fetchTokens(args);
    const isJoin = name.length >= NAME_DIGITS && join.some(({ id }) => id.startsWith(name));
    const path = `/cluster/${isJoin ? "tokens" : "access"}/${encodeURIComponent(name)}`;
    const query = !isJoin && args.has("cascade") ? "?cascade" : "";
    const response = await callAgent(apisForAdmin(args), path + query, "DELETE");
    const { descendants = [] }: { descendants?: readonly string[] } = response;
    const isAdmin = access.some((token) => token.name === name && token.role === "admin" && !token.topics);
    printResult(args, response, [
      `Revoked the ${isJoin ? "join" : "access"} token ${name}.`,
      ...(descendants.length > 0 ? [`Also revoked the tokens made with it: ${descendants.join(", ")}.`] : []),
      ...(isAdmin ? [IF_ADMIN] : []),
    ]);
  },
};

const adopt: Command = {
  name: "adopt",
  summary: "become the maker of access tokens, so that they stay when their former maker is revoked",
  operands: "NAME,...",
  flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
  examples: { "trivet token adopt till-1,till-2": "the tills keep their tokens, and notice nothing" },
  async run(args) {
    const adopted = args.operand.split(",");
    for (const name of adopted)
      await callAgent(apisForAdmin(args), `/cluster/adopt?${new URLSearchParams({ name })}`);
    printResult(args, { adopted }, `You are now the maker of ${adopted.join(", ")}.`);
  },
};

async function createJoinToken(args: ParsedArguments): Promise<void> {
  refuseFlags(args, ["role", "device", "document", ...DEVICE_FLAGS.map(({ name }) => name)], "a join token");
  if (args.operand !== "") throw new UsageError(`A join token has no name. Omit ${args.operand}`);
  const query = new URLSearchParams({ uses: args.text("uses") ?? "1", ttl: `${JOIN_TTL.readMs(args)}ms` });
  const response = await callAgent(apisForAdmin(args), `/cluster/tokens?${query}`);
  printResult(args, response, String(response["token"]));
}

async function createAccessToken(args: ParsedArguments): Promise<void> {
  refuseFlags(args, ["uses", "document"], "a cluster's access token");
  const query = new URLSearchParams({ name: args.operand, role: args.text("role") ?? "reader" });
  if (args.has("topics")) query.set("topics", args.text("topics") ?? "");
  if (args.has("ttl")) query.set("ttl", `${ACCESS_TTL.readMs(args)}ms`);
  const { share, passwordHash } = await readDeviceFlags(args);
  if (share) query.set("share", `${share}`);
  if (passwordHash) query.set("password-hash", passwordHash);
  const response = await callAgent(apisForAdmin(args), `/cluster/access?${query}`);
  printResult(args, response, String(response["token"] ?? `Devices can now log in as ${response["name"]}.`));
}

async function fetchTokens(args: ParsedArguments): Promise<Tokens> {
  const get = async (path: string) => (await callAgent(apisForAdmin(args), path, "GET"))["tokens"];
  return { access: await get("/cluster/access"), join: await get("/cluster/tokens") } as Tokens;
}

function formatRows({ access, join }: Tokens): readonly (readonly string[])[] {
  return [...access.map(formatAccessToken), ...join.map(formatJoinToken)];
}

function formatAccessToken({
  name,
  role,
  topics,
  expiresMs,
  share,
  maker = "-",
}: AccessToken): readonly string[] {
  const rights = [role, topics && `only on ${topics.join(", ")}`, share && `share ${share} %`];
  const expiry = expiresMs === undefined ? "never" : new Date(expiresMs).toISOString();
  return [name, rights.filter(Boolean).join(", "), expiry, maker];
}

function formatJoinToken({ id, uses, usedBy, expiresMs, maker = "-" }: JoinToken): readonly string[] {
  const expiry = expiresMs === null ? "-" : new Date(expiresMs).toISOString();
  return [id.slice(0, NAME_DIGITS), `join, used ${usedBy.length} of ${uses}`, expiry, maker];
}
