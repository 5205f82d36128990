import { createServer } from "node:http";
import { DatabaseSync } from "node:sqlite";
import { json } from "node:stream/consumers";

/**
 * The floor: the least that a server in Node can do, with native SQLite, one durable copy and no checks. A POST runs rqlite's statements in
 * one transaction, and a GET returns a page of one line.
 *
 *     node floor-server.ts FILE PORT
 */
const [file = "", port] = process.argv.slice(2);
const database = new DatabaseSync(file, { returnArrays: true });
database.exec("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL");

function run(statement: string | [string, ...string[]]): object {
  const [sql, ...parameters] = typeof statement === "string" ? [statement] : statement;
  return { values: database.prepare(sql).all(...parameters) };
}

createServer(async (request, response) => {
  if (request.method === "GET") return response.setHeader("content-type", "text/html").end("<h1>floor</h1>");
  const statements = (await json(request)) as Parameters<typeof run>[0][];
  database.exec("BEGIN");
  const results = statements.map(run);
  database.exec("COMMIT");
  return response.end(JSON.stringify({ results }));
}).listen(Number(port), "127.0.0.1", () => console.log("listening"));
