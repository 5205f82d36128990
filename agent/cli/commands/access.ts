import { orderAgent } from "../api-client.ts";
import { API_FLAG } from "../api-flags.ts";
import { type Command, EXIT_CODE, JSON_FLAG, printAnswer, UsageError } from "../command.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { drawTable } from "../text-table.ts";

interface ListedAccess {
  readonly name: string;
  readonly role: string;
}

export const accessCommand: Command = {
  name: "access",
  summary: "let people and programs use the API: make an access token, list them, revoke one",
  operands: "create NAME|list|revoke NAME",
  operandsMax: 2,
  flags: [
    {
      name: "role",
      placeholder: "monitor|reader|writer|admin",
      doc: "monitor sees status and metrics, reader also queries, writer also changes data, admin may do everything (default reader)",
    },
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: [
    {
      line: "(umask 077; trivet access create till-3 --role writer > till-3.token)",
      does: "prints one, once",
    },
    {
      line: "trivet sql --api https://shop-1:4443 --api-token-file till-3.token 'SELECT 1'",
      does: "uses it; other clients send it as the password",
    },
  ],
  async run(given, io) {
    const [what, name = ""] = given.operands;
    const order = (path: string, method?: "GET" | "DELETE"): ReturnType<typeof orderAgent> =>
      orderAgent(apisForAdmin(given, io.env), path, method);
    if (what === "create" && name !== "") {
      const query = new URLSearchParams({ name, role: given.text("role") ?? "reader" });
      const made = await order(`/cluster/access?${query}`);
      printAnswer(given, io, made, String(made["token"]));
    } else if (what === "list") {
      const { tokens } = await order("/cluster/access", "GET");
      const columns = ["NAME", "ROLE"].map((title) => ({ title, align: "left" }) as const);
      const rows = (tokens as readonly ListedAccess[]).map(({ name, role }) => [name, role]);
      printAnswer(given, io, tokens, drawTable(columns, rows).join("\n"));
    } else if (what === "revoke" && name !== "") {
      const answer = await order(`/cluster/access/${encodeURIComponent(name)}`, "DELETE");
      printAnswer(given, io, answer, `Nobody gets in with the token ${answer["revoked"]} any more.`);
    } else throw new UsageError("Say what to do: trivet access create NAME, list, or revoke NAME");
    return EXIT_CODE.done;
  },
};
