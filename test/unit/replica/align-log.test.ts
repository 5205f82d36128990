import { t } from "tap";
import type { LogPosition } from "../../../agent/core/raft/types.ts";
import {
  alignLog,
  assertOneHistory,
  isOneHistory,
} from "../../../agent/core/replica/consensus/log-startup.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import { commands, hardState, openLog, reopen } from "../log/log-fixture.ts";

/** A log with five entries of term 1, two of them committed, and a store that has installed a snapshot at `installed`. */
async function alignTo(installed: LogPosition | null) {
  const before = new MemoryDirectory();
  const { log: writing } = await openLog(before);
  await writing.append({ entries: commands(1, 5, 1), hardState: hardState(1, "a", 2) });
  const directory = before.kill();
  const { log, recovered } = await openLog(directory);
  let finished = 0;
  const store = {
    pendingInstall: installed,
    finishInstall: async () => {
      finished += 1;
    },
  };
  const aligned = await alignLog({ log, store, recovered });
  // Simulate a power cut right away: the next process must find the state that was returned.
  const found = (await reopen(directory)).recovered;
  return { aligned, found, finished };
}

t.test("alignLog(): a snapshot that ends inside the log keeps the entries after it", async (t) => {
  const { aligned, found, finished } = await alignTo({ index: 3, term: 1 });
  t.strictSame(aligned.base, { index: 3, term: 1 });
  t.strictSame(
    aligned.entries.map(({ index }) => index),
    [4, 5],
  );
  t.strictSame(aligned.hardState, hardState(1, "a", 3));
  t.match(found, aligned);
  t.equal(finished, 1);
});

t.test(
  "alignLog(): a snapshot from a different history replaces the log, and its term is recorded",
  async (t) => {
    for (const installed of [
      { index: 4, term: 3 },
      { index: 90, term: 3 },
    ]) {
      const { aligned, found, finished } = await alignTo(installed);
      t.strictSame(aligned, { base: installed, entries: [], hardState: hardState(3, null, installed.index) });
      t.match(found, { base: installed, hardState: aligned.hardState });
      t.equal(found.entries.length, 0);
      t.equal(finished, 1);
    }
  },
);

t.test("alignLog(): without an installation nothing changes", async (t) => {
  const { aligned, found, finished } = await alignTo(null);
  t.equal(aligned.entries.length, 5);
  t.strictSame(found.base, { index: 0, term: 0 });
  t.equal(finished, 0);
});

/** Entries 3 to 5 with terms 1, 1 and 2, after a base at index 2. */
const LOG = {
  base: { index: 2, term: 1 },
  entries: [...commands(3, 2, 1), ...commands(5, 1, 2)],
  hardState: hardState(2, null, 4),
};

t.test("isOneHistory(): the newest entry of the databases is in the log, or before it", async (t) => {
  const isInLog = (index: number, term: number): boolean =>
    isOneHistory({ newest: { index, term }, pendingInstall: null }, LOG);
  t.ok(isInLog(0, 0), "empty databases are merely incomplete");
  t.ok(isInLog(1, 1));
  t.ok(isInLog(2, 1), "the base itself");
  t.notOk(isInLog(2, 2), "an entry from a different history");
  t.ok(isInLog(4, 1));
  t.notOk(isInLog(4, 2), "an entry of a later leader, which replaced this one and has been lost");
  t.ok(isInLog(5, 2));
  t.notOk(isInLog(6, 2), "the log has lost its end");
});

t.test("isOneHistory(): a snapshot installed just before a crash may be ahead of the log", async (t) => {
  const stands = (installed: LogPosition, newest: LogPosition): boolean =>
    isOneHistory({ newest, pendingInstall: installed }, LOG);
  for (const installed of [
    { index: 90, term: 3 },
    { index: 4, term: 2 },
    { index: 4, term: 1 },
  ])
    t.ok(stands(installed, installed), `${installed.index}/${installed.term}`);
  t.ok(stands({ index: 4, term: 1 }, { index: 5, term: 2 }), "the log continues after it");
  t.notOk(
    stands({ index: 90, term: 3 }, { index: 91, term: 3 }),
    "the log had caught up with the snapshot, and has lost those entries",
  );
  t.notOk(
    stands({ index: 4, term: 2 }, { index: 5, term: 2 }),
    "the entries after a different entry 4 are gone",
  );
  t.notOk(
    stands({ index: 1, term: 1 }, { index: 6, term: 2 }),
    "an installation that the log has caught up with",
  );
});

t.test("assertOneHistory() says where the log ends", async (t) => {
  const store = { newest: { index: 7, term: 2 }, pendingInstall: null };
  t.throws(() => assertOneHistory(store, LOG), {
    code: "log-behind-store",
    message: /applied entry 7 of term 2, but the log lacks that entry \(last index: 5\)/,
  });
  const empty = { base: { index: 0, term: 0 }, entries: [], hardState: hardState(1, null, 0) };
  t.throws(() => assertOneHistory(store, empty), { message: /but the log is empty/ });
  assertOneHistory({ newest: { index: 5, term: 2 }, pendingInstall: null }, LOG);
});
