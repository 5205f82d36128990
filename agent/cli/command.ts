import type { Agent } from "node:http";
import { parseArgs } from "node:util";
import { ConfigError, didYouMean } from "../core/config/config-error.ts";
import { errorTraits } from "../platform/errors.ts";
import { printable } from "../platform/text/text.ts";
import { isTrivetError } from "../platform/trivet-error.ts";

/** A command that only groups subcommands, such as `trivet fleet` or `trivet` itself. */
export interface CommandGroup {
  readonly name: string;
  /** One line for the list of commands. */
  readonly summary: string;
  readonly subcommands: readonly (Command | CommandGroup)[];
}

/** A runnable command. */
export interface Command extends Omit<CommandGroup, "subcommands"> {
  readonly subcommands?: never;
  /** The operands as shown in the help, such as `FILE [TABLE]`. Brackets mark an optional operand, and `...` a repeatable one. */
  readonly operands?: string;
  /** True if all arguments, including flags, are passed on to another program. */
  readonly isPassThrough?: true;
  /** Whether the command accepts `--site`. By default, it does if it has the flag `--api`. */
  readonly isRemote?: boolean;
  readonly flags?: readonly FlagSpec[];
  /** Examples for the help. Each key is a command line, and its value describes what the command does. */
  readonly examples?: Readonly<Record<string, string>>;
  /** Resolves with the exit code, or with nothing on success. If it rejects, `exitCodeOf` maps the error to an exit code. */
  run(args: ParsedArguments): Promise<number> | Promise<void>;
  /** Resolves with one site's rows of the table that the command prints for several sites. It must change nothing. */
  tabulate?(args: ParsedArguments): Promise<Table>;
  /** Runs at several sites, for a command whose result is no table. It must change nothing. Resolves with the exit code. */
  runAtAll?(args: ParsedArguments, sites: readonly RemoteSite[]): Promise<number>;
  /** Runs in place of `run` if the one site that `--site` names is unreachable, and this desk has its site file. */
  runWithoutSite?(args: ParsedArguments, site: string): Promise<void>;
}

/** A command that follows `trivet` directly. Its summary stands in `commands.ts`, so that the help lists it without loading it. */
export type TopLevel<Each extends Command | CommandGroup> = Omit<Each, "summary">;

export interface Table {
  readonly columns: readonly string[];
  /** As in `SqlResult`. */
  readonly values: readonly (readonly unknown[])[];
}

/** The site that `--site` names, as reached through the fleet's broker. Its methods reject with `tunnel-failed`. */
export interface RemoteSite {
  readonly name: string;
  /** Makes the connections to the site's API. */
  readonly agent: Agent;
  /** Calls `use` with the path of a kubeconfig that works until `use` settles. */
  withKubeconfig<T>(use: (path: string) => Promise<T>): Promise<T>;
  /** Waits for a rotation to finish, and saves the site's cluster key for `trivet card`. Resolves with false if this desk keeps no such key. */
  saveClusterKey(): Promise<boolean>;
}

export interface FlagSpec {
  /** The name without the leading dashes. */
  readonly name: string;
  /** A letter that stands for the flag, as in `-f`. */
  readonly short?: string;
  /** The placeholder for the value in the help. Absent for a boolean flag. */
  readonly placeholder?: string;
  /** May be given several times. */
  readonly isList?: boolean;
  readonly isRequired?: boolean;
  readonly doc: string;
  /** Further flags that are added to every command that has this flag. */
  readonly companions?: readonly FlagSpec[];
}

/** A command line that has been validated against its command. */
export interface ParsedArguments {
  has(name: string): boolean;
  /** The last value given. */
  text(name: string): string | undefined;
  /** All values given, in order. */
  list(name: string): readonly string[];
  readonly operands: readonly string[];
  /** The first operand, or "" if it is optional and was left out. */
  readonly operand: string;
  /** Present if the command runs at a remote site. */
  readonly site?: RemoteSite;
}

/** The command that a command line selects. */
export interface Invocation {
  readonly command: Command | CommandGroup;
  /** The command's full name, such as `trivet site create`. */
  readonly path: string;
  /** The arguments after the command's name. */
  readonly rest: readonly string[];
  /** True if help was requested in place of a subcommand, as in `trivet help site create` or `trivet fleet --help`. */
  readonly isHelp: boolean;
}

const HELP: FlagSpec = { name: "help", short: "h", doc: "show this help" };

export function withCompanions(flags: readonly FlagSpec[] = []): readonly FlagSpec[] {
  return flags.flatMap((flag) => [flag, ...(flag.companions ?? [])]);
}

/** Splits `--site SITE` and the flags that accompany it from the command that follows them. Each of those flags has a value. */
export function splitLeadingFlags(argv: readonly string[]): Record<"leading" | "rest", readonly string[]> {
  let end = 0;
  while (argv[end]?.startsWith("--")) end += argv[end]?.includes("=") ? 1 : 2;
  if (!argv.slice(0, end).some(isSiteFlag)) end = 0;
  return { leading: argv.slice(0, end), rest: argv.slice(end) };
}

