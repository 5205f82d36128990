import { t } from "tap";
import type { KvChanges } from "../../../agent/core/datastore/kv-service.ts";
import { LeaseExpiry } from "../../../agent/core/replica/member/lease-expiry.ts";
import { overloaded } from "../../../agent/core/replica/sql-errors.ts";
import {
  COMPACTION_REQUEST,
  LEASE_GRANT_REQUEST,
  LEASE_REQUEST,
  PUT_REQUEST,
} from "../../../agent/core/store/data/kv-messages.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { scopeFor } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const TIMEOUT = { timeoutMs: DEADLINE_MS } as const;
const ALL = { key: new Uint8Array(1), rangeEnd: new Uint8Array(1) };
const put = (key: string, size = 1): Uint8Array =>
  PUT_REQUEST.encode({ key: Buffer.from(key), value: new Uint8Array(size) });

t.test("watches on every node see each change once, even if they are slow or far behind", async (t) => {
  const trio = await ServiceTrio.start(t);
  const { signal } = new AbortController();
  const seenBy = async (nth: number, isSlow: boolean): Promise<readonly string[]> => {
    const { kv } = trio.get(nth);
    const seen: string[] = [];
    for (let revision = 2; seen.length < 300;) {
      const page: KvChanges = await kv.changes({ range: ALL, revision, waitMs: 5_000, signal });
      seen.push(...page.changes.map((change) => `${change.revision} ${Buffer.from(change.key)}`));
      revision = page.revision + 1;
      if (isSlow) await new Promise((resolve) => setTimeout(resolve, 20));
    }
    return seen;
  };
  const early = [seenBy(0, false), seenBy(1, true), seenBy(2, false)];
  // Write more than the feed keeps.
  for (let nth = 0; nth < 300; nth++)
    await trio.get(nth % 3).kv.write("put", put(`k${nth % 7}`, 30_000), TIMEOUT);
  const wanted = Array.from({ length: 300 }, (_, nth) => `${nth + 2} k${nth % 7}`);
  for (const seen of [...early, seenBy(1, false)]) t.strictSame(await seen, wanted);
});

t.test("a watch is woken only by its own keys, and a watch from a future revision waits", async (t) => {
  const trio = await ServiceTrio.start(t);
  const { kv } = trio.get(0);
  const { signal } = new AbortController();
  const range = { key: Buffer.from("b"), rangeEnd: new Uint8Array(0) };
  const next = kv.changes({ range, revision: 4, waitMs: 30_000, signal });
  for (const key of ["b", "a", "a", "b"]) await kv.write("put", put(key), TIMEOUT);
  t.match(await next, { changes: [{ revision: 5 }] });
  const nothing = await kv.changes({ range, revision: 6, waitMs: 50, signal });
  t.strictSame(
    nothing,
    { changes: [], revision: 5, compactedRevision: null },
    "it reports this node's revision",
  );
});

t.test("the leader's background work on the key space", async (t) => {
  const trio = await ServiceTrio.start(t);
  const clock = { ...systemClock, wallMs: () => systemClock.wallMs() + trio.wallAheadMs };
  for (const {
    store,
    replica: { leadership, proposer },
  } of trio.nodes) {
    new LeaseExpiry({
      store,
      leadership,
      proposer,
      scope: scopeFor(t, clock),
      clock,
      logger: { log: () => undefined },
    });
  }
  const { kv, store, replica } = trio.get(0);
  const grant = (id: number, ttl: number) =>
    kv.write("lease-grant", LEASE_GRANT_REQUEST.encode({ id, ttl }), TIMEOUT);
  const leasesOnceGone = (gone: number) =>
    until(`lease ${gone} ends`, DEADLINE_MS, async () => {
      const ids = (await store.readState({ kind: "kv-leases", id: 0 }, TIMEOUT)).leases.map(({ id }) => id);
      return ids.includes(gone) ? null : ids;
    });
  await grant(1, 600);
  await kv.write("lease-keep-alive", LEASE_REQUEST.encode({ id: 1 }), TIMEOUT);

  await grant(2, 2);
  trio.wallAheadMs += 900_000;
  t.strictSame(
    await leasesOnceGone(2),
    [1],
    "setting the clock forward does not expire a lease that is kept alive",
  );

  await grant(3, 600);
  trio.wallAheadMs += 900_000;
  await replica.leadership.handOver(TIMEOUT.timeoutMs);
  t.strictSame(
    await leasesOnceGone(3),
    [1],
    "nor does a leader change, and the other leases still expire on time",
  );

  // Three slices of 4 MiB.
  for (let nth = 0; nth < 6; nth++) await kv.write("put", put("large", 1_000_000), TIMEOUT);
  const { revision } = await kv.write("put", put("large"), TIMEOUT);
  await kv.write("compact", COMPACTION_REQUEST.encode({ revision }), TIMEOUT);
  const isSwept = async () => (store.kv.compactedRevision === revision && !store.kv.hasGarbage) || null;
  t.ok(
    await until("all is swept", DEADLINE_MS, isSwept),
    "a compaction finishes without further client writes",
  );
  const { signal } = new AbortController();
  const late = await kv.changes({ range: ALL, revision: revision - 1, waitMs: 0, signal });
  t.equal(late.compactedRevision, revision);
});

t.test("leases expire although the leader refuses some of its renewals each time", async (t) => {
  const trio = await ServiceTrio.start(t);
  const { kv, store, replica } = trio.get(0);
  const grant = (id: number, ttl: number) =>
    kv.write("lease-grant", LEASE_GRANT_REQUEST.encode({ id, ttl }), TIMEOUT);
  for (const id of [1, 2, 3]) {
    await grant(id, 1);
    await kv.write("lease-keep-alive", LEASE_REQUEST.encode({ id }), TIMEOUT);
  }
  // Act like a log that accepts only a few uncommitted bytes (simulator seed 70145).
  let waiting = 0;
  const propose: typeof replica.proposer.propose = async (...command) => {
    if (waiting >= 2) throw overloaded();
    waiting += 1;
    return replica.proposer.propose(...command).finally(() => waiting--);
  };
  const { leadership } = replica;
  const logger = { log: () => undefined };
  new LeaseExpiry({
    store,
    leadership,
    proposer: { propose },
    scope: scopeFor(t),
    clock: systemClock,
    logger,
  });
  await grant(4, 1);
  t.ok(await until("all have ended", DEADLINE_MS, async () => store.kv.leaseEndMs === null || null));
});
