import { readFileSync, statSync, writeFileSync } from "node:fs";
import { homedir } from "node:os";
import { join } from "node:path";
import { type CompleterResult, createInterface, type Interface } from "node:readline";
import { didYouMean } from "../../core/config/config-error.ts";
import { quoteName, quoteText } from "../../core/store/sql/sql-tokens.ts";
import { printable } from "../../platform/text/text.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import { printData, printLines, printNote, UsageError } from "../command.ts";
import { SQL_MODES, type SqlMode } from "../sql-mode.ts";
import { fetchBackup } from "../whole-database.ts";
import { HranaConnection } from "./hrana-connection.ts";
import { ScriptSplitter } from "./read-script.ts";
import { runAndPrint, type SqlShell } from "./sql-shell.ts";

const PROMPT = "trivet> ";
/** As in psql, an asterisk marks an open transaction. */
const PROMPT_IN_TRANSACTION = "trivet*> ";
const PROMPT_MORE = "   ...> ";
const ROLLED_BACK = "The transaction was rolled back.";
/** Kept short, because the terminal accepts no input while a completion waits for the cluster. */
const COMPLETION_TIMEOUT_MS = 2_000;

/** An SQL condition that excludes the internal tables of SQLite and of the agent. */
const IS_USERS =
  "tbl_name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND tbl_name NOT LIKE '\\_trivet\\_%' ESCAPE '\\'";
const TABLES = `SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND ${IS_USERS}`;
/** Selects the column names of tables. It skips views, because a view that refers to a dropped table would fail the whole query. */
const COLUMNS = `SELECT c.name FROM sqlite_schema t, pragma_table_info(t.name) c WHERE t.type = 'table' AND ${IS_USERS}`;

/** The sqlite3 shell's dot commands that make sense here. */
const DOT_COMMANDS: readonly (readonly [name: string, operand: string, does: string])[] = [
  [".dump", "", "print all data as SQL"],
  [".help", "", "show this list (also: help)"],
  [".mode", SQL_MODES.join("|"), "set the output format"],
  [".quit", "", "quit (also: exit, Ctrl-D)"],
  [".schema", "[TABLE]", "print the CREATE statements"],
  [".tables", "", "list the tables and views"],
];

/** Alternative spellings of dot commands. They are unambiguous, because no SQL statement begins with one of these words. */
const ALIASES: ReadonlyMap<string, string> = new Map([
  ["help", ".help"],
  ["exit", ".quit"],
  ["quit", ".quit"],
  [".exit", ".quit"],
]);

/** The interactive SQL prompt. An error is printed and does not end the session. */
export class SqlPrompt {
  #shell: SqlShell;
  readonly #terminal: Interface;
  #history: readonly string[] = readHistory();
  readonly #connection: HranaConnection;
  #pending = "";
  #hasQuit = false;
  /** Aborts the running statements. Null while the prompt is idle. */
  #running: AbortController | null = null;

  constructor(shell: SqlShell) {
    this.#shell = shell;
    this.#connection = shell.connection;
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
    this.#terminal.on("SIGINT", () => void this.#interrupt());
  }

