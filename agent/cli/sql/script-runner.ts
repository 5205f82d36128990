import { isPlainInsert, notUtf8 } from "../../core/datastore/split-script.ts";
import { checkStatement } from "../../core/store/sql/sql-check.ts";
import { readSqlShape } from "../../core/store/sql/sql-shape.ts";
import { parseControl } from "../../core/store/sql/transaction-sql.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { printNote, UsageError } from "../command.ts";
import { HranaConnection } from "./hrana-connection.ts";
import { ScriptDatabase } from "./local-sqlite.ts";
import { isFrame, type SqlRequest, SqlScript } from "./sql-script.ts";
import { printOwn, printResults, runAndPrint, type SqlShell } from "./sql-shell.ts";
import { isBlankSql, StatementSplitter, splitStatements } from "./sql-text.ts";

/** Executes a script of any size and stops at the first error. */
export class ScriptRunner {
  readonly #shell: SqlShell;
  readonly #script = new SqlScript(printNote);
  /** The line on which the current statement ends, or 0 if no line applies. */
  #line = 0;
  /**
   * A DROP TABLE that is held back until the next statement is known. If the next statement renames a table, both run in one transaction.
   * This lets a migration replace a table that foreign keys refer to.
   */
  #drop: string | null = null;
  /** INSERTs from the same chunk of input, which are sent as one batch. */
  #rows: { readonly request: SqlRequest; readonly line: number }[] = [];
  /** True once any write has been applied. */
  #hasWritten = false;
  /** A local database in which the current transaction runs if it is too large for one request. Null otherwise. */
  #database: ScriptDatabase | null = null;

  constructor(shell: SqlShell) {
    this.#shell = shell;
  }

  /** Runs `text`, or stdin if there is no text. Rejects with the first error and its line number. Earlier commits remain applied. */
  async run(text?: string): Promise<void> {
    try {
      await (text === undefined ? this.#takeInput() : this.#takeText(text));
      await this.#flush();
      this.#line = 0;
      await this.#take(null);
      await this.#execute(this.#script.end());
      await this.#flush();
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      const where = this.#line < 2 ? "" : `Near line ${this.#line}: `;
      const rest = this.#hasWritten ? "\nWrites committed before this error remain applied." : "";
      throw new TrivetError(error.code, `${where}${error.message}${rest}`, { cause: error });
    } finally {
      await this.#database?.remove();
    }
  }

  async #takeInput(): Promise<void> {
    const splitter = new StatementSplitter();
    let count = 0;
    for await (const lines of readLines(process.stdin)) {
      for (const line of lines) {
        count += 1;
        this.#line = count;
        for (const sql of splitter.take(line)) await this.#take(sql);
      }
      // Flush now, because the next chunk of input may be slow to arrive.
      await this.#flush();
    }
    if (!isBlankSql(splitter.rest)) await this.#take(splitter.rest.trim());
  }

