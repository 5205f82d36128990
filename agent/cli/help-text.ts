import { VERSION } from "../platform/version.ts";
import { type Command, type CommandGroup, formatFlag, type TopLevel, withCompanions } from "./command.ts";

const WIDTH = 100;

/** A heading in `trivet help`, with the commands under it. */
export interface HelpSection {
  readonly title: string;
  /** By name. */
  readonly commands: Readonly<Record<string, Pick<Command, "summary">>>;
  /** True if only `trivet help --all` lists the section. */
  readonly isHidden?: true;
}

/** Returns the output of `trivet help`, or with `showsAll` that of `trivet help --all`. */
export function helpText(sections: readonly HelpSection[], showsAll: boolean): string {
  const shown = sections.filter(({ isHidden }) => showsAll || !isHidden);
  const width = Math.max(
    ...shown.flatMap(({ commands }) => Object.keys(commands).map((name) => name.length)),
  );
  return [
    `trivet ${VERSION}: a zero-ops edge agent that turns three ARM boxes into one highly available`,
    "Kubernetes and SQL cluster, managed from afar over MQTT",
    "",
    "usage: trivet COMMAND [FLAGS]",
    "   or: trivet --site SITE [--node BOX] COMMAND [FLAGS]",
    "",
    ...shown.flatMap(({ title, commands }) => [
      `${title}:`,
      ...columns(Object.entries(commands).map(([name, { summary }]) => [name.padEnd(width), summary])),
      "",
    ]),
    "Each command has its own help: trivet help COMMAND",
    ...(showsAll ? [] : ["To also list the commands that only systemd and hooks run: trivet help --all"]),
    "Exit codes: 0 success, 1 failure, 2 usage error, 78 configuration error.",
    "",
  ].join("\n");
}

/** Returns the output of `--help` for one command. `path` is its full name, such as `trivet site create`. */
export function commandHelpText(command: Command | CommandGroup, path: string): string {
  const { summary, subcommands = [] } = command;
  const { flags = [], examples = {} } = "run" in command ? command : {};
  const paragraphs = [
    [`usage: ${path} ${"run" in command ? formatSynopsis(command) : "COMMAND [FLAGS]"}`.trimEnd()],
    wrap(`${summary.charAt(0).toUpperCase()}${summary.slice(1)}.`, WIDTH),
    columns(subcommands.map(({ name, summary }) => [name, summary])),
    columns(withCompanions(flags).map((flag) => [formatFlag(flag), flag.doc])),
    Object.entries(examples).flatMap(([line, does]) => [`  ${line}`, `      ${does}`]),
    subcommands.length > 0 ? [`Each command has its own help: ${path} COMMAND --help`] : [],
  ];
  return paragraphs
    .filter((lines) => lines.length > 0)
    .map((lines) => `${lines.join("\n")}\n`)
    .join("\n");
}

/** Returns a synopsis such as `ARTIFACT --key FILE [FLAGS]`. */
export function formatSynopsis({ flags = [], operands }: Command): string {
  const required = flags.filter(({ isRequired }) => isRequired).map(formatFlag);
  return [operands, ...required, flags.length > required.length ? "[FLAGS]" : ""].filter(Boolean).join(" ");
}

/** Lays out two columns. An overlong term gets its own line, and the second column is wrapped. */
function columns(rows: readonly (readonly [string, string])[]): string[] {
  const left = Math.min(32, Math.max(0, ...rows.map(([term]) => term.length))) + 2;
  return rows.flatMap(([term, text]) => {
    const lines = wrap(text, WIDTH - left - 2);
    const isLong = term.length > left - 2;
    const first = isLong ? [`  ${term}`] : [];
    return [
      ...first,
      ...lines.map((line, index) => `  ${(index === 0 && !isLong ? term : "").padEnd(left)}${line}`),
    ];
  });
}

export function wrap(text: string, width: number): string[] {
  const lines = [""];
  for (const word of text.split(" ")) {
    const last = lines.at(-1) ?? "";
    if (last === "") lines[lines.length - 1] = word;
    else if (last.length + 1 + word.length <= width) lines[lines.length - 1] = `${last} ${word}`;
    else lines.push(word);
  }
  return lines;
}

/** Returns the `trivet completion` command. `commands` returns the commands to complete, including this one. */
export function completionCommand(
  loadCommands: () => Promise<CommandGroup["subcommands"]>,
): TopLevel<CommandGroup> {
  const shell = (name: string, preamble: string): Command => ({
    name,
    summary: `print the completion script for ${name}`,
    examples: { [`eval "$(trivet completion ${name})"`]: `add this line to ~/.${name}rc` },
    async run() {
      process.stdout.write(`${preamble}${scriptFor(await loadCommands())}`);
    },
  });
  return {
    name: "completion",
    subcommands: [shell("bash", ""), shell("zsh", "autoload -U +X bashcompinit && bashcompinit\n")],
  };
}

function scriptFor(commands: CommandGroup["subcommands"]): string {
  return `_trivet() {
  local words="" typed="\${COMP_WORDS[*]:1:$((COMP_CWORD - 1))} "
  case "\${typed#help }" in
    "" | " ") words="${commands.map(({ name }) => name).join(" ")} help" ;;
${commands.flatMap((command) => casesFor(command, command.name)).join("\n")}
  esac
  COMPREPLY=($(compgen -W "$words" -- "\${COMP_WORDS[COMP_CWORD]}"))
}
complete -o default -F _trivet trivet
`;
}

/** Returns the shell `case` branches that complete a command. Subcommands come first, since the shell takes the first match. */
function casesFor(command: Command | CommandGroup, path: string): readonly string[] {
  const { subcommands = [] } = command;
  const flags = withCompanions("run" in command ? command.flags : []);
  const words = [...subcommands.map(({ name }) => name), ...flags.map(({ name }) => `--${name}`), "--help"];
  return [
    ...subcommands.flatMap((subcommand) => casesFor(subcommand, `${path} ${subcommand.name}`)),
    `    "${path} "*) words="${words.join(" ")}" ;;`,
  ];
}
