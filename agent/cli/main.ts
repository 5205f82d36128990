#!/usr/bin/env node
import { didYouMean } from "../config/config-error.ts";
import { messageOf } from "../platform/trivet-error.ts";
import { type Command, EXIT_CODE, exitCodeOf, parseArguments, UsageError } from "./command.ts";
import { agentCommand } from "./commands/agent.ts";
import { commandHelpText, helpText } from "./help-text.ts";
import { printable } from "./text-table.ts";

/** An agent runs for years: the other commands are not in its memory. */
async function findCommands(name: string): Promise<readonly Command[]> {
  return name === agentCommand.name ? [agentCommand] : (await import("./commands.ts")).COMMANDS;
}

/** `trivet --version` and the like, as people expect them. */
const ALIASES: Readonly<Record<string, string>> = {
  "--version": "version",
  "-v": "version",
  "-V": "version",
  "--help": "help",
  "-h": "help",
};

async function runCommandLine(argv: readonly string[]): Promise<number> {
  const [first = "", ...rest] = argv;
  const name = ALIASES[first] ?? first;
  const commands = await findCommands(name);
  if (argv.length === 0) {
    process.stderr.write(helpText(commands));
    return EXIT_CODE.wrongUsage;
  }
  if (name === "help" && rest[0] === undefined) {
    process.stdout.write(helpText(commands));
    return EXIT_CODE.done;
  }
  if (name === "help") return runCommandLine([...rest.slice(0, 1), "--help"]);

  const command = commands.find((candidate) => candidate.name === name);
  if (command === undefined) {
    const names = commands.map((candidate) => candidate.name);
    const hint = didYouMean(name, [...names, "help"]) || `; there are ${names.join(", ")} and help`;
    throw new UsageError(`there is no command ${JSON.stringify(name)}${hint}`);
  }
  const given = parseArguments(command, rest);
  if (given.has("help")) {
    process.stdout.write(commandHelpText(command));
    return EXIT_CODE.done;
  }
  return command.run(given, process);
}

/** `trivet ... | head` closes the pipe early: that is no failure, and nothing is left to say. */
process.stdout.on("error", (error: NodeJS.ErrnoException) => {
  process.exit(error.code === "EPIPE" ? EXIT_CODE.done : EXIT_CODE.failed);
});

/** A timer lasts for so long at most; nobody minds when it fires. */
const TIMER_MS_MAX = 2 ** 31 - 1;

// A command ends when it says so, also where it only waits: Node would end it silently, since the clock's timers keep no process alive.
setInterval(() => undefined, TIMER_MS_MAX);

runCommandLine(process.argv.slice(2)).then(
  (code) => process.exit(code),
  async (error: unknown) => {
    // The text may come from an agent, which must not control the terminal.
    const lines = messageOf(error).split("\n");
    process.stderr.write(lines.map((line) => `trivet: ${printable(line)}\n`).join(""));
    if (error instanceof UsageError) {
      const [given = ""] = process.argv.slice(2);
      const isCommand = (await findCommands(given)).some(({ name }) => name === given);
      process.stderr.write(`trivet: try trivet ${isCommand ? `${given} --help` : "help"}\n`);
    }
    process.exit(exitCodeOf(error));
  },
);
