import { t } from "tap";
import { Forwards } from "../../agent/replica/client/leader-client.ts";
import { ManualClock } from "../platform/manual-clock.ts";

function never(signal: AbortSignal): Promise<never> {
  return new Promise((_, reject) => signal.addEventListener("abort", () => reject(new Error("given up"))));
}

t.test("Forwards: a request to a deposed leader is abandoned after a grace period", async (t) => {
  const clock = new ManualClock();
  const forwards = new Forwards(clock);
  let isOver = false;
  const frozen = forwards.follow("a", never).finally(() => {
    isOver = true;
  });
  const ended = t.rejects(frozen, { message: "given up" });
  clock.advance(60_000);
  forwards.leaderChanged("a");
  clock.advance(60_000);
  await Promise.resolve();
  t.notOk(isOver, "the same node is still leader, so it may take its time");
  forwards.leaderChanged("b");
  clock.advance(499);
  await Promise.resolve();
  t.notOk(isOver, "a leader that has stepped down can still respond");
  clock.advance(1);
  await ended;
  t.equal(clock.timers, 0);
});

t.test("Forwards: a response within the grace period counts", async (t) => {
  const clock = new ManualClock();
  const forwards = new Forwards(clock);
  const answered = forwards.follow("a", async () => {
    await Promise.resolve();
    return 1;
  });
  forwards.leaderChanged("b");
  t.equal(await answered, 1);
  t.equal(clock.timers, 0, "no timer is left behind");
});
