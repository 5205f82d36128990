import { count } from "../../platform/text/count.ts";
import { API_FLAG } from "../api-flags.ts";
import { resolveClusterApis } from "../cluster-apis.ts";
import { type Command, JSON_FLAG, printResult, type TopLevel } from "../command.ts";
import { importRows } from "../sql/import-rows.ts";
import { SqlClient } from "../sql/sql-client.ts";
import { CSV_FLAGS, parseCsvFormat } from "../tables/csv-flags.ts";

const IMPORT_TIMEOUT_MS = 60_000;

export const importCommand: TopLevel<Command> = {
  name: "import",
  operands: "FILE TABLE",
  flags: [JSON_FLAG, API_FLAG, ...CSV_FLAGS],
  examples: {
    "trivet import sales.csv sale": "checks the whole file first; creates the table if needed",
  },
  async run(args) {
    const [path = "", table = ""] = args.operands;
    const format = parseCsvFormat(args);
    const client = new SqlClient(await resolveClusterApis(args), IMPORT_TIMEOUT_MS);
    const rows = await importRows({ path, table, format }, client);
    printResult(args, { table, rows }, `${table}: ${count(rows, "row")} imported`);
  },
};
