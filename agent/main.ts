import {
  assertKnownCommand,
  EXIT_CODE,
  exitCodeOf,
  findCommand,
  HELP_WORDS,
  type Invocation,
  isForSite,
  parseArguments,
  printNote,
  splitLeadingFlags,
  UsageError,
} from "./cli/command.ts";
import { loadCommands, SECTIONS } from "./commands.ts";
import { shrinkBufferPool } from "./platform/process/buffer-pool.ts";
import { messageOf } from "./platform/trivet-error.ts";

const VERSION_FLAGS: readonly string[] = ["--version", "-v", "-V"];

async function resolveInvocation(argv: readonly string[]): Promise<Invocation> {
  const [first = ""] = argv;
  const words = VERSION_FLAGS.includes(first) ? ["version", ...argv.slice(1)] : argv;
  const name = words.find((word) => !HELP_WORDS.includes(word));
  const subcommands = name === undefined ? [] : await loadCommands(name);
  return findCommand({ name: "trivet", summary: "", subcommands }, words);
}

async function run(invocation: Invocation, leading: readonly string[]): Promise<number> {
  const { command, path, rest, isHelp } = invocation;
  const showsAll = isHelp && rest.join() === "--all";
  if (!showsAll) assertKnownCommand(invocation);
  if ("run" in command && !isHelp && isForSite(command, leading, rest)) {
    const { runAtSites } = await import("./desk/commands/run-at-sites.ts");
    return (await runAtSites(command, leading, rest, path)) ?? EXIT_CODE.done;
  }
  if ("run" in command && !isHelp) {
    const args = parseArguments(command, rest, path);
    if (!args.has("help")) return (await command.run(args)) ?? EXIT_CODE.done;
  }
  const { commandHelpText, helpText } = await import("./cli/help-text.ts");
  const text = path === "trivet" ? helpText(SECTIONS, showsAll) : commandHelpText(command, path);
  const isRequested = isHelp || "run" in command;
  (isRequested ? process.stdout : process.stderr).write(text);
  return isRequested ? EXIT_CODE.done : EXIT_CODE.wrongUsage;
}

/** Exits once stdout is flushed, because `process.exit` drops output that is still buffered. The listener below handles write errors. */
function exitWhenFlushed(code: number): void {
  if (process.stdout.writableLength === 0) process.exit(code);
  process.stdout.write("", (error) => error || process.exit(code));
}

/** `trivet ... | head` closes the pipe early. That is not a failure, so exit quietly. */
process.stdout.on("error", (error: NodeJS.ErrnoException) => {
  process.exit(error.code === "EPIPE" ? EXIT_CODE.done : EXIT_CODE.failed);
});

shrinkBufferPool();

/** The longest delay that Node's timers support. */
const TIMER_MS_MAX = 2 ** 31 - 1;

// Keep the process alive until the command finishes. The clock's timers are unref'd, so Node would exit silently during a wait.
setInterval(() => undefined, TIMER_MS_MAX);

const { leading, rest } = splitLeadingFlags(process.argv.slice(2));
const invocation = resolveInvocation(rest);
invocation
  .then((found) => run(found, leading))
  .then(exitWhenFlushed, async (error: unknown) => {
    const lines = messageOf(error).split("\n");
    printNote(lines.map((line) => `trivet: ${line}`));
    if (error instanceof UsageError) printNote(`trivet: try ${(await invocation).path} --help`);
    exitWhenFlushed(exitCodeOf(error));
  });
