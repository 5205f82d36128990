import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { isPlainInsert, notUtf8 } from "../../replica/split-script.ts";
import { checkStatement } from "../../store/sql/sql-check.ts";
import { readSqlShape } from "../../store/sql/sql-shape.ts";
import type { ApiAddress } from "../api-flags.ts";
import { UsageError } from "../command.ts";
import type { ScriptDatabase } from "./local-sqlite.ts";
import { type SqlRequest, SqlScript } from "./sql-script.ts";
import { isBlankSql, StatementSplitter, splitStatements } from "./sql-text.ts";

interface ScriptRunnerOptions {
  readonly apis: readonly ApiAddress[];
  /** Executes a request and prints its result. */
  readonly run: (request: SqlRequest) => Promise<void>;
  /** Executes independent INSERTs as one batch. Resolves with false if any is refused, and then none is applied. Null disables batching. */
  readonly runRows: ((statements: readonly string[]) => Promise<boolean>) | null;
  /** Prints the row count of a transaction that was too large for one request. */
  readonly printRows: (count: number) => void;
}

/** Executes a script of any size and stops at the first error. */
export class ScriptRunner {
  readonly #options: ScriptRunnerOptions;
  readonly #script: SqlScript;
  /** The line on which the current statement ends, or 0 if no line applies. */
  #line = 0;
  /**
   * A DROP TABLE is held back until the next statement. If that is a table rename, both run in one transaction, so that rows
   * which refer to the dropped table can stay.
   */
  #drop: string | null = null;
  /** INSERTs from the same chunk of input, which are sent as one batch. */
  #rows: { readonly request: SqlRequest; readonly line: number }[] = [];
  /** True once any write has been applied. */
  #hasWritten = false;
  /** The local database for the current transaction, if that is too large for one request. */
  #database: ScriptDatabase | null = null;

  constructor(options: ScriptRunnerOptions) {
    this.#options = options;
    this.#script = new SqlScript((note) => process.stderr.write(`${note}\n`));
  }

  /** Runs the script on stdin. Rejects with the first error and its line. Transactions committed before the error remain applied. */
  async runInput(): Promise<void> {
    await this.#run(async () => {
      const splitter = new StatementSplitter();
      let count = 0;
      for await (const lines of linesOf(process.stdin)) {
        for (const line of lines) {
          count += 1;
          this.#line = count;
          for (const sql of splitter.take(line)) await this.#take(sql);
        }
        // Flush now, because the next chunk of input may be slow to arrive.
        await this.#flush();
      }
      if (!isBlankSql(splitter.rest)) await this.#take(splitter.rest.trim());
    });
  }

  async runText(text: string): Promise<void> {
    await this.#run(async () => {
      const { statements, rest } = splitStatements(text);
      for (const sql of [...statements, rest]) if (!isBlankSql(sql)) await this.#take(sql);
    });
  }

  async #run(takeAll: () => Promise<void>): Promise<void> {
    try {
      await takeAll();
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

  /** `sql` is null at the end of the script. */
  async #take(sql: string | null): Promise<void> {
    const [dotCommand] = /(?<=^\s*)\.[a-z]+/.exec(sql ?? "") ?? [];
    if (dotCommand !== undefined)
      throw new UsageError(
        `${dotCommand} only works at the interactive prompt: run \`trivet sql\` without a statement`,
      );
    const isOneByOne = this.#script.awaited === null;
    const before = this.#drop === null ? [] : [this.#drop];
    this.#drop = null;
    const next = sql === null ? [] : [sql];
    const isNaming = before.length > 0 && next.some(isRenaming);
    if (!isNaming && isOneByOne && next.some(isDropTable)) this.#drop = next.pop() ?? null;
    const all = isNaming ? ["BEGIN", ...before, ...next, "COMMIT"] : [...before, ...next];
    for (const each of all) await this.#execute(this.#script.take(each, this.#line));
  }

  async #execute(request: SqlRequest | null): Promise<void> {
    if (request === null) return;
    const { statements, isTransaction, part } = request;
    if (!isTransaction && this.#options.runRows !== null && statements.every(isPlainInsert)) {
      this.#rows.push({ request, line: this.#line });
      return;
    }
    await this.#flush();
    if (part !== undefined) return this.#runLong(request);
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
    if (rows.length > 1 && (await this.#options.runRows?.(statements))) {
      this.#hasWritten = true;
      return;
    }
    for (const { request, line } of rows) {
      this.#line = line;
      await this.#runOne(request);
    }
  }

  async #runOne(request: SqlRequest): Promise<void> {
    await this.#options.run(request);
    this.#hasWritten ||= request.statements.some((sql) => {
      const check = checkStatement(sql);
      return check.ok && !check.isReadOnly;
    });
  }

  async #runLong({ statements, lines = [], part }: SqlRequest): Promise<void> {
    const { apis, printRows } = this.#options;
    if (this.#database === null) {
      // Imported lazily, because most scripts do not need a local SQLite.
      const { ScriptDatabase } = await import("./local-sqlite.ts");
      this.#database = await ScriptDatabase.create(apis);
    }
    for (const [nth, sql] of statements.entries()) {
      this.#line = lines[nth] ?? this.#line;
      this.#database.run(sql);
    }
    if (part === "more") return;
    this.#line = 0;
    printRows(await this.#database.send(apis));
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
async function* linesOf(input: AsyncIterable<Buffer>): AsyncGenerator<readonly string[], void> {
  let line = "";
  for await (const piece of textOf(input)) {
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

async function* textOf(input: AsyncIterable<Buffer>): AsyncGenerator<string, void> {
  const decoder = new TextDecoder("utf-8", { fatal: true });
  try {
    for await (const bytes of input) yield decoder.decode(bytes, { stream: true });
    yield decoder.decode();
  } catch (error) {
    throw error instanceof TypeError ? notUtf8(error) : error;
  }
}
