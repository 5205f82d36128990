import { readFile, stat } from "node:fs/promises";
import { dirname, join } from "node:path";
import { t } from "tap";
import { plugIn } from "../../harness/plug-in.ts";
import { needPrograms } from "../../harness/programs.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { runAtTerminal } from "./terminal.ts";

needPrograms("script");

const ENDLESS =
  "WITH RECURSIVE endless(x) AS (SELECT 1 UNION ALL SELECT x+1 FROM endless) SELECT count(*) FROM endless;";

t.test("trivet sql at a terminal", async (t) => {
  const [agent] = await plugIn(t, 1);
  if (agent === undefined) throw new Error("one agent");
  agent.start();
  await agent.untilStatus("it leads", ({ raft }) => raft.role === "leader");
  const history = join(dirname(agent.directory), "history");
  const env = { ...process.env, TRIVET_HISTORY: history, TERM: "xterm" };
  const terminal = runAtTerminal(`sql --api ${agent.url}`, { env });
  /** Types a line and waits until `answer` appears after it. */
  const type = async (line: string, answer: string, end = "\n"): Promise<void> => {
    const before = terminal.shown.length;
    terminal.stdin.write(`${line}${end}`);
    await until(`${answer} after ${line}`, DEADLINE_MS, async () =>
      terminal.shown.slice(before).includes(answer) ? true : null,
    );
  };
  await until("a prompt", DEADLINE_MS, async () => (terminal.shown.includes("trivet> ") ? true : null));
  await type("CREATE TABLE sale (", "...>");
  await type("id INTEGER, what TEXT);", "ok");
  await type("INSERT INTO sale VALUES (7, 'tea');", "1 row affected");
  await type("SELECT * FROM sal;", "no such table: sal");
  await type("BEGIN;", "trivet*> ");
  await type("DELETE FROM sale;", "1 row affected");
  await type("SELECT count(*) + 40 AS n FROM sale;", "\r\n40\r\n");
  t.strictSame(await agent.rows("SELECT id FROM sale"), [[7]], "nobody else sees the transaction's writes");
  await type("ROLLBACK;", "trivet> ");
  await type("PRAGMA foreign_keys=OFF;", "ok");
  await type("BEGIN; UPDATE sale SET id = 8; SAVEPOINT a; DELETE FROM sale; ROLLBACK TO a;", "trivet*> ");
  await type("UPDATE sale SET id = id - 1; COMMIT;", "trivet> ");
  await type("BEGIN; DELETE FROM sale;", "trivet*> ");
  await type("", "rolled back", "\x03");
  await type(".mode csv", "trivet> ");
  await type("SELECT * FROM sale;", "\r\n7,tea\r\n");
  await type("SELECT wh", "what", "\t");
  await type(" FROM SA", "sale", "\t");
  await type(";", "\r\nwhat\r\ntea\r\n");
  await type("help", ".tables");
  await type(".schema sale", "CREATE TABLE sale (\r\nid INTEGER, what TEXT);");
  await type(".dump", "COMMIT;");
  await type(".tabels", 'did you mean ".tables"?');
  terminal.stdin.write(`${ENDLESS}\n`);
  await until("it runs", DEADLINE_MS, async () => (terminal.shown.includes("FROM endless;") ? true : null));
  terminal.stdin.write("\x03");
  await until("Ctrl-C ends the wait", DEADLINE_MS, async () =>
    terminal.shown.includes("Interrupted while waiting") ? true : null,
  );
  await type(".mode nothing", ".mode must be one of");
  terminal.stdin.write("exit\n");
  const [code] = await terminal.closed;
  t.equal(code, 0);
  t.notMatch(terminal.shown.slice(terminal.shown.lastIndexOf("exit")), "trivet> ", "no prompt follows exit");
  const kept = (await readFile(history, "utf8")).trimEnd().split("\n");
  t.equal(kept[0], "CREATE TABLE sale (");
  t.equal(kept.at(-1), "exit");
  t.equal((await stat(history)).mode & 0o777, 0o600);
});
