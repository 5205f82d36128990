import { t } from "tap";
import { systemClock } from "../../agent/platform/clock.ts";
import { ParseQueue } from "../../agent/replica/parse-queue.ts";
import type { SqlStatement } from "../../agent/store/data/types.ts";
import { ServiceTrio } from "./service-trio.ts";

/** A statement that calls `onRead` when its text is read for the `nth` time. */
function watched(text: string, nth: number, onRead: () => void): SqlStatement {
  let reads = 0;
  return {
    get sql() {
      reads += 1;
      if (reads === nth) onRead();
      return text;
    },
    parameters: [],
  };
}

const short = [{ sql: "SELECT 1", parameters: [] }];
const long = [{ sql: `SELECT ${"1,".repeat(64 * 1024)} 1`, parameters: [] }];

t.test("wait() gives timers a turn between two long texts, and does not hold up a short one", async (t) => {
  const turns = new ParseQueue(systemClock);
  const order: string[] = [];
  const heartbeat = setInterval(() => {
    if (order.at(-1) !== "heartbeat") order.push("heartbeat");
  }, 1);
  t.teardown(() => clearInterval(heartbeat));
  const check = async (name: string, statements: readonly SqlStatement[]): Promise<void> => {
    await turns.wait(statements);
    order.push(name);
    // Simulate slow work.
    for (const start = performance.now(); performance.now() < start + 3; );
  };
  await Promise.all([check("a", long), check("b", long), check("c", long), check("d", short)]);
  t.same(order, ["a", "d", "heartbeat", "b", "heartbeat", "c"]);
});

t.test("query() checks each long text in its own turn, before it waits for the read index", async (t) => {
  const trio = await ServiceTrio.start(t);
  const { sql } = trio.get(0);
  const options = { level: "linearizable", timeoutMs: 20_000 } as const;
  await sql.query(short, options);
  const order: string[] = [];
  const heartbeat = setInterval(() => {
    if (order.at(-1) !== "heartbeat") order.push("heartbeat");
  }, 1);
  t.teardown(() => clearInterval(heartbeat));
  // The text is read twice: first for its length, then to check it.
  const read = (name: string, text: string) => sql.query([watched(text, 2, () => order.push(name))], options);
  const text = long[0]?.sql ?? "";
  const answers = await Promise.all([
    read("a", text),
    read("b", text),
    read("c", text),
    read("d", "SELECT 1"),
  ]);
  t.same(order.slice(0, 6), ["a", "d", "heartbeat", "b", "heartbeat", "c"]);
  t.match(answers[3], [{ values: [[1]] }]);
});
