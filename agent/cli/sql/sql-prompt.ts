import { readFileSync, writeFileSync } from "node:fs";
import { homedir } from "node:os";
import { join } from "node:path";
import { type CompleterResult, createInterface, type Interface } from "node:readline";
import { didYouMean } from "../../config/config-error.ts";
import { systemErrorCode } from "../../platform/files/directory.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { UsageError } from "../command.ts";
import { printable } from "../text-table.ts";
import { SQL_MODES, type SqlMode } from "./sql-mode.ts";
import { type SqlRequest, SqlScript } from "./sql-script.ts";
import { isBlankSql, splitStatements } from "./sql-text.ts";

const PROMPT = "trivet> ";
const PROMPT_MORE = "   ...> ";
/** Kept short, because the terminal accepts no input while a completion waits for the cluster. */
const COMPLETION_TIMEOUT_MS = 2_000;

/** Excludes the internal tables of SQLite and the agent. */
const IS_USERS =
  "tbl_name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND tbl_name NOT LIKE '\\_trivet\\_%' ESCAPE '\\'";
const TABLES = `SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND ${IS_USERS}`;
/** Excludes the columns of views, because a view of a dropped table would fail the whole query. */
const COLUMNS = `SELECT c.name FROM sqlite_schema t, pragma_table_info(t.name) c WHERE t.type = 'table' AND ${IS_USERS}`;

interface SqlPromptOptions {
  /** Executes a request and prints its result. Rejects if `signal` is aborted. */
  readonly run: (request: SqlRequest, mode: SqlMode, signal?: AbortSignal) => Promise<void>;
  /** Resolves with the first column of a query's result. */
  readonly list: (sql: string, signal?: AbortSignal) => Promise<readonly string[]>;
  /** Prints an SQL dump of all data. */
  readonly dump: () => Promise<void>;
  readonly mode: SqlMode;
}

interface DotCommand {
  readonly operand: string;
  readonly does: string;
  readonly run: (prompt: SqlPrompt, operand: string) => Promise<void> | void;
}

/** The sqlite3 shell's dot commands that make sense here. */
const DOT_COMMANDS: Readonly<Record<string, DotCommand>> = {
  ".dump": { operand: "", does: "print all data as SQL", run: (prompt) => prompt.dump() },
  ".help": { operand: "", does: "show this list (also: help)", run: (prompt) => prompt.help() },
  ".mode": {
    operand: SQL_MODES.join("|"),
    does: "set the output format",
    run: (prompt, mode) => prompt.setMode(mode),
  },
  ".quit": {
    operand: "",
    does: "quit (also: exit, Ctrl-D)",
    run: (prompt) => prompt.close(),
  },
  ".schema": {
    operand: "[TABLE]",
    does: "print the CREATE statements",
    run: (prompt, table) => prompt.showSchema(table),
  },
  ".tables": { operand: "", does: "list the tables and views", run: (prompt) => prompt.showTables() },
};

/** No SQL statement begins with one of these aliases. */
const ALIASES: ReadonlyMap<string, string> = new Map([
  ["help", ".help"],
  ["exit", ".quit"],
  ["quit", ".quit"],
  [".exit", ".quit"],
]);

/** The interactive SQL prompt. An error is printed and does not end the session. */
export class SqlPrompt {
  readonly #options: SqlPromptOptions;
  readonly #terminal: Interface;
  readonly #historyPath: string | null;
  #history: readonly string[];
  readonly #script: SqlScript;
  #mode: SqlMode;
  #pending = "";
  #hasQuit = false;
  /** Aborts the running statements. Null while the prompt is idle. */
  #running: AbortController | null = null;

