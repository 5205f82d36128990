import { type NodeInSight, partOf } from "../../membership/view/nodes-in-sight.ts";
import { describeBytes } from "../../placement/score.ts";
import { answerIn, orderAgent, requestApi } from "../api-client.ts";
import { API_FLAG, ONE_API_FLAG } from "../api-flags.ts";
import { clusterApisOf } from "../cluster-apis.ts";
import { type Command, EXIT_CODE, JSON_FLAG, printAnswer, UsageError } from "../command.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { drawTable, printable } from "../text-table.ts";

const ANSWER_TIMEOUT_MS = 3_000;

const COLUMNS = [
  ...["NAME", "PART", "ADDRESS", "DOMAIN", "VERSION", "ID"].map(
    (title) => ({ title, align: "left" }) as const,
  ),
  ...["SCORE", "BEHIND", "FREE"].map((title) => ({ title, align: "right" }) as const),
] as const;

export const nodesCommand: Command = {
  name: "nodes",
  summary: "list all boxes of the cluster, also those that hold no data",
  operands: "",
  operandsMax: 0,
  flags: [JSON_FLAG, API_FLAG],
  examples: [{ line: "trivet nodes --json | jq '.[] | select(.isUp | not).name'", does: "who is away" }],
  async run(given, io) {
    const request = { path: "/overview", timeoutMs: ANSWER_TIMEOUT_MS, repetition: "harmless" } as const;
    const answer = answerIn(await requestApi(await clusterApisOf(given, io), request));
    const nodes = (answer["nodes"] ?? []) as readonly NodeInSight[];
    const rows = nodes.map((node) => {
      const known = [partOf(node), node.host ?? "-", node.domain ?? "-", node.version ?? "-"];
      const cells = [node.name || "-", ...known, node.id.slice(0, 8)];
      const free = node.freeBytes == null ? "-" : describeBytes(node.freeBytes);
      return [...cells.map(printable), String(node.score ?? "-"), String(node.behind ?? "-"), free];
    });
    printAnswer(given, io, nodes, drawTable(COLUMNS, rows).join("\n"));
    return EXIT_CODE.done;
  },
};

export const transferCommand: Command = {
  name: "transfer",
  summary: "make the box that is asked the leader of its cluster",
  operands: "",
  operandsMax: 0,
  flags: [JSON_FLAG, DATA_FLAG, ONE_API_FLAG],
  examples: [
    {
      line: "trivet transfer",
      does: "before work on the box that leads now; later, the best box leads again by itself",
    },
  ],
  async run(given, io) {
    const apis = apisForAdmin(given, io.env);
    if (apis.length > 1) throw new UsageError("--api: name the one agent that is to lead");
    const answer = await orderAgent(apis, "/cluster/lead");
    printAnswer(given, io, answer, "This box leads now.");
    return EXIT_CODE.done;
  },
};

export const leaveCommand: Command = {
  name: "leave",
  summary: "take a box out of its cluster: others take over its data, then its agent stops",
  operands: "",
  operandsMax: 0,
  flags: [JSON_FLAG, DATA_FLAG, ONE_API_FLAG],
  examples: [{ line: "trivet leave", does: "the box of the agent on this machine" }],
  async run(given, io) {
    const apis = apisForAdmin(given, io.env);
    if (apis.length > 1) throw new UsageError("--api: name the one agent that is to leave");
    const answer = await orderAgent(apis, "/cluster/leave");
    printAnswer(
      given,
      io,
      answer,
      "It has left its cluster, and its agent stops. Started again, it joins as a new node; where the cluster has a key, with a join token.",
    );
    return EXIT_CODE.done;
  },
};

const IF_STOLEN = [
  "If it was stolen: its card still has all data up to now, and every secret that the box used.",
  "In a fleet, that includes the site's key and broker password. Replace them with trivet fleet rekey SITE, where fleet.json is.",
].join("\n");

export const removeCommand: Command = {
  name: "remove",
  summary: "remove a box that is gone for good from its cluster",
  operands: "NODE",
  operandsMax: 1,
  flags: [
    { name: "force", doc: "even if it is still running: for a stolen box, if the cluster has a key" },
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: [{ line: "trivet remove shop-3", does: "by its name, its id, or the first digits of its id" }],
  async run(given, io) {
    const node = given.operand;
    const answer = await orderAgent(
      apisForAdmin(given, io.env, await clusterApisOf(given, io)),
      `/cluster/remove?node=${encodeURIComponent(node)}${given.has("force") ? "&force" : ""}`,
    );
    printAnswer(
      given,
      io,
      answer,
      `${node} belongs to the cluster no more. Should it come back, it joins as a new node; where the cluster has a key, with a join token.\n${IF_STOLEN}`,
    );
    return EXIT_CODE.done;
  },
};
