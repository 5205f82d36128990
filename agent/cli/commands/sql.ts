import { once } from "node:events";
import { UNIT_MS } from "../../config/duration.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { READ_LEVELS } from "../../replica/sql-service.ts";
import { offsetAt } from "../../store/data/time-zone.ts";
import { API_FLAG, type ApiAddress, apisOf } from "../api-flags.ts";
import { clusterApisOf } from "../cluster-apis.ts";
import { type Command, JSON_FLAG, parseChoice, printAnswer } from "../command.ts";
import { durationFlag } from "../duration-flag.ts";
import { ScriptRunner } from "../sql/script-runner.ts";
import { fetchTimeZone, SqlClient } from "../sql/sql-client.ts";
import { formatAnswer, SQL_MODES, type SqlAnswer, type SqlMode } from "../sql/sql-mode.ts";
import { SqlPrompt } from "../sql/sql-prompt.ts";
import type { SqlRequest } from "../sql/sql-script.ts";
import { printable } from "../text-table.ts";
import { Progress } from "../transfer.ts";
import { fetchBackup } from "../whole-database.ts";

const TIMEOUT = durationFlag({
  name: "timeout",
  doc: "timeout for each statement",
  default: "10s",
  maxMs: 10 * UNIT_MS.m,
});

export const sqlCommand: Command = {
  name: "sql",
  summary: "run SQL on the cluster, from the command line, standard input or a prompt",
  operands: "[STATEMENT]",
  flags: [
    API_FLAG,
    { name: "mode", placeholder: SQL_MODES.join("|"), doc: "output format (default table)" },
    { name: "json", doc: "print the API's JSON response to each statement; overrides --mode" },
    {
      name: "level",
      placeholder: READ_LEVELS.join("|"),
      doc: "read consistency level (default linearizable)",
    },
    TIMEOUT,
  ],
  examples: {
    'trivet sql "SELECT * FROM sale ORDER BY id DESC LIMIT 5"': "runs one statement",
    "trivet sql < schema.sql": "runs a script, and stops at the first error",
    "sqlite3 old.db .dump | trivet sql": "loads a dump of any size; each transaction is atomic",
    'trivet sql --mode csv "SELECT * FROM sale" > sales.csv':
      "exports a result of any size as CSV, with a header line",
    "trivet sql": "opens a prompt: type help for its commands",
  },
  async run(given) {
    const apis = await clusterApisOf(given);
    const mode = parseChoice(given, "mode", SQL_MODES) ?? "table";
    const client = new SqlClient({
      apis,
      level: parseChoice(given, "level", READ_LEVELS),
      timeoutMs: TIMEOUT.readMs(given),
    });
    const run = async (request: SqlRequest, inMode = mode, signal?: AbortSignal): Promise<void> => {
      try {
        const { answers, text } = await client.run(request, signal);
        if (given.has("json")) process.stdout.write(`${text.trimEnd()}\n`);
        else printAnswers(answers.slice(request.repeated), inMode);
      } catch (error) {
        const [sql = "", ...more] = request.statements;
        if (!isTrivetError(error, "result-too-large") || more.length > 0) throw error;
        if (inMode !== "csv")
          throw new TrivetError(error.code, `${error.message} Use --mode csv to get the full result.`, {
            cause: error,
          });
        await printAll(sql, apis);
      }
    };

    const [operand] = given.operands;
    if (operand === undefined && process.stdin.isTTY) {
      return new SqlPrompt({
        mode,
        run,
        list: async (sql, signal) => {
          const { answers } = await client.run({ statements: [sql], isTransaction: false }, signal);
          return answers.flatMap(({ values = [] }) => values.map(([value]) => String(value)));
        },
        dump: async () => void (await fetchBackup(apis, { isSql: true, isOwn: false }, "-")),
      }).run();
    }
    const print = (answers: readonly SqlAnswer[]): void => printAnswers(answers, mode);
    const script = new ScriptRunner({
      apis,
      run,
      runRows: given.has("json")
        ? null
        : async (statements) => {
            const answers = await client.runTogether(statements);
            print(answers ?? []);
            return answers !== null;
          },
      printRows: (count) => {
        const answer = { rows_affected: count };
        if (given.has("json")) process.stdout.write(`${JSON.stringify({ results: [answer] })}\n`);
        else print([answer]);
      },
    });
    await (operand === undefined ? script.runInput() : script.runText(operand));
  },
};

function printAnswers(answers: readonly SqlAnswer[], mode: SqlMode): void {
  const lines = answers.flatMap((answer) => formatAnswer(answer, mode));
  process.stdout.write(lines.map((line) => `${line}\n`).join(""));
}

/** Streams a result of any size as CSV. A table is not possible, because it needs the column widths in advance. */
async function printAll(sql: string, apis: readonly ApiAddress[]): Promise<void> {
  // Imported lazily, because most commands do not need SQLite.
  const { querySnapshot } = await import("../sql/local-sqlite.ts");
  let titles = 0;
  for await (const answer of querySnapshot(sql, apis)) {
    const lines = formatAnswer(answer, "csv").slice(titles);
    titles = 1;
    const isTaken = process.stdout.write(lines.map((line) => `${line}\n`).join(""));
    if (!isTaken) await once(process.stdout, "drain");
  }
}

const IMPORT_TIMEOUT_MS = 60_000;

export const importCommand: Command = {
  name: "import",
  summary: "load a CSV file into a table",
  operands: "FILE TABLE",
  flags: [JSON_FLAG, API_FLAG],
  examples: {
    "trivet import sales.csv sale":
      "reads the column names from the first line; creates the table with TEXT columns if needed",
  },
  async run(given) {
    const [path = "", table = ""] = given.operands;
    const client = new SqlClient({
      apis: await clusterApisOf(given),
      timeoutMs: IMPORT_TIMEOUT_MS,
    });
    const progress = new Progress("read");
    // Imported lazily, because no other command needs the CSV parser.
    const { importRows } = await import("../sql/import-rows.ts");
    const onRead = (bytes: number): void => progress.add(bytes);
    const rows = await importRows({ path, table, client, onRead }).finally(() => progress.end());
    printAnswer(given, { table, rows }, `${table}: ${rows} rows imported`);
  },
};

export const timeZoneCommand: Command = {
  name: "time-zone",
  summary: "show the time zone for 'localtime' in SQL (change it with the time-zone setting)",
  flags: [JSON_FLAG, API_FLAG],
  async run(given) {
    const zone = await fetchTimeZone(apisOf(given));
    const local = new Date(Date.now() + 1_000 * offsetAt(zone, Date.now() / 1_000));
    const now = local.toISOString().slice(0, 19).replace("T", " ");
    const { name, tzdata } = zone;
    printAnswer(given, { name, tzdata, now }, `${printable(name)}, local time ${now}`);
  },
};
