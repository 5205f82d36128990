import { createRequire } from "node:module";
import { NPM_PACKAGES, pathOf } from "../../harness/programs.ts";
import { ALL_ROWS, type Case, INSERT, ONE_ROW, type Run, type Stage, times } from "./case.ts";
import { posting, send } from "./send.ts";

const SALE = [ONE_ROW, INSERT, INSERT, INSERT, "UPDATE sale SET quantity = quantity + 1 WHERE id = 7"];
const BOUND_INSERT = "INSERT INTO row (content) VALUES (?)";
const REPORT = "SELECT item, sum(quantity * price) FROM sale GROUP BY item ORDER BY 2 DESC LIMIT 10";

/** rqlite's HTTP API, and the routes that monitors poll. */
export function httpCases({ leader, floorUrl }: Stage): readonly Case[] {
  const { url } = leader.agent;
  const sql = (title: string, path: string, statements: readonly unknown[]): Case => ({
    title,
    ours: posting(`${url}${path}`, statements),
    peer: "floor",
    theirs: posting(floorUrl, statements),
  });
  const get = (path: string): Case => ({
    title: `GET ${path}`,
    ours: () => send("GET", `${url}${path}`),
    peer: "floor",
    theirs: () => send("GET", floorUrl),
  });
  const inserts = times(4_000, (nth) => [BOUND_INSERT, `item ${nth}`]);
  const text = ["REPLACE INTO row VALUES (1, ?)", "x".repeat(500_000)];
  return [
    sql("read a row", "/db/query", [ONE_ROW]),
    sql("read 50,000 rows", "/db/query", [ALL_ROWS]),
    sql("GROUP BY over 50,000 rows", "/db/query", [REPORT]),
    sql("insert a row", "/db/execute", [INSERT]),
    sql("insert 4,000 rows", "/db/execute?transaction", inserts),
    sql("update 50,000 rows", "/db/execute", ["UPDATE sale SET quantity = 10 - quantity"]),
    sql("write a text of 500 kB", "/db/execute", [text]),
    get("/readyz"),
    get("/status"),
    get("/metrics"),
  ];
}

/** Hrana through the stock driver. The floor gets the same statements as JSON, without a driver. */
export function hranaCases({ stack, leader, floorUrl }: Stage): readonly Case[] {
  const { createClient } = createRequire(`${pathOf(NPM_PACKAGES)}/`)("@libsql/client");
  const beside = (title: string, statements: readonly unknown[], ours: Run): Case => ({
    title,
    ours,
    peer: "floor",
    theirs: posting(floorUrl, statements),
  });
  const inserts = times(1_000, (nth) => [BOUND_INSERT, `item ${nth}`]);
  const bound = inserts.map(([sql, ...args]) => ({ sql, args }));
  return ["ws", "http"].flatMap((scheme) => {
    const client = createClient({ url: leader.agent.url.replace("http", scheme) });
    stack.defer(() => client.close());
    const transact = async (): Promise<void> => {
      const transaction = await client.transaction("write");
      for (const statement of SALE) await transaction.execute(statement);
      await transaction.commit();
    };
    return [
      beside(`${scheme}, read a row`, [ONE_ROW], () => client.execute(ONE_ROW)),
      beside(`${scheme}, read 50,000 rows`, [ALL_ROWS], () => client.execute(ALL_ROWS)),
      beside(`${scheme}, batch() of 5`, SALE, () => client.batch(SALE, "write")),
      beside(`${scheme}, batch() of 1,000`, inserts, () => client.batch(bound, "write")),
      beside(`${scheme}, transaction() of 5`, SALE, transact),
    ];
  });
}
