import { SETTING_FLAGS } from "../../agent/cli/agent-settings.ts";
import { API_FLAG } from "../../agent/cli/api-flags.ts";
import {
  type Command,
  type CommandGroup,
  EXIT_CODE,
  type FlagSpec,
  formatFlag,
  isRemote,
  withCompanions,
} from "../../agent/cli/command.ts";
import { formatSynopsis } from "../../agent/cli/help-text.ts";
import { loadSections } from "../../agent/commands.ts";
import { LOGIN_FLAGS } from "../../agent/desk/commands/connection-flags.ts";
import { REMOTE_FLAGS } from "../../agent/desk/commands/run-at-sites.ts";
import { code, codeBlock, joinPage, sentence } from "./markdown.ts";
import { markdownTable, type ReferencePage } from "./page.ts";

const SECTIONS = await loadSections();

const INTRODUCTION = `Trivet is one program, \`trivet\`. The same program runs the agent on each box, talks to that agent from the command line, and manages a
fleet of sites from your desk. This page lists every command with its flags. In a terminal, \`trivet help\` lists the commands, and
\`trivet help COMMAND\` describes one of them.

In a usage line, you replace the words in capitals, and you may leave out what is in square brackets. The [glossary](../glossary.md) explains
terms such as node, voter, site and fleet.`;

/** Flags that many commands have. The page describes them once. */
const SHARED = [
  {
    flags: withCompanions([API_FLAG]),
    link: "the [flags that select an agent](#flags-that-select-an-agent)",
  },
  { flags: LOGIN_FLAGS, link: "the [flags for the fleet's broker](#flags-for-the-fleets-broker)" },
  { flags: SETTING_FLAGS, link: "`--config FILE` and a flag for each [setting](settings.md)" },
];

const EXIT_MEANINGS: Readonly<Record<keyof typeof EXIT_CODE, string>> = {
  done: "The command succeeded.",
  failed: "The command failed, and has printed the reason to standard error.",
  wrongUsage: "The command line is invalid, for example because a flag is unknown.",
  degraded: "A check, such as `trivet status --check` or `trivet doctor`, has found a problem.",
  noQuorum: "`trivet status --check` or `trivet fleet status` has found a cluster that cannot accept writes.",
  wrongConfiguration:
    "A setting is invalid, or the agent cannot start until you fix its data directory or free a port.",
};

export const COMMANDS_PAGE: ReferencePage = {
  path: "docs/reference/commands.md",
  render: () =>
    joinPage("Commands", [
      INTRODUCTION,
      ...SECTIONS.flatMap(({ title, commands }) => [
        `## ${title}`,
        listOf(commands, "trivet"),
        ...commands.flatMap((command) => describe(command, "trivet", "###")),
      ]),
      "## Flags that select an agent",
      "Most commands send their request to an agent's HTTP API. On a box, they find the local agent without any flag. A name in parentheses is\nan environment variable that you can set instead of the flag.",
      flagTable(withCompanions([API_FLAG])),
      "## Flags that select a site",
      "With `--site`, a command runs at a remote site instead, through the fleet's broker. [Remote access](../remote-access.md) explains how to\nset that up. The [flags for the fleet's broker](#flags-for-the-fleets-broker) apply too.",
      codeBlock("text", ["trivet --site SITE [--node BOX] COMMAND [FLAGS]"]),
      flagTable(REMOTE_FLAGS.filter((flag) => !LOGIN_FLAGS.includes(flag))),
      "## Flags for the fleet's broker",
      "In the directory that `trivet fleet init` has set up, commands usually need none of these flags.",
      flagTable(LOGIN_FLAGS),
      "## Exit codes",
      markdownTable(
        ["code", "meaning"],
        Object.entries(EXIT_MEANINGS).map(([name, meaning]) => [
          `${EXIT_CODE[name as keyof typeof EXIT_CODE]}`,
          meaning,
        ]),
      ),
    ]),
};

function listOf(commands: CommandGroup["subcommands"], parent: string): string {
  const rows = commands.map(({ name, summary }) => {
    const path = `${parent} ${name}`;
    return [`[${code(path)}](#${path.replaceAll(" ", "-")})`, sentence(summary)];
  });
  return markdownTable(["command", "what it does"], rows);
}

function describe(command: Command | CommandGroup, parent: string, heading: string): readonly string[] {
  const { name, summary, subcommands = [] } = command;
  const path = `${parent} ${name}`;
  return [
    `${heading} ${path}`,
    sentence(summary),
    ...("run" in command ? describeUsage(command, path) : []),
    subcommands.length > 0 ? listOf(subcommands, path) : "",
    ...subcommands.flatMap((subcommand) => describe(subcommand, path, `${heading}#`)),
  ];
}

function describeUsage(command: Command, path: string): readonly string[] {
  const all = withCompanions(command.flags);
  const shared = SHARED.filter(({ flags }) => flags.every((flag) => all.includes(flag)));
  const own = all.filter((flag) => !shared.some(({ flags }) => flags.includes(flag)));
  const sites = command.tabulate ? "one or several sites" : "one site";
  const notes = [
    ...shared.map(({ link }) => `The command ${own.length > 0 ? "also " : ""}takes ${link}.`),
    ...(isRemote(command) ? [`With [\`--site\`](#flags-that-select-a-site), it runs at ${sites}.`] : []),
  ];
  const examples = Object.entries(command.examples ?? {}).flatMap(([line, does]) => [
    "",
    line,
    `    # ${does}`,
  ]);
  return [
    codeBlock("text", [`${path} ${formatSynopsis(command)}`.trimEnd()]),
    own.length > 0 ? flagTable(own) : "",
    notes.join("\n"),
    ...(examples.length > 0 ? ["For example:", codeBlock("text", examples.slice(1))] : []),
  ];
}

function flagTable(flags: readonly FlagSpec[]): string {
  return markdownTable(
    ["flag", "meaning"],
    flags.map((flag) => [code(formatFlag(flag)), sentence(flag.doc)]),
  );
}