  /** Resolves when the user quits. */
  async run(): Promise<void> {
    const terminal = this.#terminal;
    terminal.prompt();
    for await (const line of terminal) {
      await this.#take(line).catch(printError);
      if (this.#hasQuit) break;
      terminal.setPrompt(this.#prompt);
      terminal.prompt();
    }
    if (this.#connection.isInTransaction) printNote(ROLLED_BACK);
    await this.#connection.rollBack();
    writeHistory(this.#history);
  }

  get #prompt(): string {
    if (this.#pending !== "") return PROMPT_MORE;
    return this.#connection.isInTransaction ? PROMPT_IN_TRANSACTION : PROMPT;
  }

  /** Resolves with the first column of a query's result. It has its own connection, so that a timeout cannot end the user's transaction. */
  async #list(sql: string, signal?: AbortSignal): Promise<readonly string[]> {
    const { values = [] } = await new HranaConnection(this.#shell.client).runOne(sql, signal);
    return values.map(([value]) => String(value));
  }

  /** Handles tab completion. If the cluster does not respond, it offers nothing and leaves the error for the next statement to report. */
  async #complete(line: string): Promise<CompleterResult> {
    // Offer no completions while a statement is running, because the client handles one request at a time.
    if (this.#running !== null) return [[], line];
    return completeNames(`${this.#pending}${line}`, async (what) => {
      const query = `${what === "tables" ? TABLES : `${TABLES} UNION ${COLUMNS}`} ORDER BY 1`;
      const names = await this.#list(query, AbortSignal.timeout(COMPLETION_TIMEOUT_MS)).catch(() => []);
      // Drop names that contain terminal control characters.
      return names.filter((name) => printable(name) === name);
    });
  }

  async #take(line: string): Promise<void> {
    const [, word = "", after = ""] = /^\s*(\.?\w+)(.*)$/.exec(line) ?? [];
    const name = ALIASES.get(word.toLowerCase()) ?? word;
    if (this.#pending === "" && name.startsWith("."))
      return this.#runDotCommand(name, after.replace(/;\s*$/, "").trim());
    const splitter = new ScriptSplitter();
    const statements = splitter.add(`${this.#pending}${line}\n`);
    this.#pending = splitter.isWithinStatement ? splitter.rest : "";
    const running = new AbortController();
    this.#running = running;
    for (const { sql } of statements)
      if (!running.signal.aborted) await runAndPrint(this.#shell, sql, running.signal).catch(printError);
    this.#running = null;
  }

  async #runDotCommand(name: string, operand: string): Promise<void> {
    if (name === ".dump") await fetchBackup(this.#shell.client.apis, { isSql: true }, "-");
    else if (name === ".help") printLines(helpLines());
    else if (name === ".mode") this.#shell = { ...this.#shell, mode: parseMode(operand) };
    else if (name === ".schema") printData(await this.#list(schemaQuery(operand)));
    else if (name === ".tables") printLines(await this.#list(`${TABLES} ORDER BY name`));
    else if (name === ".quit") {
      this.#hasQuit = true;
      this.#terminal.close();
    } else {
      const names = DOT_COMMANDS.map(([known]) => known);
      throw new UsageError(`unknown command ${name}${didYouMean(name, names) || "; see .help"}`);
    }
  }

  /** Handles Ctrl-C with the first action that applies: abort the statement, clear the input, roll back, or quit. */
  async #interrupt(): Promise<void> {
    if (this.#running !== null) {
      process.stdout.write("\n");
      this.#running.abort();
      return;
    }
    const terminal = this.#terminal;
    const isTyping = this.#pending !== "" || terminal.line !== "";
    if (!isTyping && !this.#connection.isInTransaction) {
      terminal.close();
      return;
    }
    if (!isTyping) await this.#connection.rollBack();
    this.#pending = "";
    process.stdout.write(isTyping ? "\n" : `\n${ROLLED_BACK}\n`);
    terminal.setPrompt(this.#prompt);
    // Clear the current line by sending Ctrl-U.
    terminal.write(null, { ctrl: true, name: "u" });
    terminal.prompt();
  }
}

function helpLines(): readonly string[] {
  const width = Math.max(...DOT_COMMANDS.map(([name, operand]) => name.length + operand.length));
  return [
    ...DOT_COMMANDS.map(([name, operand, does]) => `${`${name} ${operand}`.padEnd(width + 3)}${does}`),
    "End each SQL statement with a semicolon. Tab completes tables and columns.",
  ];
}

function parseMode(name: string): SqlMode {
  const mode = SQL_MODES.find((each) => each === name);
  if (mode === undefined) throw new UsageError(`.mode must be one of ${SQL_MODES.join(", ")}`);
  return mode;
}

/** Returns the query for the schema of `table`, or of all tables if `table` is empty. */
function schemaQuery(table: string): string {
  const which = table === "" ? "" : `AND tbl_name = ${quoteText(table)} COLLATE NOCASE`;
  return `SELECT sql || ';' FROM sqlite_schema WHERE sql IS NOT NULL AND ${IS_USERS} ${which} ORDER BY rowid`;
}

function printError(error: unknown): void {
  printNote(messageOf(error));
}

const LINES_MAX = 1_000;

/**
 * Calls `access` with the path of the history file. Does nothing if TRIVET_HISTORY is empty, which disables the history. An error is
 * printed rather than thrown, because a broken history file must not block the prompt.
 */
function withHistoryFile<T>(access: (path: string) => T): T | undefined {
  try {
    const path = process.env["TRIVET_HISTORY"] ?? join(homedir(), ".trivet_history");
    return path === "" ? undefined : access(path);
  } catch (error) {
    printError(`Cannot access the history file: ${messageOf(error)}`);
    return undefined;
  }
}

/** Returns the history newest first, as readline expects. */
function readHistory(): string[] {
  const text = withHistoryFile(
    (path) => statSync(path, { throwIfNoEntry: false }) && readFileSync(path, "utf8"),
  );
  return (text ?? "").split("\n").filter(Boolean).reverse();
}

/** Saves the history in a file that only its owner can read, because statements may contain secrets. */
function writeHistory(newestFirst: readonly string[]): void {
  const lines = newestFirst.slice(0, LINES_MAX).map((line) => `${line}\n`);
  withHistoryFile((path) => writeFileSync(path, lines.reverse().join(""), { mode: 0o600 }));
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

/** Returns the completions for the last word of `text`, in readline's format. Case is ignored. `list` fetches the candidate names. */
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
    .map((name) => (isQuoted || needsQuotes(name) ? quoteName(name) : name));
  return [matches, word];
}

function needsQuotes(name: string): boolean {
  return !PLAIN_NAME.test(name) || RESERVED.has(name.toLowerCase());
}
