import { t } from "tap";
import { sizeOfSite } from "../../../agent/desk/fleet/site-size.ts";
import { SAMPLE_REPORT, sampleBox } from "../../harness/fleet/sample-report.ts";

function sizeOf(enrolled: unknown, reported: number): number {
  const fleet = JSON.parse(JSON.stringify({ sites: { "0421": { key: "", boxes: enrolled } } }));
  const boxes = Array.from({ length: reported }, () => sampleBox("till"));
  return sizeOfSite(fleet, "0421", { ...SAMPLE_REPORT, boxes });
}

t.test("sizeOfSite() follows a site that has grown, but not one that has lost boxes", async (t) => {
  t.equal(sizeOf(1, 1), 1);
  t.equal(sizeOf(1, 3), 3, "nobody has updated fleet.json");
  t.equal(sizeOf(undefined, 1), 3, "a recovered site");
  t.equal(sizeOf(undefined, 4), 3, "a dead box has not been removed");
  t.equal(sizeOf(5, 3), 5);
  t.throws(() => sizeOf("many", 1), /"boxes" of site 0421 in fleet.json: found "many"/);
});