  async #takeText(text: string): Promise<void> {
    const { statements, rest } = splitStatements(text);
    for (const sql of [...statements, rest]) if (!isBlankSql(sql)) await this.#take(sql);
  }

  /** Handles the next statement. `sql` is null at the end of the script. */
  async #take(sql: string | null): Promise<void> {
    const [dotCommand] = /(?<=^\s*)\.[a-z]+/.exec(sql ?? "") ?? [];
    if (dotCommand !== undefined)
      throw new UsageError(
        `${dotCommand} only works at the interactive prompt: run \`trivet sql\` without a statement`,
      );
    const isOneByOne = !this.#script.isCollecting;
    const before = this.#drop === null ? [] : [this.#drop];
    this.#drop = null;
    const next = sql === null ? [] : [sql];
    const isRenamingAfterDrop = before.length > 0 && next.some(isRenaming);
    if (!isRenamingAfterDrop && isOneByOne && next.some(isDropTable)) this.#drop = next.pop() ?? null;
    const all = isRenamingAfterDrop ? ["BEGIN", ...before, ...next, "COMMIT"] : [...before, ...next];
    for (const each of all) await this.#execute(this.#script.take(each, this.#line));
  }

  async #execute(request: SqlRequest | null): Promise<void> {
    if (request === null) return;
    const { statements, isTransaction, part } = request;
    // With --json, each statement needs a response of its own.
    if (!isTransaction && !this.#shell.isJson && statements.every(isPlainInsert)) {
      this.#rows.push({ request, line: this.#line });
      return;
    }
    await this.#flush();
    if (part !== undefined) return this.#runLong(request);
    if (request.isInteractive) return this.#runInteractive(statements);
    try {
      await this.#runOne(request);
    } catch (error) {
      // If the transaction exceeds a request's limits, run it locally and upload the result.
      if (!isTransaction || !isTrivetError(error, "too-large")) throw error;
      await this.#runLong(request);
    }
  }

  async #flush(): Promise<void> {
    const rows = this.#rows;
    this.#rows = [];
    const statements = rows.flatMap(({ request }) => request.statements);
    const results = rows.length > 1 && (await this.#shell.client.runTogether(statements));
    if (results) {
      printResults(results, this.#shell.mode);
      this.#hasWritten = true;
      return;
    }
    const current = this.#line;
    for (const { request, line } of rows) {
      this.#line = line;
      await this.#runOne(request);
    }
    this.#line = current;
  }

  async #runOne(request: SqlRequest): Promise<void> {
    await runAndPrint(this.#shell, request);
    this.#hasWritten ||= request.statements.some((sql) => {
      const check = checkStatement(sql);
      return check.ok && !check.isReadOnly;
    });
  }

  async #runInteractive(statements: readonly string[]): Promise<void> {
    const connection = new HranaConnection(this.#shell.client);
    const results = await connection.run(statements).finally(() => connection.rollBack());
    printOwn(
      this.#shell,
      results.filter((_, nth) => !isFrame(statements[nth] ?? "")),
    );
    this.#hasWritten ||= statements.some((sql) => parseControl(sql)?.kind === "commit");
  }

  async #runLong({ statements, lines = [], part }: SqlRequest): Promise<void> {
    const { client } = this.#shell;
    if (this.#database === null) {
      this.#database = await ScriptDatabase.create(client.apis);
    }
    for (const [nth, sql] of statements.entries()) {
      this.#line = lines[nth] ?? this.#line;
      this.#database.run(sql);
    }
    if (part === "more") return;
    this.#line = 0;
    printOwn(this.#shell, [{ rows_affected: await this.#database.send(client.apis) }]);
    this.#hasWritten = true;
    await this.#database.remove();
    this.#database = null;
  }
}

function isDropTable(sql: string): boolean {
  const { verb, tokens } = readSqlShape(sql, 3);
  return verb === "DROP" && tokens.keyword(1) === "TABLE";
}

function isRenaming(sql: string): boolean {
  return /\brename\s+to\b/i.test(sql) && readSqlShape(sql, 3).verb === "ALTER";
}

/**
 * Yields the complete lines of each input chunk with their original line endings. readline would normalize the endings, even
 * inside string literals.
 */
async function* readLines(input: AsyncIterable<Buffer>): AsyncGenerator<readonly string[], void> {
  let line = "";
  for await (const piece of decodeChunks(input)) {
    const lines: string[] = [];
    for (const part of piece.split(/(?<=\n)/)) {
      line += part;
      if (!part.endsWith("\n")) continue;
      lines.push(line);
      line = "";
    }
    yield lines;
  }
  if (line !== "") yield [line];
}

async function* decodeChunks(input: AsyncIterable<Buffer>): AsyncGenerator<string, void> {
  const decoder = new TextDecoder("utf-8", { fatal: true });
  try {
    for await (const bytes of input) yield decoder.decode(bytes, { stream: true });
    yield decoder.decode();
  } catch (error) {
    throw error instanceof TypeError ? notUtf8(error) : error;
  }
}
