import { t } from "tap";
import { formatStatus } from "../../../agent/cli/format-status.ts";
import { sampleStatus } from "../../harness/api/sample-status.ts";

t.test("formatStatus() awaits a dead node's confirmation only if the key has changed", async (t) => {
  const status = sampleStatus();
  const keyLine = (inUse: number, isChanging: boolean) => {
    const keys = { inUse, isChanging, isProvisional: false, lacking: ["deadbeef"] };
    const lines = formatStatus({ ...status, cluster: { ...status.cluster, keys } });
    return lines.find((line) => line.startsWith("key "));
  };
  t.equal(keyLine(1, false), "key      number 1");
  t.equal(keyLine(1, true), "key      number 1, rotation in progress; not yet confirmed by deadbeef");
  t.equal(keyLine(2, false), "key      number 2; not yet confirmed by deadbeef");
});
