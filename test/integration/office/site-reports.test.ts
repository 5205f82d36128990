import { t } from "tap";
import { systemClock } from "../../../agent/platform/clock.ts";
import type { FleetReport } from "../../../agent/protocol/reports/report-format.ts";
import { databaseSink } from "../../../agent/server/collector/sink.ts";
import { OfficeStore } from "../../../agent/server/database/office-store.ts";
import { readRosterAt } from "../../../agent/server/database/reports/roster.ts";
import { summarizeSite } from "../../../agent/server/fleet/site-status.ts";
import { SAMPLE_REPORT, sampleBox } from "../../harness/fleet/sample-report.ts";
import { openDatabases } from "./wired-site.ts";

const UNPUBLISHED = { fleet: undefined, site: undefined };

for (const [engine, database] of Object.entries(await openDatabases(t)))
  await t.test(engine, async (t) => {
    let wallMs = Date.UTC(2030, 0, 1);
    const office = new OfficeStore(database, "shop", { ...systemClock, wallMs: () => wallMs });
    const rows = async (sql: string) => (await office.read(({ query }) => query(sql))).flat();
    const report = (site: string, fields: Partial<FleetReport>): Promise<void> => {
      const polled = { isOnline: true, hasAnswered: true, report: { ...SAMPLE_REPORT, site, ...fields } };
      return databaseSink(office).writeSites([summarizeSite(site, polled, UNPUBLISHED, [])], null);
    };

    await t.test("a site keeps its apps while its restarted agent does not know them", async (t) => {
      const running = async () => {
        const [apps] = await rows("SELECT apps FROM trivet_site WHERE site = '0001'");
        return JSON.parse(`${apps}`)?.running;
      };
      await report("0001", { apps: { till: 3 } });
      for (const agent of ["0.2.0", "0.3.0"]) {
        await report("0001", { agent });
        t.strictSame(await running(), { till: 3 });
        t.strictSame(await rows("SELECT agent FROM trivet_site WHERE site = '0001'"), [agent]);
      }
      await report("0001", { apps: { menu: 1 } });
      t.strictSame(await running(), { menu: 1 }, "a report that has apps replaces them all");
    });

    await t.test("the roster from before a theft has none of the boxes that have joined since", async (t) => {
      const boxes = [sampleBox("n1")];
      await report("0002", { boxes });
      const theft = new Date(++wallMs).toISOString();
      // The first two reports arrive in the same millisecond, so their times cannot order them.
      for (const [nth, laterMs] of [1, 0, 1].entries()) {
        wallMs += laterMs;
        boxes.push(sampleBox(`thief${nth}`));
        await report("0002", { boxes, tokenRevision: nth + 1 });
      }
      t.strictSame(await office.read((each) => readRosterAt(each, "0002", theft)), {
        tokenRevision: 0,
        boxes: [{ id: sampleBox("n1").id, name: "n1", joinedAt: null }],
      });
    });
  });
