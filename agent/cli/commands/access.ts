import { callAgent } from "../api-client.ts";
import { API_FLAG } from "../api-flags.ts";
import { type Command, type CommandGroup, EXIT_CODE, JSON_FLAG, printAnswer } from "../command.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { drawTable } from "../text-table.ts";

interface ListedAccess {
  readonly name: string;
  readonly role: string;
}

const create: Command = {
  name: "create",
  summary: "create an access token and print it; it cannot be shown again",
  operands: "NAME",
  operandsMax: 1,
  flags: [
    {
      name: "role",
      placeholder: "monitor|reader|writer|admin",
      doc: "monitor (status and metrics), reader (also queries), writer (also writes) or admin (everything); default reader",
    },
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: [
    {
      line: "(umask 077; trivet access create till-3 --role writer > till-3.token)",
      does: "saves a token in a file that only you can read",
    },
    {
      line: "trivet sql --api https://shop-1:4443 --api-token-file till-3.token 'SELECT 1'",
      does: "authenticates with the token; other clients send it as the password",
    },
  ],
  async run(given, io) {
    const query = new URLSearchParams({ name: given.operand, role: given.text("role") ?? "reader" });
    const made = await callAgent(apisForAdmin(given, io.env), `/cluster/access?${query}`);
    printAnswer(given, io, made, String(made["token"]));
    return EXIT_CODE.done;
  },
};

const list: Command = {
  name: "list",
  summary: "list the access tokens and their roles",
  operands: "",
  operandsMax: 0,
  flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
  examples: [],
  async run(given, io) {
    const { tokens } = await callAgent(apisForAdmin(given, io.env), "/cluster/access", "GET");
    const columns = ["NAME", "ROLE"].map((title) => ({ title, align: "left" }) as const);
    const rows = (tokens as readonly ListedAccess[]).map(({ name, role }) => [name, role]);
    printAnswer(given, io, tokens, drawTable(columns, rows).join("\n"));
    return EXIT_CODE.done;
  },
};

const revoke: Command = {
  name: "revoke",
  summary: "revoke an access token",
  operands: "NAME",
  operandsMax: 1,
  flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
  examples: [{ line: "trivet access revoke till-3", does: "locks out every client that uses this token" }],
  async run(given, io) {
    const path = `/cluster/access/${encodeURIComponent(given.operand)}`;
    const answer = await callAgent(apisForAdmin(given, io.env), path, "DELETE");
    printAnswer(given, io, answer, `Revoked the access token ${answer["revoked"]}.`);
    return EXIT_CODE.done;
  },
};

export const accessCommand: CommandGroup = {
  name: "access",
  summary: "manage access tokens, which let people and programs use the API",
  subcommands: [create, list, revoke],
};