  constructor(options: SqlPromptOptions) {
    this.#options = options;
    this.#mode = options.mode;
    this.#script = new SqlScript((note) => process.stderr.write(`${note}\n`));
    this.#historyPath = historyPathOf();
    this.#history = this.#historyPath === null ? [] : this.#orNote([], readHistory, this.#historyPath);
    this.#terminal = createInterface({
      input: process.stdin,
      output: process.stdout,
      prompt: PROMPT,
      history: [...this.#history],
      historySize: LINES_MAX,
      removeHistoryDuplicates: true,
      completer: (line: string, done: (error: null, result: CompleterResult) => void) =>
        void this.#complete(line).then((result) => done(null, result)),
    });
    this.#terminal.on("history", (history) => {
      this.#history = history;
    });
    this.#terminal.on("SIGINT", () => this.#interrupt());
  }

  /** Resolves when the user quits. */
  async run(): Promise<void> {
    const terminal = this.#terminal;
    terminal.prompt();
    for await (const line of terminal) {
      await this.#take(line).catch((error: unknown) => this.#complain(error));
      if (this.#hasQuit) break;
      terminal.setPrompt(this.#pending === "" ? PROMPT : PROMPT_MORE);
      terminal.prompt();
    }
    try {
      const rest = this.#script.end();
      if (rest !== null) await this.#options.run(rest, this.#mode);
    } catch (error) {
      this.#complain(error);
    }
    if (this.#historyPath !== null) this.#orNote(undefined, writeHistory, this.#historyPath, this.#history);
  }

  close(): void {
    this.#hasQuit = true;
    this.#terminal.close();
  }

  dump(): Promise<void> {
    return this.#options.dump();
  }

  help(): void {
    const width = Math.max(
      ...Object.entries(DOT_COMMANDS).map(([name, { operand }]) => name.length + operand.length),
    );
    for (const [name, { operand, does }] of Object.entries(DOT_COMMANDS))
      process.stdout.write(`${`${name} ${operand}`.padEnd(width + 3)}${does}\n`);
    process.stdout.write("End each SQL statement with a semicolon. Tab completes tables and columns.\n");
  }

  setMode(name: string): void {
    const mode = SQL_MODES.find((each) => each === name);
    if (mode === undefined) throw new UsageError(`.mode must be one of ${SQL_MODES.join(", ")}`);
    this.#mode = mode;
  }

  showTables(): Promise<void> {
    return this.#print(`${TABLES} ORDER BY name`);
  }

  showSchema(table: string): Promise<void> {
    const which = table === "" ? "" : `AND tbl_name = '${table.replaceAll("'", "''")}' COLLATE NOCASE`;
    return this.#print(
      `SELECT sql || ';' FROM sqlite_schema WHERE sql IS NOT NULL AND ${IS_USERS} ${which} ORDER BY rowid`,
    );
  }

  async #print(query: string): Promise<void> {
    const lines = await this.#options.list(query);
    process.stdout.write(lines.map((line) => `${line}\n`).join(""));
  }

  /** Offers nothing if the cluster does not respond: the next statement will report why. */
  async #complete(line: string): Promise<CompleterResult> {
    // The client handles one request at a time.
    if (this.#running !== null) return [[], line];
    return completeNames(`${this.#pending}${line}`, async (what) => {
      const query = `${what === "tables" ? TABLES : `${TABLES} UNION ${COLUMNS}`} ORDER BY 1`;
      const names = await this.#options
        .list(query, AbortSignal.timeout(COMPLETION_TIMEOUT_MS))
        .catch(() => []);
      // Drop names that contain terminal control characters.
      return names.filter((name) => printable(name) === name);
    });
  }

  async #take(line: string): Promise<void> {
    const [, word = "", after = ""] = /^\s*(\.?\w+)(.*)$/.exec(line) ?? [];
    const name = ALIASES.get(word.toLowerCase()) ?? word;
    if (this.#pending === "" && name.startsWith("."))
      return this.#runDotCommand(name, after.replace(/;\s*$/, "").trim());
    const { statements, rest } = splitStatements(`${this.#pending}${line}\n`);
    this.#pending = isBlankSql(rest) ? "" : rest;
    const running = new AbortController();
    this.#running = running;
    for (const sql of statements)
      if (!running.signal.aborted)
        await this.#run(sql, running.signal).catch((error: unknown) => this.#complain(error));
    this.#running = null;
  }

  /** A transaction cannot span requests, so its statements are queued until COMMIT. */
  async #run(sql: string, signal: AbortSignal): Promise<void> {
    const request = this.#script.take(sql);
    const { awaited } = this.#script;
    if (request?.part !== undefined) throw tooLongToType();
    if (request !== null) await this.#options.run(request, this.#mode, signal);
    else process.stdout.write(awaited === null ? "nothing to execute\n" : `queued until ${awaited}\n`);
  }

  async #runDotCommand(name: string, operand: string): Promise<void> {
    const command = DOT_COMMANDS[name];
    if (command === undefined)
      throw new UsageError(
        `unknown command ${name}${didYouMean(name, Object.keys(DOT_COMMANDS)) || "; see .help"}`,
      );
    await command.run(this, operand);
  }

  /** Handles Ctrl-C with the first action that applies: abort the statement, clear the input, discard the transaction, or quit. */
  #interrupt(): void {
    if (this.#running !== null) {
      process.stdout.write("\n");
      this.#running.abort();
      return;
    }
    const terminal = this.#terminal;
    const isTyping = this.#pending !== "" || terminal.line !== "";
    const { awaited } = this.#script;
    if (!isTyping && awaited === null) {
      terminal.close();
      return;
    }
    if (!isTyping) this.#script.forget();
    this.#pending = "";
    process.stdout.write(isTyping ? "\n" : "\nTransaction discarded.\n");
    terminal.setPrompt(PROMPT);
    // Clear the current line by sending Ctrl-U.
    terminal.write(null, { ctrl: true, name: "u" });
    terminal.prompt();
  }

  #complain(error: unknown): void {
    process.stderr.write(`${messageOf(error)}\n`);
  }

  /** Runs `act`. On an error, prints it and returns `otherwise`, because a broken history file must not block the prompt. */
  #orNote<Args extends readonly unknown[], Result>(
    otherwise: Result,
    act: (...args: Args) => Result,
    ...args: Args
  ): Result {
    try {
      return act(...args);
    } catch (error) {
      this.#complain(`Cannot access the history file: ${messageOf(error)}`);
      return otherwise;
    }
  }
}

