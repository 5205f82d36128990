import { type Command, EXIT_CODE, UsageError, withCompanions } from "./command.ts";

const WIDTH = 100;

/** What `trivet help` prints. */
export function helpText(commands: readonly Command[]): string {
  const list = commands.map(({ name, summary }) => [name, summary] as const);
  return [
    `trivet ${VERSION}: a zero-ops edge agent that turns three ARM boxes into one highly available`,
    "Kubernetes and SQL cluster, managed from afar over MQTT",
    "",
    "usage: trivet COMMAND [FLAGS]",
    "",
    ...columns([...list, ["help", "show this, or help COMMAND"]]),
    "",
    "Exit codes: 0 done, 1 failed, 2 wrong usage, 78 wrong configuration.",
    "",
  ].join("\n");
}

/** What `trivet COMMAND --help` prints. */
export function commandHelpText(command: Command): string {
  const flags = withCompanions(command.flags).map(({ name, placeholder, doc }) => {
    return [`--${name}${placeholder === undefined ? "" : ` ${placeholder}`}`, doc] as const;
  });
  const usage = ["trivet", command.name, flags.length > 0 ? "[FLAGS]" : "", command.operands];
  return [
    `usage: ${usage.filter((part) => part !== "").join(" ")}`,
    "",
    `${command.summary}.`,
    "",
    ...columns(flags),
    ...(flags.length > 0 ? [""] : []),
    ...command.examples.flatMap(({ line, does }) => [`  ${line}`, `      ${does}`]),
    "",
  ].join("\n");
}

/** Two columns; what is too long for the first gets a line of its own, the second is wrapped. */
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

function wrap(text: string, width: number): string[] {
  const lines = [""];
  for (const word of text.split(" ")) {
    const last = lines.at(-1) ?? "";
    if (last === "") lines[lines.length - 1] = word;
    else if (last.length + 1 + word.length <= width) lines[lines.length - 1] = `${last} ${word}`;
    else lines.push(word);
  }
  return lines;
}

/** Put in by the build; absent when the sources run as they are. */
declare const TRIVET_VERSION: string | undefined;

export const VERSION: string = typeof TRIVET_VERSION === "string" ? TRIVET_VERSION : "0.0.0-source";

/** `commands`: the others. */
export function completionCommand(commands: readonly Command[]): Command {
  return {
    name: "completion",
    summary: "print a script with which a shell completes commands and flags",
    operands: "bash|zsh",
    operandsMax: 1,
    flags: [],
    examples: [{ line: 'eval "$(trivet completion bash)"', does: "in ~/.bashrc" }],
    async run({ operands: [shell] }, { stdout }) {
      if (shell !== "bash" && shell !== "zsh") throw new UsageError("Say for which shell: bash or zsh");
      const begin = shell === "zsh" ? "autoload -U +X bashcompinit && bashcompinit\n" : "";
      stdout.write(`${begin}${scriptFor(commands)}`);
      return EXIT_CODE.done;
    },
  };
}

function scriptFor(commands: readonly Command[]): string {
  const names = [...commands.map(({ name }) => name), "completion", "help"].join(" ");
  const cases = commands.map(({ name, operands, flags }) => {
    // Operands that are words, such as create|list.
    const words = operands.match(/\b[a-z]+\b/g) ?? [];
    const all = [...words, ...withCompanions(flags).map((flag) => `--${flag.name}`), "--help"];
    return `    ${name}) words="${all.join(" ")}" ;;`;
  });
  return `_trivet() {
  local words="${names}"
  [ "$COMP_CWORD" -gt 1 ] && case "\${COMP_WORDS[1]}" in
${cases.join("\n")}
    *) words="" ;;
  esac
  COMPREPLY=($(compgen -W "$words" -- "\${COMP_WORDS[COMP_CWORD]}"))
}
complete -o default -F _trivet trivet
`;
}
