import { getApi, parseResponse } from "../api-client.ts";
import { ONE_API_FLAG, resolveApis } from "../api-flags.ts";
import { type Command, JSON_FLAG, printResult } from "../command.ts";

export const logsCommand: Command = {
  name: "logs",
  summary: "print the last 500 lines that a box's agent has logged since it started",
  flags: [JSON_FLAG, ONE_API_FLAG],
  examples: { "trivet --site 0421 logs --node till-2": "prints the log of a box at a remote site" },
  async run(args) {
    const { lines } = parseResponse<{ readonly lines: readonly string[] }>(
      await getApi(resolveApis(args), "/logs"),
      "lines",
    );
    printResult(args, lines, lines);
  },
};