function tooLongToType(): TrivetError {
  return new TrivetError(
    "too-large",
    "The transaction is too large for the prompt and was not applied. Run it from a file: `trivet sql < FILE`.",
  );
}

const LINES_MAX = 1_000;

/** Returns the path of the history file. TRIVET_HISTORY overrides it, and an empty value disables the history (null). */
function historyPathOf(): string | null {
  return (process.env["TRIVET_HISTORY"] ?? join(homedir(), ".trivet_history")) || null;
}

/** Returns the history newest first, as readline expects. Throws file system errors. */
function readHistory(path: string): string[] {
  try {
    return readFileSync(path, "utf8").split("\n").filter(Boolean).reverse();
  } catch (error) {
    if (systemErrorCode(error) === "ENOENT") return [];
    throw error;
  }
}

/** Only the owner can read the file, because statements may contain secrets. Throws file system errors. */
function writeHistory(path: string, newestFirst: readonly string[]): void {
  const lines = newestFirst.slice(0, LINES_MAX).reverse();
  writeFileSync(path, lines.map((line) => `${line}\n`).join(""), { mode: 0o600 });
}

/** The name that is being typed at the end of a text, with its opening quote if it has one. */
const LAST_WORD = /"?[\p{L}\p{N}_$]*$/u;
const PLAIN_NAME = /^[\p{L}_][\p{L}\p{N}_$]*$/u;
/** The keywords that SQLite never accepts as an unquoted name. */
const RESERVED = new Set(
  `add all alter and as autoincrement between case check collate commit constraint create default deferrable delete distinct drop else escape
  except exists foreign from group having in index insert intersect into is isnull join limit not nothing notnull null on or order primary
  references returning select set table then to transaction union unique update using values when where`.split(
    /\s+/,
  ),
);
const BEFORE_TABLE = /(?:\b(?:FROM|JOIN|INTO|UPDATE|TABLE)|^\.schema)\s+$/i;

/** Completes the last word of `text`, ignoring case, in readline's format. `list` fetches the candidate names. */
export async function completeNames(
  text: string,
  list: (what: "tables" | "tables and columns") => Promise<readonly string[]>,
): Promise<CompleterResult> {
  const { 0: word = "", index } = LAST_WORD.exec(text) ?? {};
  const names = await list(BEFORE_TABLE.test(text.slice(0, index)) ? "tables" : "tables and columns");
  const isQuoted = word.startsWith('"');
  const prefix = word.slice(isQuoted ? 1 : 0).toLowerCase();
  const matches = names
    .filter((name) => name.toLowerCase().startsWith(prefix))
    .map((name) => (isQuoted || needsQuotes(name) ? `"${name.replaceAll('"', '""')}"` : name));
  return [matches, word];
}

function needsQuotes(name: string): boolean {
  return !PLAIN_NAME.test(name) || RESERVED.has(name.toLowerCase());
}
