import { t } from "tap";
import { UNIT_MS } from "../../../agent/core/config/duration.ts";
import { selectKept } from "../../../agent/desk/backups/retention.ts";
import type { Backup } from "../../../agent/protocol/backups/backup.ts";

const NOW_MS = Date.UTC(2027, 5, 15, 12);
const { m: MINUTE, h: HOUR, d: DAY } = UNIT_MS;

function backup(ageMs: number, more: Partial<Backup> = {}): Backup {
  const parts = [{ name: "database", bytes: 1, claim: null }];
  const id = `${ageMs} ${JSON.stringify(more)}`;
  return {
    id,
    repository: "a",
    arrivedMs: NOW_MS - ageMs,
    takenMs: 0,
    isSuspect: false,
    cluster: "c",
    parts,
    ...more,
  };
}

function series(everyMs: number, forMs: number, more: Partial<Backup> = {}): Backup[] {
  return Array.from({ length: forMs / everyMs }, (_, nth) => backup(nth * everyMs, more));
}

function volume(name: string, claim: string): Partial<Backup> {
  return { parts: [{ name, bytes: 1, claim }] };
}

t.test("selectKept() keeps a month of daily backups, and a year of monthly ones", async (t) => {
  const days = [...selectKept(series(DAY, 800 * DAY), NOW_MS)]
    .map(({ arrivedMs }) => new Date(arrivedMs).toISOString().slice(0, 10))
    .sort();
  t.strictSame(days.slice(0, 3), ["2026-07-01", "2026-08-01", "2026-09-01"]);
  t.strictSame(days.slice(10, 12), ["2027-05-01", "2027-05-15"]);
  t.equal(days.length, 11 + 32);
});

t.test("selectKept() thins out frequent backups", async (t) => {
  const kept = [...selectKept(series(5 * MINUTE, 10 * DAY), NOW_MS)];
  const countWithin = (ageMs: number) => kept.filter(({ arrivedMs }) => NOW_MS - arrivedMs <= ageMs).length;
  t.strictSame([DAY, 3 * DAY, Infinity].map(countWithin), [289, 289 + 48, 289 + 48 + 8]);
});

t.test("pruning every day leaves the same backups as pruning once", async (t) => {
  const all = series(7 * HOUR, 7 * 70 * DAY).toReversed();
  let left: Backup[] = [];
  for (const each of all) left = [...selectKept([...left, each], each.arrivedMs)];
  t.strictSame(new Set(left.map(({ id }) => id)), new Set([...selectKept(all, NOW_MS)].map(({ id }) => id)));
});

t.test("a flood of later backups pushes out no earlier one", async (t) => {
  const good = series(DAY, 20 * DAY).slice(3);
  const kept = selectKept([...good, ...series(MINUTE, 3 * DAY, { takenMs: NOW_MS - 10 * DAY })], NOW_MS);
  t.ok(good.every((each) => kept.has(each)));
});

t.test(
  "the last backup of a lost cluster, a replaced volume or a closed repository stays for a year",
  async (t) => {
    for (const [old, present] of [
      [{ cluster: "lost" }, {}],
      [{ repository: "closed" }, {}],
      [volume("copy-1", "shop/data"), volume("copy-2", "shop/data")],
    ]) {
      const isKeptAt = (ageMs: number): boolean => {
        const last = backup(ageMs, old);
        return selectKept([backup(ageMs + MINUTE, old), last, backup(0, present)], NOW_MS).has(last);
      };
      t.strictSame([300 * DAY, 400 * DAY].map(isKeptAt), [true, false]);
    }
  },
);

t.test("the last backup of a claim stays forever", async (t) => {
  const last = backup(2_000 * DAY, volume("copy-1", "shop/data"));
  t.ok(selectKept([last, ...series(DAY, 9 * DAY)], NOW_MS).has(last));
});

t.test("neither a silent site nor a clock that jumps ahead loses backups", async (t) => {
  const week = series(DAY, 7 * DAY);
  t.equal(selectKept(week, NOW_MS + 900 * DAY).size, 7);
  t.equal(selectKept([...week, backup(-900 * DAY)], NOW_MS).size, 8);
});

t.test("selectKept() keeps each backup that undoes a restore for a year", async (t) => {
  const undoing = [200 * DAY - HOUR, 200 * DAY - HOUR - MINUTE].map((ageMs) =>
    backup(ageMs, { isReplaced: true }),
  );
  const tooOld = backup(400 * DAY - HOUR, { isReplaced: true });
  const kept = selectKept([...series(DAY, 800 * DAY), ...undoing, tooOld], NOW_MS);
  t.strictSame(
    [...kept].filter(({ isReplaced }) => isReplaced).toSorted((a, b) => a.arrivedMs - b.arrivedMs),
    undoing,
  );
});
