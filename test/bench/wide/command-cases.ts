import { spawn } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { programEnv } from "../../harness/bundle.ts";
import { ALL_ROWS, type Case, INSERT, ONE_ROW, ROWS, type Run, type Stage, times } from "./case.ts";

/** The `trivet` command. It cannot take less than the start of Node, so that is the floor of small inputs. */
export function commandCases({ bundle, directory, leader, peerFile }: Stage): readonly Case[] {
  // Only the agent has the service's memory settings.
  const env = {
    ...programEnv(),
    NODE_OPTIONS: undefined,
    MALLOC_ARENA_MAX: undefined,
    TRIVET_API: leader.agent.url,
    TRIVET_DATA: leader.agent.directory,
  };
  const running =
    ([program = "", ...args]: readonly string[], input = ""): Run =>
    async () => {
      const child = spawn(program, args, { env, cwd: directory, stdio: ["pipe", "ignore", "pipe"] });
      child.stdin.end(input);
      const [complaint, [code]] = await Promise.all([text(child.stderr), once(child, "close")]);
      if (code !== 0) throw new Error(complaint);
    };
  const small = (...args: string[]): Case => ({
    title: args.join(" "),
    ours: running([process.execPath, bundle, ...args]),
    peer: "node -e 0",
    theirs: running([process.execPath, "-e", "0"]),
  });
  const large = (
    title: string,
    ours: readonly string[],
    theirs: readonly string[],
    input?: string,
  ): Case => ({
    title,
    ours: running([process.execPath, bundle, ...ours], input),
    peer: "sqlite3",
    theirs: running(["sqlite3", peerFile, ...theirs], input),
  });
  const emptied = (each: Case): Case => {
    const drop = "DROP TABLE IF EXISTS loaded";
    return {
      ...each,
      ours: { prepare: () => leader.agent.execute([drop]), run: each.ours as Run },
      theirs: { prepare: running(["sqlite3", peerFile, drop]), run: each.theirs as Run },
    };
  };

  const lines = times(ROWS, (nth) => `${nth},item ${nth % 5_000},${(nth % 997) / 4}\n`);
  writeFileSync(join(directory, "small.csv"), "content\ntea\n");
  writeFileSync(join(directory, "large.csv"), `id,item,price\n${lines.join("")}`);
  const inserts = times(ROWS, (nth) => `INSERT INTO loaded VALUES(${nth},'item ${nth % 5_000}');\n`);
  const dump = `BEGIN;\nCREATE TABLE loaded (id INTEGER PRIMARY KEY, item TEXT);\n${inserts.join("")}COMMIT;\n`;

  return [
    small("version"),
    small("--help"),
    small("status"),
    small("node", "list"),
    small("token", "list"),
    small("logs"),
    small("sql", ONE_ROW),
    small("sql", INSERT),
    small("import", "small.csv", "row"),
    large("sql, 50,000 rows as a table", ["sql", ALL_ROWS], [".mode table", ALL_ROWS]),
    large("sql, 50,000 rows as CSV", ["sql", "--mode", "csv", ALL_ROWS], [".mode csv", ALL_ROWS]),
    large("sql, 50,000 rows as JSON", ["sql", "--mode", "json", ALL_ROWS], [".mode json", ALL_ROWS]),
    large("backup create, 50,000 rows", ["backup", "create", "ours.db"], [".backup theirs.db"]),
    large("backup create --sql, 50,000 rows", ["backup", "create", "--sql", "-"], [".dump"]),
    large("restore, 50,000 rows", ["restore", "--no-backup", "seed.db"], [".restore seed.db"]),
    large("sql, a script of 200 writes", ["sql"], [], `${INSERT};\n`.repeat(200)),
    emptied(large("sql, a dump of 50,000 rows", ["sql"], [], dump)),
    emptied(
      large("import, 50,000 rows", ["import", "large.csv", "loaded"], [".import --csv large.csv loaded"]),
    ),
  ];
}
