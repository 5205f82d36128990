import { t } from "tap";
import { JoinTokens, newTokenKey } from "../../../agent/core/security/keys/join-tokens.ts";
import { type ServiceNode, ServiceTrio } from "../../harness/store/service-trio.ts";

const HOUR_MS = 3_600_000;
const YEAR_MS = 24 * 365 * HOUR_MS;

/** A leader that maintains the tokens, with its own clocks. */
function leaderAt(objects: ServiceNode["objects"], wallMs: number, nowMs = HOUR_MS) {
  const tokens = new JoinTokens(objects);
  const clock = { now: nowMs, wall: wallMs };
  const look = async (): Promise<readonly (number | null)[]> => {
    await tokens.expire({ nowMs: () => clock.now, wallMs: () => clock.wall });
    return (await tokens.list()).map(({ expiresMs }) => expiresMs);
  };
  return { tokens, clock, look };
}

t.test("JoinTokens", async (t) => {
  const { objects } = (await ServiceTrio.start(t)).get(0);

  t.test("expire by elapsed time, whatever the leader's clock does", async (t) => {
    const { tokens, clock, look } = leaderAt(objects, 50 * YEAR_MS);
    await tokens.add(newTokenKey(), { uses: 1, ttlMs: HOUR_MS });
    t.strictSame(await look(), [50 * YEAR_MS + HOUR_MS]);
    for (const wallMs of [53 * YEAR_MS, 0, 50 * YEAR_MS]) {
      clock.wall = wallMs;
      t.strictSame(await look(), [wallMs + HOUR_MS], "its expiry date is shifted");
    }
    clock.now += HOUR_MS - 1;
    t.equal((await look()).length, 1);
    clock.now += 1;
    t.strictSame(await look(), [], "also if the clock stands still");
  });

  t.test("can be revoked while the leader is writing their expiry date", async (t) => {
    const leader = leaderAt(objects, 50 * YEAR_MS);
    const id = await leader.tokens.add(newTokenKey(), { uses: 1, ttlMs: HOUR_MS });
    const overtaken = new JoinTokens({
      get: (...args) => objects.get(...args),
      list: (...args) => objects.list(...args),
      write: (...args) => leader.look().then(() => objects.write(...args)),
    });
    t.equal(await overtaken.revoke(id), id);
    t.strictSame(await leader.look(), []);
  });

  t.test("expire immediately if their record cannot be read", async (t) => {
    const key = { kind: "token", namespace: "", name: "damaged" };
    await objects.write([{ kind: "put", key, body: Buffer.from("{x"), revision: 0 }], { timeoutMs: HOUR_MS });
    t.strictSame(await leaderAt(objects, 50 * YEAR_MS).look(), []);
  });

  t.test("expire by their date under a new leader, and never outlast their lifetime", async (t) => {
    const first = leaderAt(objects, 50 * YEAR_MS);
    await first.tokens.add(newTokenKey(), { uses: 1, ttlMs: HOUR_MS });
    await first.look();
    const behind = leaderAt(objects, 0);
    t.strictSame(await behind.look(), [HOUR_MS]);
    behind.clock.now += HOUR_MS;
    t.strictSame(await behind.look(), []);
    await first.tokens.add(newTokenKey(), { uses: 1, ttlMs: HOUR_MS });
    await first.look();
    const later = leaderAt(objects, 50 * YEAR_MS + HOUR_MS);
    t.strictSame(await later.look(), [], "the site was off meanwhile");
  });

  t.test("expire by their date if the clock is set some time after a power cut", async (t) => {
    const before = leaderAt(objects, 50 * YEAR_MS);
    for (const ttlMs of [HOUR_MS, 3 * HOUR_MS]) await before.tokens.add(newTokenKey(), { uses: 1, ttlMs });
    await before.look();
    const after = leaderAt(objects, 0, 0);
    t.equal((await after.look()).length, 2);
    after.clock.now += 60_000;
    after.clock.wall = 50 * YEAR_MS + 2 * HOUR_MS;
    t.strictSame(await after.look(), [50 * YEAR_MS + 3 * HOUR_MS]);
    await after.tokens.add(newTokenKey(), { uses: 1, ttlMs: HOUR_MS });
    t.equal((await after.look()).length, 2);
    after.clock.wall += YEAR_MS;
    t.strictSame(
      await after.look(),
      [after.clock.wall + HOUR_MS],
      "but its own tokens expire by elapsed time",
    );
  });
});
