import { SETTINGS, type Setting, variableOf } from "../../config/settings.ts";
import type { SettingShown } from "../../parts/live-settings.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { agentSettings, formatDefault, readAuthorities, SETTING_FLAGS } from "../agent-settings.ts";
import { requestApi } from "../api-client.ts";
import { API_FLAG } from "../api-flags.ts";
import {
  type Command,
  type CommandIo,
  EXIT_CODE,
  JSON_FLAG,
  type ParsedArguments,
  printAnswer,
  UsageError,
} from "../command.ts";
import { apisForAdmin } from "../operator-keys.ts";
import { drawTable, printable } from "../text-table.ts";

const WIDTH = 100;
const ANSWER_TIMEOUT_MS = 3_000;

export const configCommand: Command = {
  name: "config",
  summary:
    "check settings without starting an agent, or print them: with their defaults, or those of the running agent",
  operands: "check|example|show",
  operandsMax: 1,
  flags: [
    ...SETTING_FLAGS,
    { name: "origin", doc: "for show: also what has set each one" },
    JSON_FLAG,
    API_FLAG,
  ],
  examples: [
    { line: "trivet config check --config /etc/trivet.yaml", does: "exit code 78, and why, if it is wrong" },
    { line: "trivet config example > trivet.yaml", does: "a file with every setting and its default" },
    { line: "trivet config show --origin", does: "what the agent of this box runs with, and why" },
  ],
  async run(given, io) {
    const { stdout, env } = io;
    const [what] = given.operands;
    if (what === "example") stdout.write(exampleFile());
    else if (what === "check") {
      const { settings, faults } = await agentSettings(given, env);
      for (const fault of faults) throw fault;
      if (settings.peerCa !== null) readAuthorities(settings.peerCa);
      stdout.write("An agent can start with these settings.\n");
    } else if (what === "show") await show(given, io);
    else throw new UsageError("Say what to do: trivet config check, example, or show");
    return EXIT_CODE.done;
  },
};

/** Of the running agent. */
async function show(given: ParsedArguments, io: CommandIo): Promise<void> {
  const request = { path: "/settings", timeoutMs: ANSWER_TIMEOUT_MS, repetition: "harmless" } as const;
  const { text, status } = await requestApi(apisForAdmin(given, io.env), request);
  if (status !== 200)
    throw new TrivetError("refused", `The agent does not show its settings: ${text.trim()}`);
  const settings = JSON.parse(text) as readonly SettingShown[];
  const titles = ["SETTING", "VALUE", ...(given.has("origin") ? ["SET BY"] : [])];
  const rows = settings.map(({ name, value, source }) => [
    name,
    printable(formatDefault(value)) || "-",
    source,
  ]);
  const columns = titles.map((title) => ({ title, align: "left" }) as const);
  const cells = rows.map((row) => row.slice(0, titles.length));
  printAnswer(given, io, settings, drawTable(columns, cells).join("\n"));
}

function exampleFile(): string {
  const settings: readonly Setting<unknown>[] = Object.values(SETTINGS);
  return [
    "# Every setting of an agent, for --config. What is commented out is the default.",
    "# Each is a flag (--heartbeat-ms) and a variable (TRIVET_HEARTBEAT_MS), too; flags win over variables, and those over this file.",
    ...settings.flatMap((setting) => ["", ...describe(setting)]),
    "",
  ].join("\n");
}

function describe({ name, fileKey = name, kind, doc, defaultOf }: Setting<unknown>): readonly string[] {
  const text = `${sentence(doc)} ${sentence(kind.allowed)}`;
  const value = name === "name" ? "shop-1" : formatDefault(defaultOf({ hostname: "" }));
  return [...wrapped(`${text} (${variableOf(name)})`), `#${fileKey}:${value === "" ? "" : ` ${value}`}`];
}

function sentence(text: string): string {
  return `${text.slice(0, 1).toUpperCase()}${text.slice(1)}.`;
}

function wrapped(text: string): readonly string[] {
  const lines = ["#"];
  for (const word of text.split(" ")) {
    const last = lines.at(-1) ?? "";
    if (last.length + 1 + word.length <= WIDTH) lines[lines.length - 1] = `${last} ${word}`;
    else lines.push(`# ${word}`);
  }
  return lines;
}
