import { orderAgent } from "../api-client.ts";
import { ONE_API_FLAG } from "../api-flags.ts";
import { type Command, EXIT_CODE, JSON_FLAG, printAnswer, UsageError } from "../command.ts";
import { confirmCluster, YES_FLAG } from "../confirm.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";

/** By `--keep`. */
const WARNINGS: Readonly<Record<string, string>> = {
  "": "The cluster goes on with what this box has, and without the voters that are lost. Whatever only they have is lost.",
  own: "The cluster goes on with what this box has. What the others have taken since is put by on them.",
  others: "This box goes on with what the others have. What only it has is put by in its quarantine/.",
};

export const recoverCommand: Command = {
  name: "recover",
  summary: "continue without voters that are lost for good, if too few are left",
  operands: "",
  operandsMax: 0,
  flags: [
    {
      name: "keep",
      placeholder: "HISTORY",
      doc: "own or others: which of two histories to keep, after a disk has lost confirmed writes",
    },
    YES_FLAG,
    JSON_FLAG,
    DATA_FLAG,
    ONE_API_FLAG,
  ],
  examples: [
    {
      line: "trivet recover",
      does: "with the data of this machine; refused if another box has newer data",
    },
  ],
  async run(given, io) {
    const apis = apisForAdmin(given, io.env);
    if (apis.length > 1) throw new UsageError("--api: name the one agent that the cluster is to go on with");
    const kept = given.text("keep");
    await confirmCluster(WARNINGS[kept ?? ""] ?? "", apis, given, io);
    const query = kept === undefined ? "" : `?keep=${encodeURIComponent(kept)}`;
    const answer = await orderAgent(apis, `/cluster/recover${query}`);
    const { recovered } = answer as { readonly recovered?: { readonly backup?: unknown } };
    printAnswer(
      given,
      io,
      answer,
      kept === "others"
        ? `This box goes on with what the others have, as a new member. What it had is put by in ${String(recovered?.backup)}.`
        : `The cluster goes on with this box. What it had before is copied to ${String(recovered?.backup)}.\nNodes that come back join it by themselves, as new members; what they hold is put by.`,
    );
    return EXIT_CODE.done;
  },
};
