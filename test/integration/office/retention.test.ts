import { t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import { DAY_MS } from "../../../agent/server/database/history.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { changesOf } from "../../harness/fleet/thief.ts";
import { openDatabases } from "./wired-site.ts";

const USUAL = { timeline: "a", ancestors: [], previous: null, isPartial: false, backlog: 0, keepPurged: [] };
const RESET = { op: "reset", columns: [{ name: "id", type: "INTEGER" }], key: ["id"] };

for (const [engine, database] of Object.entries(await openDatabases(t)))
  await t.test(`old messages are deleted, and their rows stay: ${engine}`, async (t) => {
    let day = 0;
    const clock = { ...systemClock, nowMs: () => day * DAY_MS, wallMs: () => Date.UTC(2030, 0, 1 + day) };
    const store = new OfficeStore(database, "shop", clock, 40);
    const rows = async (sql: string) => (await store.read(({ query }) => query(sql))).flat();
    const sell = async (id: number): Promise<void> => {
      const batch = {
        ...USUAL,
        ...changesOf("sale", 2 * id - 1, [RESET, { op: "insert", key: { id }, row: { id } }]),
      };
      await store.store([{ site: "0421", keys: { keyId: "first", replaced: [] }, batch }]);
    };
    const messages = () => rows("SELECT id FROM trivet_message ORDER BY id");
    await sell(1);
    day = 39;
    await sell(2);
    t.strictSame(await messages(), ["1", "2", "3", "4"]);
    day = 75;
    if (engine === "PostgreSQL") {
      await store.read(async ({ query }) => {
        await query("SELECT count(*) FROM trivet_message");
        await t.resolves(store.store([]), "a long query only delays that");
      });
      day += 1;
    }
    await sell(3);
    t.strictSame(await messages(), ["3", "4", "5", "6"]);
    t.strictSame(await rows("SELECT id FROM sale ORDER BY id"), ["1", "2", "3"]);
  });
