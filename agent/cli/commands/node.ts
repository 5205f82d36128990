import { describeBytes } from "../../core/placement/score.ts";
import { type NodeSummary, partOf } from "../../core/status/node-summaries.ts";
import { fieldsOf } from "../../platform/encoding/codec.ts";
import { alignedRight, drawTable } from "../../platform/text/text-table.ts";
import type { RunningAgent } from "../../services/maintenance.ts";
import { callAgent, getApi, parseResponse } from "../api-client.ts";
import { API_FLAG, type ApiAddress, ONE_API_FLAG, resolveApis } from "../api-flags.ts";
import { resolveClusterApis } from "../cluster-apis.ts";
import {
  type Command,
  type CommandGroup,
  JSON_FLAG,
  type ParsedArguments,
  printResult,
  type TopLevel,
  UsageError,
} from "../command.ts";
import { confirmNewKey, followNewKey, YES_FLAG } from "../confirm.ts";
import { durationFlag } from "../duration-flag.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { salvageCommand } from "./salvage.ts";
import { waitUntil } from "./status.ts";

const COLUMNS = [
  "NAME",
  "ROLE",
  "ADDRESS",
  "DOMAIN",
  "VERSION",
  "ID",
  ...["SCORE", "LAG", "FREE"].map(alignedRight),
];

const list: Command = {
  name: "list",
  summary: "list all nodes in the cluster, including spares",
  flags: [JSON_FLAG, API_FLAG],
  examples: {
    "trivet node list --json | jq '.[] | select(.isUp | not).name'": "lists the unreachable nodes",
  },
  async run(args) {
    const nodes = await fetchNodes(args);
    printResult(args, nodes, drawTable(COLUMNS, nodes.map(cellsOf)));
  },
  async tabulate(args) {
    const columns = COLUMNS.map((column) => (typeof column === "string" ? column : column.title));
    return { columns, values: (await fetchNodes(args)).map(cellsOf) };
  },
};

async function fetchNodes(args: ParsedArguments): Promise<readonly NodeSummary[]> {
  const response = parseResponse(await getApi(await resolveClusterApis(args), "/overview"));
  return (response["nodes"] ?? []) as readonly NodeSummary[];
}

function cellsOf(node: NodeSummary): readonly string[] {
  const { name, host, domain, version, id, score, behind, freeBytes } = node;
  const free = freeBytes == null ? null : describeBytes(freeBytes);
  return [name || null, partOf(node), host, domain, version, id.slice(0, 8), score, behind, free].map(
    (cell) => String(cell ?? "-"),
  );
}

/** Returns the API of the one agent that a command acts on. `which` describes that agent. Throws a `UsageError`. */
function oneApi(args: ParsedArguments, which: string): readonly ApiAddress[] {
  const apis = apisForAdmin(args);
  if (apis.length > 1) throw new UsageError(`--api: specify only one agent, ${which}`);
  if (args.site && !args.has("node")) throw new UsageError(`Add --node with the name of a box, ${which}`);
  return apis;
}

const HARDWARE_MS = 40_000;

const show: Command = {
  name: "show",
  summary: "show a box's model, CPU, memory, temperature, battery and file systems",
  flags: [JSON_FLAG, ONE_API_FLAG],
  async run(args) {
    const parts = await fetchHardware(args);
    const rows = Object.entries(parts).map(([part, found]) => [part, `${found ?? "-"}`]);
    printResult(args, parts, drawTable(["PART", "FOUND"], rows));
  },
  tabulate: async (args) => ({
    columns: ["PART", "FOUND"],
    values: Object.entries(await fetchHardware(args)),
  }),
};

async function fetchHardware(args: ParsedArguments): Promise<Readonly<Record<string, unknown>>> {
  return parseResponse(await getApi(resolveApis(args), "/hardware", HARDWARE_MS));
}

const TIMEOUT = durationFlag({
  name: "timeout",
  doc: "how long to wait for the agent to return",
  default: "3m",
});

const restart: Command = {
  name: "restart",
  summary: "restart the agent of a box, and wait until it is back",
  operands: "NODE",
  flags: [TIMEOUT, JSON_FLAG, DATA_FLAG, API_FLAG],
  examples: { "trivet --site 0421 node restart till-2": "a leader hands over first, so no write fails" },
  async run(args) {
    const apis = apisForAdmin(args);
    const timeoutMs = TIMEOUT.readMs(args);
    const { id, epoch } = await callAgent(
      apis,
      "/agents/restart",
      undefined,
      JSON.stringify({ node: args.operand }),
    );
    await waitUntil(args.operand, timeoutMs, async () => {
      const { agents } = parseResponse<{ readonly agents: readonly RunningAgent[] }>(
        await getApi(apis, "/agents"),
        "agents",
      );
      return agents.some((each) => each.id === id && each.epoch !== epoch)
        ? null
        : "Its agent has not come back.";
    });
    printResult(args, { restarted: id }, `The agent of ${args.operand} has restarted.`);
  },
};

