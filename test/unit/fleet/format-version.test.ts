import { t } from "tap";
import { formatVersion } from "../../../agent/protocol/documents/format-version.ts";

t.test("formatVersion() shows a time as a date, and any other version as it is", async (t) => {
  t.equal(formatVersion(1_798_798_997), "2027-01-01T10:23:17Z");
  t.equal(formatVersion("1798798998"), "2027-01-01T10:23:18Z", "the steps of a rollout are a second apart");
  t.equal(formatVersion(5), "5");
  t.equal(formatVersion(Number.MAX_SAFE_INTEGER), "9007199254740991", "no date is that late");
});
