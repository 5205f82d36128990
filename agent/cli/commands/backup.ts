import { API_FLAG, apisOf } from "../api-flags.ts";
import { clusterApisOf } from "../cluster-apis.ts";
import { type Command, EXIT_CODE, JSON_FLAG, printAnswer } from "../command.ts";
import { apisForAdmin, DATA_FLAG } from "../operator-keys.ts";
import { fetchBackup } from "../whole-database.ts";

export const backupCommand: Command = {
  name: "backup",
  summary: "save all data in a file, as an ordinary SQLite database",
  operands: "FILE",
  operandsMax: 1,
  flags: [
    { name: "sql", doc: "as a list of SQL statements" },
    { name: "noleader", doc: "what this agent has, even if a majority is lost" },
    JSON_FLAG,
    DATA_FLAG,
    API_FLAG,
  ],
  examples: [
    { line: "trivet backup shop.db", does: "replaces an older file once it is complete" },
    { line: "trivet backup --sql - | gzip > shop.sql.gz", does: "- stands for standard output" },
  ],
  async run(given, io) {
    const path = given.operand;
    const wanted = { isSql: given.has("sql"), isOwn: given.has("noleader"), hasKeys: true };
    const apis = wanted.isOwn ? apisOf(given, io.env) : await clusterApisOf(given, io);
    const bytes = await fetchBackup(apisForAdmin(given, io.env, apis), wanted, path, io);
    if (path !== "-") printAnswer(given, io, { path, bytes }, `${path}: ${bytes} bytes`);
    return EXIT_CODE.done;
  },
};