/** True if the command is to run at a remote site. `--site` may also follow the command, unless its flags are another program's. */
export function isForSite(command: Command, leading: readonly string[], rest: readonly string[]): boolean {
  if (rest.join() === "--help") return false;
  return leading.length > 0 || (isRemote(command) && !command.isPassThrough && rest.some(isSiteFlag));
}

export function isRemote({ isRemote, flags = [] }: Command): boolean {
  return isRemote ?? flags.some(({ name }) => name === "api");
}

function isSiteFlag(word: string): boolean {
  return /^--site(?:=|$)/.test(word);
}

export const HELP_WORDS: readonly string[] = ["help", "--help", "-h"];

/** Descends from `command` into its subcommands for as long as the words of `argv` match. */
export function findCommand(
  command: Command | CommandGroup,
  argv: readonly string[],
  path = command.name,
): Invocation {
  const [word = "", ...rest] = argv;
  if (command.subcommands && HELP_WORDS.includes(word))
    return { ...findCommand(command, rest, path), isHelp: true };
  const subcommand = command.subcommands?.find(({ name }) => name === word);
  if (subcommand) return findCommand(subcommand, rest, `${path} ${word}`);
  return { command, path, rest: argv, isHelp: false };
}

/** Throws a `UsageError` if a subcommand is expected but the next word is not one. */
export function assertKnownCommand({ command, path, rest: [word] }: Invocation): void {
  if (command.subcommands === undefined || word === undefined) return;
  if (word.startsWith("-"))
    throw new UsageError(`put flags after the command: ${path} COMMAND ${word.split("=")[0]}`);
  const names = command.subcommands.map(({ name }) => name);
  // An exact match one level down beats a similar name: a bare `remove` means `node remove`, not `recover`.
  const nested = command.subcommands
    .filter(({ subcommands }) => subcommands?.some(({ name }) => name === word))
    .map(({ name }) => `"${name} ${word}"`);
  const hint =
    nested.length > 0
      ? `; did you mean ${nested.join(" or ")}?`
      : didYouMean(word, [...names, "help"]) || `; the commands are ${names.join(", ")} and help`;
  throw new UsageError(`${path} has no command ${JSON.stringify(word)}${hint}`);
}

/** Parses the arguments after `path`, the command's full name. Throws a `UsageError` if any is invalid or missing. */
export function parseArguments(
  command: Pick<Command, "flags" | "operands" | "isPassThrough">,
  argv: readonly string[],
  path: string,
): ParsedArguments {
  const { flags = [], operands: synopsis = "", isPassThrough } = command;
  if (isPassThrough && argv.join() !== "--help") return toArguments(new Map(), argv);
  const specs = new Map([...withCompanions(flags), HELP].map((spec) => [spec.name, spec]));
  const { tokens } = parseArgs({
    args: [...argv],
    options: Object.fromEntries([...specs.values()].map((spec) => [spec.name, toOption(spec)])),
    strict: false,
    allowPositionals: true,
    tokens: true,
  });

  const values = new Map<string, string[]>();
  const operands: string[] = [];
  for (const token of tokens) {
    if (token.kind === "positional") operands.push(token.value);
    if (token.kind !== "option") continue;
    const spec = specs.get(token.name);
    if (spec === undefined) {
      const known = [...specs.keys()].map((name) => `--${name}`);
      throw new UsageError(`${path} has no flag ${token.rawName}${didYouMean(`--${token.name}`, known)}`);
    }
    values.set(spec.name, [...(values.get(spec.name) ?? []), flagValue(spec, token)]);
  }
  if (!values.has(HELP.name)) {
    const names = synopsis.split(" ").filter(Boolean);
    if (operands.length > names.length && !synopsis.endsWith("..."))
      throw new UsageError(`${path}: unexpected argument ${JSON.stringify(operands[names.length])}`);
    const missing = [
      ...names.filter((name, nth) => /^\w/.test(name) && !operands[nth]),
      ...flags.filter(({ name, isRequired }) => isRequired && !values.has(name)).map(formatFlag),
    ];
    if (missing.length > 0) throw new UsageError(`${path} needs ${missing.join(" ")}`);
  }
  return toArguments(values, operands);
}

function toArguments(values: ReadonlyMap<string, string[]>, operands: readonly string[]): ParsedArguments {
  return {
    has: (name) => values.has(name),
    text: (name) => values.get(name)?.at(-1),
    list: (name) => values.get(name) ?? [],
    operands,
    operand: operands[0] ?? "",
  };
}

/** Formats a flag for the help, such as `--key FILE`. */
export function formatFlag({ name, short, placeholder }: FlagSpec): string {
  return `${short ? `-${short}, ` : ""}--${name}${placeholder === undefined ? "" : ` ${placeholder}`}`;
}