const transfer: Command = {
  name: "transfer",
  summary: "transfer leadership to this node",
  flags: [JSON_FLAG, DATA_FLAG, ONE_API_FLAG],
  examples: {
    "trivet node transfer":
      "takes over from a leader that needs maintenance; leadership later returns to the best node",
  },
  async run(args) {
    const response = await callAgent(oneApi(args, "the one that should lead"), "/cluster/lead");
    printResult(args, response, "This node is now the leader.");
  },
};

const leave: Command = {
  name: "leave",
  summary: "leave the cluster: hand over this node's data, erase its keys, and stop its agent",
  flags: [JSON_FLAG, DATA_FLAG, ONE_API_FLAG],
  examples: { "trivet node leave": "removes the local node from its cluster" },
  async run(args) {
    const response = await callAgent(oneApi(args, "the one that should leave"), "/cluster/leave");
    const text =
      "The node has left the cluster, and has erased its keys. Its agent is stopping.\nTo use the box again, flash its card.";
    printResult(args, response, withWarning(text, response));
  },
};

const IF_STOLEN = [
  "Its disk still holds all data written so far and every secret it used.",
  "In a fleet, that includes the site's key and broker password. To replace them, run `trivet site rekey SITE --stolen BOX --since TIME` in the fleet's directory.",
].join("\n");

const TOKENS_IF_STOLEN =
  "Admin tokens are revoked, except for one that you use now. Apps get new tokens. Other tokens and grants keep working.";

/** An earlier release revokes no tokens, and says nothing about them. */
function describeTokens({ tokens }: { tokens?: Record<"revoked" | "kept", readonly string[]> }): string {
  const { revoked = [], kept = [] } = tokens ?? {};
  const advice = "Replace any that you do not know, or that was in a Kubernetes Secret or a file on the box.";
  return [
    revoked.length > 0 ? `\nRevoked the admin tokens: ${revoked.join(", ")}.` : "",
    kept.length > 0 ? `\nThese tokens stay valid: ${kept.join(", ")}. ${advice}` : "",
  ].join("");
}

const IF_KEPT =
  "Its card still has the cluster key, so destroy the card.\nIf you cannot find the box, treat it as stolen: revoke the admin tokens and run `trivet key rotate`, or in a fleet, run `trivet site rekey SITE --stolen BOX --since TIME`.";

const remove: Command = {
  name: "remove",
  summary: "remove a permanently lost node from the cluster",
  operands: "NODE",
  flags: [
    {
      name: "stolen",
      doc: "also replace the cluster key and the CA, and revoke the admin tokens; for a box that is stolen, lost or compromised, even if it is still running",
    },
    {
      name: "force",
      doc: "do not search for the box; for a dead one whose address another machine has taken",
    },
    YES_FLAG,
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: { "trivet node remove shop-3": "removes shop-3; an id or id prefix also works" },
  async run(args) {
    const node = args.operand;
    const isStolen = args.has("stolen");
    const apis = apisForAdmin(args, await resolveClusterApis(args));
    if (isStolen) await confirmNewKey(apis, args, TOKENS_IF_STOLEN);
    const response = await callAgent(
      apis,
      `/cluster/remove?node=${encodeURIComponent(node)}${isStolen ? "&stolen" : ""}${args.has("force") ? "&force" : ""}`,
    );
    const advice = isStolen
      ? `${await followNewKey(args)}${describeTokens(response)}\n${IF_STOLEN}`
      : `\n${IF_KEPT}`;
    const { id, name } = fieldsOf(response["removed"]);
    const removed = `${name || node} (${String(id).slice(0, 8)})`;
    const text = `Removed ${removed} from the cluster. If it comes back, the others ignore it.${advice}`;
    printResult(args, response, withWarning(text, response));
  },
};

const dismiss: Command = {
  name: "dismiss",
  summary: "stop reporting that a box may have writes that the site lacks",
  operands: "NODE",
  flags: [JSON_FLAG, DATA_FLAG, API_FLAG],
  examples: { "trivet node dismiss shop-3": "after you have salvaged those writes, or have given them up" },
  async run(args) {
    const apis = apisForAdmin(args, await resolveClusterApis(args));
    const response = await callAgent(apis, `/cluster/dismiss?node=${encodeURIComponent(args.operand)}`);
    printResult(args, response, `The site has stopped reporting the writes of ${args.operand}.`);
  },
};

export const nodeCommand: TopLevel<CommandGroup> = {
  name: "node",
  subcommands: [list, show, restart, transfer, leave, remove, salvageCommand, dismiss],
};

function withWarning(text: string, { warning }: Readonly<Record<string, unknown>>): string {
  return typeof warning === "string" ? `${text}\nWarning: ${warning}` : text;
}
