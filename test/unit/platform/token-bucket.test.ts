import t from "tap";
import { TokenBucket } from "../../../agent/platform/limits/token-bucket.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

const RATE = { burst: 10, intervalMs: 100 };

t.test("a TokenBucket starts full, refills at its rate, and holds no more than its burst", async (t) => {
  const clock = new ManualClock();
  const bucket = new TokenBucket(clock, RATE);
  t.equal(bucket.tokens, 10);
  t.equal(bucket.take(10), 0);
  t.strictSame([bucket.tokens, bucket.waitMs(), bucket.waitMs(3)], [0, 0, 300]);
  clock.advance(300);
  t.strictSame([bucket.tokens, bucket.waitMs(3)], [3, 0]);
  clock.advance(3_600_000);
  t.equal(bucket.tokens, 10);
});

t.test("take() puts the bucket into debt, and returns the time until that is paid", async (t) => {
  const clock = new ManualClock();
  const bucket = new TokenBucket(clock, RATE);
  t.equal(bucket.take(15), 500);
  t.equal(bucket.tokens, -5);
  clock.advance(200);
  t.equal(bucket.take(1), 400);
});
