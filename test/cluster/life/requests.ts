import { request } from "node:http";
import type { Test } from "tap";
import type { AgentProcess, Answer } from "../../harness/agent-process.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import type { TestCluster } from "../../harness/test-cluster.ts";

/** Counts forever without touching a table, in a way that the query planner cannot optimize away. */
const ENDLESS_QUERY =
  "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n WHERE i < 0";

const SHOP = [
  "DROP TABLE IF EXISTS post",
  "DROP TABLE IF EXISTS user",
  "CREATE TABLE user (id INTEGER PRIMARY KEY, name TEXT)",
  "CREATE TABLE post (id INTEGER PRIMARY KEY, author INTEGER REFERENCES user(id) ON DELETE CASCADE)",
  "INSERT INTO user VALUES (1, 'ann'), (2, 'bob')",
  "INSERT INTO post VALUES (1, 1), (2, 1), (3, 2)",
];

/** Migrations that recreate a table, as various tools generate them. */
const MIGRATIONS = [
  `PRAGMA foreign_keys=OFF;--> statement-breakpoint
CREATE TABLE \`__new_user\` (
	\`id\` integer PRIMARY KEY NOT NULL,
	\`nick\` text NOT NULL
);
--> statement-breakpoint
INSERT INTO \`__new_user\`("id", "nick") SELECT "id", "name" || '!' FROM \`user\`;--> statement-breakpoint
DROP TABLE \`user\`;--> statement-breakpoint
ALTER TABLE \`__new_user\` RENAME TO \`user\`;--> statement-breakpoint
PRAGMA foreign_keys=ON;--> statement-breakpoint
CREATE UNIQUE INDEX \`user_nick_unique\` ON \`user\` (\`nick\`);`,
  `/*
  Warnings:
  - You are about to drop the column \`name\` on the \`User\` table; all its data will be lost.
*/
-- RedefineTables
PRAGMA defer_foreign_keys=ON;
PRAGMA foreign_keys=OFF;
CREATE TABLE "new_User" (
    "id" INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT,
    "nick" TEXT NOT NULL
);
INSERT INTO "new_User" ("id", "nick") SELECT "id", "name" || '!' FROM "User";
DROP TABLE "User";
ALTER TABLE "new_User" RENAME TO "User";
CREATE UNIQUE INDEX "User_nick_key" ON "User"("nick");
PRAGMA foreign_keys=ON;
PRAGMA defer_foreign_keys=OFF;
`,
  // drizzle-kit again: when it changes several tables, it puts PRAGMAs around the first one only.
  `CREATE TABLE \`__new_user\` (\`id\` integer PRIMARY KEY NOT NULL, \`nick\` text NOT NULL);
--> statement-breakpoint
INSERT INTO \`__new_user\`("id", "nick") SELECT "id", "name" || '!' FROM \`user\`;--> statement-breakpoint
DROP TABLE \`user\`;--> statement-breakpoint
ALTER TABLE \`__new_user\` RENAME TO \`user\`;`,
];

/** The number of concurrent writers while the leader stops. */
const CLIENTS = 32;

