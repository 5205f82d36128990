import { type NodeSummary, partOf } from "../../core/membership/view/node-summaries.ts";
import { describeBytes } from "../../core/placement/score.ts";
import { printable } from "../../platform/text.ts";
import { alignedRight, drawTable } from "../../platform/text-table.ts";
import { callAgent, getApi, parseResponse } from "../api-client.ts";
import { API_FLAG, type ApiAddress, ONE_API_FLAG } from "../api-flags.ts";
import { resolveClusterApis } from "../cluster-apis.ts";
import {
  type Command,
  type CommandGroup,
  JSON_FLAG,
  type ParsedArguments,
  printResult,
  UsageError,
} from "../command.ts";
import { confirmNewKey, followNewKey, YES_FLAG } from "../confirm.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { hardwareCommand } from "./logs.ts";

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
    printResult(
      args,
      nodes,
      drawTable(
        COLUMNS,
        nodes.map((node) => cellsOf(node).map(printable)),
      ).join("\n"),
    );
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
  "In a fleet, that includes the site's key and broker password. To replace them, run `trivet fleet stolen SITE BOX` in the fleet's directory.",
].join("\n");

const IF_KEPT =
  "Its card still has the cluster key, so destroy the card.\nIf you cannot find the box, treat it as stolen: run `trivet key rotate`, or in a fleet, `trivet fleet stolen SITE BOX`.";

const remove: Command = {
  name: "remove",
  summary: "remove a permanently lost node from the cluster",
  operands: "NODE",
  flags: [
    {
      name: "stolen",
      doc: "also replace the cluster key and the CA; for a box that is stolen, lost or compromised, even if it is still running",
    },
    YES_FLAG,
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: { "trivet node remove shop-3": "removes shop-3; an id or id prefix also works" },
  async run(args) {
    const [node, isStolen] = [args.operand, args.has("stolen")];
    const apis = apisForAdmin(args, await resolveClusterApis(args));
    if (isStolen) await confirmNewKey(apis, args);
    const response = await callAgent(
      apis,
      `/cluster/remove?node=${encodeURIComponent(node)}${isStolen ? "&stolen" : ""}`,
    );
    const advice = isStolen ? `${await followNewKey(args)}\n${IF_STOLEN}` : `\n${IF_KEPT}`;
    const text = `Removed ${node} from the cluster. If it comes back, the others ignore it.${advice}`;
    printResult(args, response, withWarning(text, response));
  },
};

export const nodeCommand: CommandGroup = {
  name: "node",
  summary: "list the nodes, show a box's hardware, transfer leadership, or remove a node",
  subcommands: [list, hardwareCommand, transfer, leave, remove],
};

function withWarning(text: string, { warning }: Readonly<Record<string, unknown>>): string {
  return typeof warning === "string" ? `${text}\nWarning: ${printable(warning)}` : text;
}
