import { setImmediate as turn } from "node:timers/promises";
import { t } from "tap";
import { Deadline } from "../../../agent/core/replica/deadline.ts";
import { WriteLock } from "../../../agent/core/replica/member/write-lock.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

function setUp() {
  const clock = new ManualClock();
  const lock = new WriteLock(clock);
  const order = [] as string[];
  const acquire = (client: string, ms = 1_000) =>
    lock.acquire(client, new Deadline(clock, ms), () => undefined).then(() => order.push(client));
  const write = () => lock.share(new Deadline(clock, 1_000), async () => order.push("write"));
  return { clock, lock, order, acquire, write };
}

t.test("clients take turns, and the waiting plain writes go between any two transactions", async (t) => {
  const { lock, order, acquire, write } = setUp();
  for (const client of ["first", "a", "a", "a", "b"]) void acquire(client);
  for (let round = 0; round < 4; round++) {
    await turn();
    if (round < 2) void Promise.all([write(), write()]);
    lock.release();
  }
  await turn();
  t.equal(order.join(" "), "first write write a write write b a a");
});

t.test("plain writes go on when the transaction that they wait behind gives up", async (t) => {
  const { clock, lock, order, acquire, write } = setUp();
  void lock.share(new Deadline(clock, 1_000), () => new Promise(() => undefined));
  const acquired = acquire("a", 100);
  const written = write();
  await turn();
  t.strictSame(order, []);
  clock.advance(100);
  await t.rejects(acquired, { code: "store-busy" });
  await written;
  t.equal(lock.isWanted, false);
});