/** Sends valid and invalid requests to three agents. */
export async function requests(t: Test, cluster: TestCluster): Promise<void> {
  const [first, second, third] = cluster.agents;
  if (first === undefined || second === undefined || third === undefined) throw new Error("three agents");
  await first.execute(["CREATE TABLE kept (id INTEGER NOT NULL, note TEXT)"]);

  await t.test("a write through any node is read through any other", async (t) => {
    for (const [nth, agent] of cluster.agents.entries()) {
      const answer = await agent.execute([["INSERT INTO kept VALUES (?, ?)", nth, agent.name]]);
      t.match(answer, { status: 200, results: [{ rows_affected: 1 }] });
      for (const reader of cluster.agents) {
        for (const level of ["weak", "linearizable", "strong"]) {
          const read = await reader.query(`SELECT note FROM kept WHERE id = ${nth}`, level);
          t.strictSame(read.results?.[0]?.values, [[agent.name]], `${level} through ${reader.name}`);
        }
      }
    }
  });

  await t.test("a parameter keeps its type", async (t) => {
    await first.execute(["CREATE TABLE loose (x)"]);
    // This is how Python writes a float. JavaScript would drop the `.0`.
    await second.post("/db/execute", '[["INSERT INTO loose VALUES (?), (?)", 5.0, 5]]');
    const kept = await first.query("SELECT typeof(x) FROM loose", "linearizable");
    t.strictSame(kept.results?.[0]?.values, [["real"], ["integer"]]);
    const { results } = await third.post("/db/query", '[["SELECT ?1 / 2, ?2 / 2", 5.0, 5]]');
    t.strictSame(results?.[0]?.values, [[2.5, 2]]);
  });

  await t.test("bad input gets its own clear error, and nothing is lost", async (t) => {
    const before = await rowCount(first);
    const leader = await cluster.untilLed();
    const { term } = (await leader.status()).raft;
    for (const agent of cluster.agents) {
      t.match(await agent.post("/db/execute", '["INSERT INTO'), { status: 400, code: "malformed-json" });
      t.match(await agent.post("/db/execute", '{"sql": 1}'), { status: 400, code: String });
      t.match(await errorOf(agent, "FROBNICATE kept"), /syntax error/);
      t.match(await errorOf(agent, "INSERT INTO missing VALUES (1)"), /no such table: missing/);
      t.match(await errorOf(agent, "ATTACH 'x.db' AS x"), /ATTACH/);
      t.match(await errorOf(agent, "DELETE FROM kept; DELETE FROM missing"), /no such table: missing/);
      t.match(await agent.execute([["INSERT INTO kept VALUES (?, ''); DELETE FROM kept", 1]]), {
        results: [{ error: /one statement/ }],
      });
      t.match(await errorOf(agent, "BEGIN"), /BEGIN|transaction/);
      t.match(await errorOf(agent, "UPDATE _trivet_meta SET value = 0"), /_trivet_/);
      t.match(await agent.query("SELECT 1", "sometimes"), { status: 400, code: String, error: /level/ });
      const big = JSON.stringify([["INSERT INTO kept VALUES (?, ?)", 1, "x".repeat(10_000_000)]]);
      t.match(await postLarge(agent, big), { status: 413, code: String, error: /bytes|large/ });
    }
    t.equal(await rowCount(first), before, "no row was added or removed");
    t.match(await leader.status(), { raft: { role: "leader", term } }, "the leader did not change");
  });

  await t.test("a short write that would fill the disks of all nodes is refused", async (t) => {
    const rows =
      "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000) SELECT i, '' FROM n";
    await first.execute(["CREATE TABLE many (id INTEGER PRIMARY KEY, note)", `INSERT INTO many ${rows}`]);
    const text = "x".repeat(1_000_000);
    for (const agent of cluster.agents) {
      t.match(await agent.execute([["UPDATE many SET note = ?", text]]), {
        status: 422,
        code: "too-expensive",
        // On a slow disk, the write times out, or holds up one of the agent's own, before it reaches the size limit.
        error:
          /not applied: it (would write more than 64 MiB|was cancelled after blocking other writes)|write timed out after 5000 ms and was not applied/,
      });
    }
    t.match(await second.execute([["UPDATE many SET note = ? WHERE id <= 20", text]]), {
      results: [{ rows_affected: 20 }],
    });
    t.match(await third.execute(["UPDATE many SET note = ''"]), { results: [{ rows_affected: 2000 }] });
  });

  await t.test("trivet sql loads what sqlite3 has dumped, all or nothing", async (t) => {
    const dump = (rows: readonly string[]): string =>
      [
        "PRAGMA foreign_keys=OFF;",
        "BEGIN TRANSACTION;",
        "CREATE TABLE sale(id INTEGER PRIMARY KEY AUTOINCREMENT, what TEXT);",
        ...rows.map((row) => `INSERT INTO sale VALUES(${row});`),
        "DELETE FROM sqlite_sequence;",
        "INSERT INTO sqlite_sequence VALUES('sale',7);",
        "CREATE INDEX sale_what ON sale(what);",
        "COMMIT;",
      ].join("\n");
    const load = (input: string | Buffer) => runTrivet(["sql", "--api", second.url], { input });
    t.match(await load(dump(["1,'a'", "1,'twice'"])), {
      code: 1,
      stdout: "",
      stderr: /Near line 5: The transaction was rolled back: UNIQUE constraint/,
    });
    t.match(await errorOf(third, "INSERT INTO sale VALUES (1, '')"), /no such table/);
    const latin = Buffer.from(dump(["1,'Zürich'"]), "latin1");
    t.match(await load(latin), { code: 1, stdout: "", stderr: /not UTF-8.*iconv/ });
    const many = Array.from({ length: 50_000 }, (_, nth) => `${nth},'a'`);
    t.match(
      await load(dump(many)),
      { code: 0, stdout: "50000 rows affected\n" },
      "a dump that is larger than one request",
    );
    await third.execute(["DROP TABLE sale"]);
    t.match(await load(dump(["1,'a;'", "7,'line\nbreak'"])), { code: 0, stderr: "" });
    t.match(await third.execute(["INSERT INTO sale (what) VALUES ('next')"]), {
      results: [{ last_insert_id: 8 }],
    });
  });

  await t.test(
    "migrations keep the rows of other tables, as drizzle-kit and Prisma write them",
    async (t) => {
      const run = (input: string) => runTrivet(["sql", "--api", second.url], { input });
      for (const migration of MIGRATIONS) {
        await first.execute(SHOP);
        t.match(await run(migration), { code: 0, stderr: "" }, migration);
        const left = "SELECT (SELECT group_concat(nick) FROM user), (SELECT count(*) FROM post)";
        const { results } = await third.query(left, "linearizable");
        t.strictSame(results?.[0]?.values, [["ann!,bob!", 3]]);
        t.match(await errorOf(first, "INSERT INTO post VALUES (4, 9)"), /FOREIGN KEY/);
      }
      const broken = `PRAGMA foreign_keys=OFF; DELETE FROM user WHERE id = 2;`;
      t.match(await run(broken), {
        code: 1,
        stderr: /rolled back.*rowid 3 in post .*foreign key: author/,
      });
    },
  );

  await t.test("an endless query is cancelled at its deadline and causes no leader change", async (t) => {
    const leader = await cluster.untilLed();
    const { term } = (await leader.status()).raft;
    const startedMs = performance.now();
    const query = leader.post("/db/query?level=none&timeout=3s", JSON.stringify([ENDLESS_QUERY]));
    // The main thread is not blocked: status responds while the store is busy.
    t.match(await leader.status(), { raft: { role: "leader", term } });
    const answer = await query;
    const tookMs = performance.now() - startedMs;
    t.match(answer, { status: 504, code: "query-timeout", error: String });
    t.ok(tookMs >= 2_900, `it ran until its deadline (${tookMs.toFixed(0)} ms)`);
    t.match(await leader.status(), { raft: { role: "leader", term } });
    t.match(await second.execute([["INSERT INTO kept VALUES (?, ?)", 100, "after"]]), { status: 200 });
    t.strictSame(
      (await third.query("SELECT note FROM kept WHERE id = 100", "linearizable")).results?.[0]?.values,
      [["after"]],
    );
    for (const agent of cluster.agents) {
      t.match(await agent.status(), { raft: { term } }, "no election was held");
    }
  });

  await t.test(
    "an endless write is rejected before it reaches the log, and other writes continue",
    async (t) => {
      const leader = await cluster.untilLed();
      const { term, lastIndex } = (await leader.status()).raft;
      const endless = await second.execute([`INSERT INTO kept (id) ${ENDLESS_QUERY}`]);
      t.match(endless, { status: 422, code: "too-expensive", error: /smaller writes/ });
      t.match(await leader.status(), { raft: { term, lastIndex } });
      t.match(await third.execute([["INSERT INTO kept VALUES (?, ?)", 101, "after"]]), { status: 200 });
    },
  );

  await t.test("a slow query blocks no write, and runs until its own timeout", async (t) => {
    const leader = await cluster.untilLed();
    const query = leader.post("/db/query?level=none&timeout=2s", JSON.stringify([ENDLESS_QUERY]));
    const write = await leader.execute([["INSERT INTO kept VALUES (?, ?)", 102, "meanwhile"]]);
    t.match(write, { status: 200, results: [{ rows_affected: 1 }] });
    t.match(await query, { status: 504, code: "query-timeout", error: /timed out after (1\d{3}|2000) ms/ });
  });

  await t.test("a clean stop of the leader fails no write", async (t) => {
    const leader = await cluster.untilLed();
    const survivor = cluster.agents.find((agent) => agent !== leader) ?? first;
    const answers: Answer[] = [];
    let isStopped = false;
    let id = 1_000;
    const client = async (): Promise<void> => {
      while (!isStopped) {
        answers.push(await survivor.execute([["INSERT INTO kept VALUES (?, ?)", id++, "while stopping"]]));
      }
    };
    const writing = Promise.all(Array.from({ length: CLIENTS }, client));
    t.equal(await leader.stop(), 0, "it exits with 0");
    await cluster.untilLed();
    isStopped = true;
    await writing;
    t.strictSame(
      answers.filter((answer) => answer.status !== 200),
      [],
      `none of ${answers.length} writes failed`,
    );
    leader.start();
    await cluster.untilLed();
  });
}

