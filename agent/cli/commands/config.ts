import { SETTINGS, type Setting, variableOf } from "../../core/config/settings.ts";
import type { SettingShown } from "../../core/startup/live-settings.ts";
import { offsetAt } from "../../core/store/data/time-zone.ts";
import { drawTable } from "../../platform/text/text-table.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { agentSettings, formatDefault, readAuthorities, SETTING_FLAGS } from "../agent-settings.ts";
import { getApi } from "../api-client.ts";
import { API_FLAG, resolveApis } from "../api-flags.ts";
import { type Command, type CommandGroup, JSON_FLAG, printResult, type TopLevel } from "../command.ts";
import { wrap } from "../help-text.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { fetchTimeZone } from "../sql/sql-client.ts";

const WIDTH = 100;

const check: Command = {
  name: "check",
  summary: "validate settings without starting an agent",
  flags: SETTING_FLAGS,
  examples: {
    "trivet config check --config /etc/trivet/trivet.yaml":
      "lists the errors, and exits with 78 if there are any",
  },
  async run(args) {
    const { settings, faults } = await agentSettings(args, process.env);
    for (const fault of faults) throw fault;
    if (settings.peerCa !== null) readAuthorities(settings.peerCa);
    process.stdout.write("The settings are valid.\n");
  },
};

const example: Command = {
  name: "example",
  summary: "print a configuration file with every setting and its default",
  examples: { "trivet config example > trivet.yaml": "writes a file for trivet agent --config" },
  async run() {
    process.stdout.write(exampleFile());
  },
};

const show: Command = {
  name: "show",
  summary: "print the settings of the running agent",
  flags: [{ name: "origin", doc: "also show where each value comes from" }, JSON_FLAG, DATA_FLAG, API_FLAG],
  async run(args) {
    const { text, status } = await getApi(apisForAdmin(args), "/settings");
    if (status !== 200)
      throw new TrivetError("command-failed", `Cannot get the agent's settings: ${text.trim()}`);
    const settings = JSON.parse(text) as readonly SettingShown[];
    const titles = ["SETTING", "VALUE", ...(args.has("origin") ? ["SET BY"] : [])];
    const cells = settings.map(({ name, value, source }) => [name, formatDefault(value) || "-", source]);
    printResult(args, settings, drawTable(titles, cells));
  },
};

const timeZone: Command = {
  name: "time-zone",
  summary: "show the time zone for 'localtime' in SQL (change it with the time-zone setting)",
  flags: [JSON_FLAG, API_FLAG],
  async run(args) {
    const zone = await fetchTimeZone(resolveApis(args));
    const local = new Date(Date.now() + 1_000 * offsetAt(zone, Date.now() / 1_000));
    const now = local.toISOString().slice(0, 19).replace("T", " ");
    const { name, tzdata } = zone;
    printResult(args, { name, tzdata, now }, `${name}, local time ${now}`);
  },
};

export const configCommand: TopLevel<CommandGroup> = {
  name: "config",
  subcommands: [show, check, example, timeZone],
};

function exampleFile(): string {
  const settings: readonly Setting<unknown>[] = Object.values(SETTINGS);
  return [
    "# All agent settings, for use with --config. The commented-out values are the defaults.",
    "# Each is also a flag (--heartbeat-ms) and an environment variable (TRIVET_HEARTBEAT_MS).\n# Flags override variables, and variables override this file.",
    ...settings.flatMap((setting) => ["", ...describe(setting)]),
    "",
  ].join("\n");
}

function describe({ name, fileKey = name, kind, doc, defaultOf }: Setting<unknown>): readonly string[] {
  const text = `${sentence(doc)} ${sentence(kind.allowed)}`;
  const value = name === "name" ? "shop-1" : (kind.format ?? formatDefault)(defaultOf({ hostname: "" }));
  const comment = wrap(`${text} (${variableOf(name)})`, WIDTH - 2).map((line) => `# ${line}`);
  return [...comment, `#${fileKey}:${value === "" ? "" : ` ${value}`}`];
}

function sentence(text: string): string {
  return `${text.slice(0, 1).toUpperCase()}${text.slice(1)}.`;
}
