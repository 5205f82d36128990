import { type NodeSummary, partOf } from "../../core/membership/view/node-summaries.ts";
import { describeBytes } from "../../core/placement/score.ts";
import { alignedRight, drawTable, printable } from "../../platform/text-table.ts";
import { callAgent, getApi, parseResponse } from "../api-client.ts";
import { API_FLAG, ONE_API_FLAG } from "../api-flags.ts";
import { resolveClusterApis } from "../cluster-apis.ts";
import { type Command, JSON_FLAG, printResult, UsageError } from "../command.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";

const COLUMNS = [
  "NAME",
  "ROLE",
  "ADDRESS",
  "DOMAIN",
  "VERSION",
  "ID",
  ...["SCORE", "LAG", "FREE"].map(alignedRight),
];

export const nodesCommand: Command = {
  name: "nodes",
  summary: "list all nodes in the cluster, including spares",
  flags: [JSON_FLAG, API_FLAG],
  examples: { "trivet nodes --json | jq '.[] | select(.isUp | not).name'": "lists the unreachable nodes" },
  async run(args) {
    const response = parseResponse(await getApi(await resolveClusterApis(args), "/overview"));
    const nodes = (response["nodes"] ?? []) as readonly NodeSummary[];
    const rows = nodes.map((node) => {
      const known = [partOf(node), node.host ?? "-", node.domain ?? "-", node.version ?? "-"];
      const cells = [node.name || "-", ...known, node.id.slice(0, 8)];
      const free = node.freeBytes == null ? "-" : describeBytes(node.freeBytes);
      return [...cells.map(printable), String(node.score ?? "-"), String(node.behind ?? "-"), free];
    });
    printResult(args, nodes, drawTable(COLUMNS, rows).join("\n"));
  },
};

export const transferCommand: Command = {
  name: "transfer",
  summary: "transfer leadership to this node",
  flags: [JSON_FLAG, DATA_FLAG, ONE_API_FLAG],
  examples: {
    "trivet transfer":
      "takes over from a leader that needs maintenance; leadership later returns to the best node",
  },
  async run(args) {
    const apis = apisForAdmin(args);
    if (apis.length > 1) throw new UsageError("--api: specify only the new leader's address");
    const response = await callAgent(apis, "/cluster/lead");
    printResult(args, response, "This node is now the leader.");
  },
};

export const leaveCommand: Command = {
  name: "leave",
  summary: "leave the cluster: hand over this node's data, then stop its agent",
  flags: [JSON_FLAG, DATA_FLAG, ONE_API_FLAG],
  examples: { "trivet leave": "removes the local node from its cluster" },
  async run(args) {
    const apis = apisForAdmin(args);
    if (apis.length > 1) throw new UsageError("--api: specify only one agent, the one that should leave");
    const response = await callAgent(apis, "/cluster/leave");
    const text =
      "The node has left the cluster, and its agent is stopping.\nIf restarted, it joins as a new node, and needs a join token.";
    printResult(args, response, withWarning(text, response));
  },
};

const IF_STOLEN = [
  "If the box was stolen, its disk still holds all data written so far and every secret it used.",
  "In a fleet, that includes the site's key and broker password. To replace them, run `trivet fleet rekey SITE` in the directory with fleet.json.",
].join("\n");

export const removeCommand: Command = {
  name: "remove",
  summary: "remove a permanently lost node from the cluster",
  operands: "NODE",
  flags: [
    {
      name: "force",
      doc: "remove a node that is still running, such as a stolen box",
    },
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: { "trivet remove shop-3": "removes shop-3; an id or id prefix also works" },
  async run(args) {
    const node = args.operand;
    const response = await callAgent(
      apisForAdmin(args, await resolveClusterApis(args)),
      `/cluster/remove?node=${encodeURIComponent(node)}${args.has("force") ? "&force" : ""}`,
    );
    const text = `Removed ${node} from the cluster. If it comes back, it joins as a new node, and needs a join token.\n${IF_STOLEN}`;
    printResult(args, response, withWarning(text, response));
  },
};

function withWarning(text: string, { warning }: Readonly<Record<string, unknown>>): string {
  return typeof warning === "string" ? `${text}\nWarning: ${printable(warning)}` : text;
}