async function errorOf(agent: AgentProcess, sql: string): Promise<string> {
  const answer = await agent.execute([sql]);
  return answer.results?.[0]?.error ?? `no error: ${JSON.stringify(answer)}`;
}

async function rowCount(agent: AgentProcess): Promise<unknown> {
  const answer = await agent.query("SELECT count(*) FROM kept", "linearizable");
  return answer.results?.[0]?.values?.[0]?.[0];
}

/** fetch() fails if the response arrives before the whole body is sent. This function reads such a response. */
function postLarge(agent: AgentProcess, body: string): Promise<Answer> {
  return new Promise((resolve, reject) => {
    const sent = request(`${agent.url}/db/execute`, { method: "POST" }, (response) => {
      const chunks: Buffer[] = [];
      response.on("data", (chunk: Buffer) => chunks.push(chunk));
      response.on("error", reject);
      response.on("end", () => {
        const { statusCode = 0 } = response;
        resolve({ status: statusCode, ...(JSON.parse(Buffer.concat(chunks).toString()) as object) });
      });
    });
    // The server may close while the rest is still being sent.
    sent.on("error", (error: NodeJS.ErrnoException) => {
      if (error.code !== "EPIPE" && error.code !== "ECONNRESET") reject(error);
    });
    sent.end(body);
  });
}
