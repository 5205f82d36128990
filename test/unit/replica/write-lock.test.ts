import { setImmediate as turn } from "node:timers/promises";
import { t } from "tap";
import { Deadline } from "../../../agent/core/replica/deadline.ts";
import { WriteLock } from "../../../agent/core/replica/member/write-lock.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

function setUp() {
  const clock = new ManualClock();
  const lock = new WriteLock(testScope(clock));
  const order = [] as string[];
  const acquire = (client: string, ms = 1_000) =>
    lock.acquire(client, new Deadline(clock, ms), () => undefined).then(() => order.push(client));
  const write = (flow = "write", ms = 1_000) =>
    lock.share(
      new Deadline(clock, ms),
      async () => order.push(flow),
      () => [flow],
    );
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
  void lock.share(
    new Deadline(clock, 1_000),
    () => new Promise(() => undefined),
    () => [],
  );
  const acquired = acquire("a", 100);
  const written = write();
  await turn();
  t.strictSame(order, []);
  clock.advance(100);
  await t.rejects(acquired, { code: "store-busy" });
  await written;
  t.equal(lock.isWanted, false);
});

/** `slow` holds the lock for `holdMs` while `other` waits, and has its next transaction waiting too. */
async function holdUp(other: string, holdMs: number) {
  const parts = setUp();
  for (const client of ["slow", other, "slow"]) void parts.acquire(client, 60_000);
  await turn();
  parts.clock.advance(holdMs);
  parts.lock.release();
  await turn();
  return parts;
}

t.test("a client that has kept another waiting sits out as long, while that one goes on", async (t) => {
  const { clock, lock, order, acquire } = await holdUp("till", 900);
  while (order.at(-1) === "till") {
    clock.advance(10);
    lock.release();
    await turn();
    clock.advance(5);
    if (order.at(-1) === "till") void acquire("till");
    await turn();
  }
  t.equal(order.length - 2, 900 / 15);
});

t.test("a client does not sit out while nobody uses the lock", async (t) => {
  const { clock, lock, order } = await holdUp("till", 900);
  lock.release();
  for (const [ms, last] of [
    [199, "till"],
    [1, "slow"],
  ] as const) {
    clock.advance(ms);
    await turn();
    t.equal(order.at(-1), last);
  }
});

t.test("a client is not charged for a short wait, or for its own", async (t) => {
  for (const { lock, order } of [await holdUp("till", 19), await holdUp("slow", 900)]) {
    lock.release();
    await turn();
    t.equal(order.length, 3);
  }
});

t.test("a charged flow of plain writes sits out while others write, but not past its deadline", async (t) => {
  const { clock, lock, order, write } = setUp();
  lock.chargeFlow("slow", 1_000);
  void write("slow", 10_000);
  await write("slow", 2_000);
  for (let sale = 0; sale < 10; sale++) {
    await write("sale");
    clock.advance(100);
    await turn();
  }
  t.strictSame(order, ["slow", ...Array(10).fill("sale"), "slow"]);
});
