import { UNIT_MS } from "../../core/config/duration.ts";
import { READ_LEVELS } from "../../core/datastore/sql-service.ts";
import { isReadOnly } from "../../core/store/sql/sql-check.ts";
import { API_FLAG } from "../api-flags.ts";
import { resolveClusterApis } from "../cluster-apis.ts";
import { type Command, parseChoice, type TopLevel, UsageError } from "../command.ts";
import { durationFlag } from "../duration-flag.ts";
import { HranaConnection } from "../sql/hrana-connection.ts";
import { ScriptRunner } from "../sql/script-runner.ts";
import { SqlClient } from "../sql/sql-client.ts";
import { SqlPrompt } from "../sql/sql-prompt.ts";
import { SQL_MODES } from "../sql-mode.ts";

const TIMEOUT = durationFlag({
  name: "timeout",
  doc: "timeout for each statement",
  default: "10s",
  maxMs: 10 * UNIT_MS.m,
});

export const sqlCommand: TopLevel<Command> = {
  name: "sql",
  operands: "[STATEMENT]",
  flags: [
    API_FLAG,
    { name: "mode", placeholder: SQL_MODES.join("|"), doc: "output format (default table)" },
    { name: "json", doc: "print each result as the HTTP API does; overrides --mode" },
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
      "exports a result of any size for a spreadsheet; raw-csv is for programs",
    "trivet sql": "opens a prompt: type help for its commands",
  },
  async run(args) {
    const apis = await resolveClusterApis(args);
    const mode = parseChoice(args, "mode", SQL_MODES) ?? "table";
    const level = parseChoice(args, "level", READ_LEVELS);
    const client = new SqlClient(apis, TIMEOUT.readMs(args), level);
    const shell = { client, connection: new HranaConnection(client), mode, isJson: args.has("json") };
    const [statement] = args.operands;
    if (statement === undefined && process.stdin.isTTY) return new SqlPrompt(shell).run();
    return new ScriptRunner(shell).run(statement);
  },
  async tabulate(args) {
    if (!isReadOnly(args.operand))
      throw new UsageError("With several sites, pass one statement that only reads");
    const client = new SqlClient(
      await resolveClusterApis(args),
      TIMEOUT.readMs(args),
      parseChoice(args, "level", READ_LEVELS),
    );
    const { columns = [], values = [] } = await new HranaConnection(client).runOne(args.operand);
    return { columns, values };
  },
};
