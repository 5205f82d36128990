import { printable } from "../../platform/text.ts";
import { drawTable } from "../../platform/text-table.ts";
import type { RunningAgent } from "../../services/maintenance.ts";
import { callAgent, getApi, parseResponse } from "../api-client.ts";
import { API_FLAG, ONE_API_FLAG, resolveApis } from "../api-flags.ts";
import { type Command, JSON_FLAG, type ParsedArguments, printResult } from "../command.ts";
import { durationFlag } from "../duration-flag.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { waitUntil } from "./status.ts";

const HARDWARE_MS = 40_000;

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
    printResult(args, lines, lines.map(printable).join("\n"));
  },
};

export const hardwareCommand: Command = {
  name: "hardware",
  summary: "list a box's model, CPU, memory, temperature, battery and file systems",
  flags: [JSON_FLAG, ONE_API_FLAG],
  async run(args) {
    const parts = await fetchHardware(args);
    const rows = Object.entries(parts).map(([part, found]) => [part, `${found ?? "-"}`].map(printable));
    printResult(args, parts, drawTable(["PART", "FOUND"], rows).join("\n"));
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

export const restartCommand: Command = {
  name: "restart",
  summary: "restart the agent of a box, and wait until it is back",
  operands: "NODE",
  flags: [TIMEOUT, JSON_FLAG, DATA_FLAG, API_FLAG],
  examples: { "trivet --site 0421 restart till-2": "a leader hands over first, so no write fails" },
  async run(args) {
    const [apis, timeoutMs] = [apisForAdmin(args), TIMEOUT.readMs(args)];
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
