import type { RecoveryPlan } from "../../core/membership/lifecycle/recovery.ts";
import { callAgent, getApi, parseResponse } from "../api-client.ts";
import { ONE_API_FLAG } from "../api-flags.ts";
import { type Command, JSON_FLAG, printResult, type TopLevel, UsageError } from "../command.ts";
import { confirm, YES_FLAG } from "../confirm.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";

const PLAN_MS = 10_000;

/** The confirmation warning for each value of `--keep`. */
const WARNINGS: Readonly<Record<string, string>> = {
  "": "The cluster will be rebuilt from this node's data, without the lost voters. Writes stored only on those voters will be lost. If they are only cut off, they may still be taking writes.",
  own: "The cluster will be rebuilt from this node's data. Writes stored only on other nodes will be quarantined there.",
  others:
    "This node's data will be replaced with the other nodes' data. Writes stored only on this node will be moved to its quarantine/ directory.",
};

export const recoverCommand: TopLevel<Command> = {
  name: "recover",
  flags: [
    {
      name: "keep",
      placeholder: "HISTORY",
      doc: "which data to keep if the nodes have diverged: own (this node's) or others",
    },
    YES_FLAG,
    JSON_FLAG,
    DATA_FLAG,
    ONE_API_FLAG,
  ],
  examples: {
    "trivet recover": "rebuilds the cluster from this node's data; fails if another node has newer data",
  },
  async run(args) {
    const apis = apisForAdmin(args);
    if (apis.length > 1) throw new UsageError("--api: specify only one agent, the one to recover from");
    const keep = args.text("keep");
    const query = new URLSearchParams(keep === undefined ? {} : { keep });
    const plan = parseResponse<RecoveryPlan>(
      await getApi(apis, `/cluster/recover?${query}`, PLAN_MS),
      "nodeId",
      "node",
      "lost",
    );
    await confirm(`${describePlan(plan)}\n${WARNINGS[keep ?? ""]}`, apis, args);
    query.set("node", plan.nodeId);
    const response = await callAgent(apis, `/cluster/recover?${query}`);
    const { recovered } = response as { readonly recovered?: { readonly backup?: unknown } };
    const text =
      keep === "others"
        ? `This node is rejoining as a new member, with the other nodes' data. Its old data is quarantined in ${String(recovered?.backup)}.`
        : `Recovered the cluster from this node. Its previous data is backed up in ${String(recovered?.backup)}.\nNodes that come back rejoin automatically as new members, and their old data is quarantined.`;
    printResult(args, response, text);
  },
};

function describePlan({ node, lastWriteMs, lost }: RecoveryPlan): string {
  const last = lastWriteMs > 0 ? ` Its last write is from ${new Date(lastWriteMs).toISOString()}.` : "";
  return `This node is ${node}.${last} Unreachable: ${lost.join(", ") || "none"}.`;
}
