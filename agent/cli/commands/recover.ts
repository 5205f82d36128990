import { callAgent } from "../api-client.ts";
import { ONE_API_FLAG } from "../api-flags.ts";
import { type Command, EXIT_CODE, JSON_FLAG, printAnswer, UsageError } from "../command.ts";
import { confirmCluster, YES_FLAG } from "../confirm.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";

/** The confirmation warning for each value of `--keep`. */
const WARNINGS: Readonly<Record<string, string>> = {
  "": "The cluster will be rebuilt from this node's data, without the lost voters. Writes stored only on those voters will be lost.",
  own: "The cluster will be rebuilt from this node's data. Writes stored only on other nodes will be quarantined there.",
  others:
    "This node's data will be replaced with the other nodes' data. Writes stored only on this node will be moved to its quarantine/ directory.",
};

export const recoverCommand: Command = {
  name: "recover",
  summary: "recover from a lost quorum by removing the lost voters",
  operands: "",
  operandsMax: 0,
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
  examples: [
    {
      line: "trivet recover",
      does: "rebuilds the cluster from this node's data; fails if another node has newer data",
    },
  ],
  async run(given, io) {
    const apis = apisForAdmin(given, io.env);
    if (apis.length > 1) throw new UsageError("--api: specify only one agent, the one to recover from");
    const kept = given.text("keep");
    await confirmCluster(WARNINGS[kept ?? ""] ?? "", apis, given, io);
    const query = kept === undefined ? "" : `?keep=${encodeURIComponent(kept)}`;
    const answer = await callAgent(apis, `/cluster/recover${query}`);
    const { recovered } = answer as { readonly recovered?: { readonly backup?: unknown } };
    printAnswer(
      given,
      io,
      answer,
      kept === "others"
        ? `This node is rejoining as a new member, with the other nodes' data. Its old data is quarantined in ${String(recovered?.backup)}.`
        : `Recovered the cluster from this node. Its previous data is backed up in ${String(recovered?.backup)}.\nNodes that come back rejoin automatically as new members, and their old data is quarantined.`,
    );
    return EXIT_CODE.done;
  },
};