function toOption(spec: FlagSpec): { type: "string" | "boolean"; multiple: boolean; short?: string } {
  const type = spec.placeholder === undefined ? "boolean" : "string";
  return { type, multiple: true, ...(spec.short && { short: spec.short }) };
}

/** Returns the value given for a flag, or "" for a boolean flag. Throws a `UsageError` if a value is missing or unexpected. */
function flagValue(
  spec: FlagSpec,
  token: {
    readonly rawName: string;
    readonly value: string | undefined;
    readonly inlineValue: boolean | undefined;
  },
): string {
  if (spec.placeholder === undefined) {
    if (token.value !== undefined) throw new UsageError(`${token.rawName} takes no value`);
    return "";
  }
  if (token.value === undefined) throw new UsageError(`${token.rawName} needs a value: ${spec.placeholder}`);
  // Reject `--data --http`, where the value was probably forgotten. A value that starts with a dash needs `=`, as in `--data=--http`.
  if (!token.inlineValue && /^-./.test(token.value)) {
    throw new UsageError(
      `${token.rawName} needs a value, found ${token.value} (or write ${token.rawName}=${token.value})`,
    );
  }
  return token.value;
}

/** Returns the flag's value, or undefined if it was not given. Throws a `UsageError` unless the value is one of `words`. */
export function parseChoice<const Word extends string>(
  args: ParsedArguments,
  name: string,
  words: readonly Word[],
): Word | undefined {
  const text = args.text(name);
  const word = words.find((each) => each === text);
  if (word === text) return word;
  const allowed = `${words.slice(0, -1).join(", ")} or ${words.at(-1)}`;
  throw new UsageError(`--${name}: found ${JSON.stringify(text)}, but it must be ${allowed}`);
}

/** Returns the items of a flag whose values are comma-separated lists. */
export function parseCommaList(args: ParsedArguments, name: string): readonly string[] {
  return args.list(name).flatMap((items) => items.split(","));
}

/** Throws a `UsageError` if one of the flags `names` was given. `what` is the thing that they do not apply to, such as "a join token". */
export function refuseFlags(args: ParsedArguments, names: readonly string[], what: string): void {
  const given = names.find(args.has);
  if (given !== undefined) throw new UsageError(`--${given} does not apply to ${what}`);
}

/** The command line is invalid. */
export class UsageError extends Error {
  override readonly name = "UsageError";
}

/** The CLI's exit codes. Scripts and service managers rely on their values. */
export const EXIT_CODE = {
  done: 0,
  failed: 1,
  wrongUsage: 2,
  /** The worst problem is a warning: the cluster works, but needs attention. */
  degraded: 3,
  /** The worst problem is critical: the cluster cannot accept writes. */
  noQuorum: 4,
  /** EX_CONFIG of sysexits.h. */
  wrongConfiguration: 78,
} as const;

export function exitCodeOf(error: unknown): number {
  // Some flag values are validated only by the agent, which responds with `bad-parameter`.
  if (error instanceof UsageError || isTrivetError(error, "bad-parameter")) return EXIT_CODE.wrongUsage;
  if (error instanceof ConfigError) return EXIT_CODE.wrongConfiguration;
  if (isTrivetError(error) && errorTraits(error.code).blocksStart) return EXIT_CODE.wrongConfiguration;
  return EXIT_CODE.failed;
}

export const JSON_FLAG: FlagSpec = { name: "json", doc: "print the result as JSON" };

/**
 * A command prints only with the functions below. They escape control characters, because any text may have come from a hostile site.
 * An item of a list always stays on one line, so a site cannot forge a line that seems to be about another site.
 */
type Text = string | readonly string[];

/** How a command has ended. `result` is what `--json` prints. */
export interface Output {
  readonly result: unknown;
  readonly text: Text;
  /** Absent on success. */
  readonly exitCode?: number;
}

/** Prints `result` as JSON if --json was given, and `text` otherwise. */
export function printResult(args: ParsedArguments, result: unknown, text: Text): void {
  printLines(args.has("json") ? JSON.stringify(result, null, 2) : text);
}

export function printLines(text: Text): void {
  process.stdout.write(toPrintable(text));
}

/** Like `printLines`, for stderr. */
export function printNote(text: Text): void {
  process.stderr.write(toPrintable(text));
}

/** Prints the user's own data, which a file or a pipe gets unchanged. Returns false if the caller should wait for stdout to drain. */
export function printData(lines: readonly string[]): boolean {
  const text = [...lines, ""].join("\n");
  return process.stdout.write(process.stdout.isTTY ? text.replace(/[^\n\t]+/g, printable) : text);
}

function toPrintable(text: Text): string {
  const lines = typeof text === "string" ? text.split("\n") : text;
  return lines.map((line) => `${printable(line)}\n`).join("");
}
