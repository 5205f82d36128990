import { copyFile, readdir } from "node:fs/promises";
import { join } from "node:path";
import t from "tap";
import { lookUpTimeZone, offsetAt, TIME_ZONE_KEY } from "../../../agent/core/store/data/time-zone.ts";
import type { StoreEntry } from "../../../agent/core/store/data/types.ts";
import { transfer } from "../../harness/store/copy-snapshot.ts";
import { entry, objectsEntry, StoreNode } from "../../harness/store/store-node.ts";

function zoneEntry(index: number, name: string, revision: 0 | null = null): StoreEntry {
  const body = Buffer.from(JSON.stringify(lookUpTimeZone(name)));
  return objectsEntry(index, [{ kind: "put", key: TIME_ZONE_KEY, body, revision }]);
}

t.test("lookUpTimeZone() finds short, odd and negative offsets to the second", async (t) => {
  const cases = [
    ["Europe/Berlin", "2026-03-29T01:00:00Z", 3_600, 7_200],
    ["Europe/Berlin", "1995-09-24T01:00:00Z", 7_200, 3_600],
    ["Australia/Lord_Howe", "2020-10-03T15:30:00Z", 37_800, 39_600],
    ["America/Boa_Vista", "2000-10-15T03:00:00Z", -10_800, -14_400],
    ["Pacific/Apia", "2011-12-30T10:00:00Z", -36_000, 50_400],
    ["Africa/Monrovia", "1972-01-07T00:44:30Z", -2_670, 0],
  ] as const;
  for (const [name, change, before, after] of cases) {
    const zone = lookUpTimeZone(name);
    const timeS = Date.parse(change) / 1_000;
    t.same([offsetAt(zone, timeS - 1), offsetAt(zone, timeS)], [before, after], `${name} at ${change}`);
  }
});

t.test("localtime and utc use the zone that the log had at each entry", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const insert = "INSERT INTO t VALUES (datetime('now', 'localtime'))";
  const log = [
    entry(1, ["CREATE TABLE t (at)", insert]),
    zoneEntry(2, "Asia/Tokyo", 0),
    zoneEntry(3, "America/Lima", 0),
    entry(4, [insert]),
    zoneEntry(5, "Europe/Berlin"),
    entry(6, [insert]),
  ];
  const written = [["2023-11-14 22:13:21"], ["2023-11-15 07:13:24"], ["2023-11-14 23:13:27"]];
  await node.store.apply(log);
  t.same(await node.rows("SELECT * FROM t"), written);

  await node.reopen();
  const times = ["1975-07-01 12:00", "2026-03-29 00:59:59", "2026-03-29 01:00", "2026-10-25 01:00"];
  const converted = await node.rows(
    "SELECT time(value, 'localtime'), time(value, 'localtime', 'utc') FROM json_each(?)",
    [JSON.stringify(times)],
  );
  t.match(converted, [
    ["13:00:00", "12:00:00"],
    ["01:59:59", "00:59:59"],
    ["03:00:00", "01:00:00"],
    ["02:00:00"],
  ]);

  const joiner = await StoreNode.create();
  t.teardown(() => joiner.remove());
  await transfer(node.store, joiner.store);
  t.same(
    await joiner.rows("SELECT time('2026-07-01 12:00', 'localtime')"),
    [["14:00:00"]],
    "a snapshot carries it",
  );

  const behind = await StoreNode.create();
  t.teardown(() => behind.remove());
  await behind.store.apply(log.slice(0, 3));
  await node.reopenAfter(() =>
    behind.reopenAfter(async () => {
      for (const name of await readdir(node.directory))
        if (name.startsWith("state.db"))
          await copyFile(join(node.directory, name), join(behind.directory, name));
    }),
  );
  await behind.store.apply(log.slice(3));
  t.same(await behind.rows("SELECT * FROM t"), written, "also when a crash left state.db ahead");
});
