import { API_FLAG } from "../api-flags.ts";
import { clusterApisOf } from "../cluster-apis.ts";
import { type Command, EXIT_CODE, JSON_FLAG, printAnswer } from "../command.ts";
import { Progress } from "../progress.ts";
import { SqlClient } from "../sql/sql-client.ts";

const TIMEOUT_MS = 60_000;

export const importCommand: Command = {
  name: "import",
  summary: "load a CSV file into a table",
  operands: "FILE TABLE",
  operandsMax: 2,
  flags: [JSON_FLAG, API_FLAG],
  examples: [
    {
      line: "trivet import sales.csv sale",
      does: "reads the column names from the first line; creates the table with TEXT columns if needed",
    },
  ],
  async run(given, io) {
    const [path = "", table = ""] = given.operands;
    const client = new SqlClient({
      apis: await clusterApisOf(given, io),
      level: undefined,
      timeoutMs: TIMEOUT_MS,
    });
    const progress = new Progress(io.stderr, "read");
    // Imported lazily, because no other command needs the CSV parser.
    const { importRows } = await import("../sql/import-rows.ts");
    const onRead = (bytes: number): void => progress.add(bytes);
    const rows = await importRows({ path, table, client, onRead }).finally(() => progress.end());
    printAnswer(given, io, { table, rows }, `${table}: ${rows} rows imported`);
    return EXIT_CODE.done;
  },
};
