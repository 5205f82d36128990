import { t } from "tap";
import {
  diagnoseCluster,
  diagnoseDisk,
  diagnoseDownLink,
  diagnoseKernel,
  diagnoseMulticast,
  diagnoseProbes,
} from "../../../agent/cli/doctor/diagnose.ts";
import { redact } from "../../../agent/cli/doctor/doctor.ts";
import { createProblem } from "../../../agent/core/status/problems.ts";
import { sampleStatus } from "../../harness/api/sample-status.ts";

// Faults that a test cannot cause. test/system/network/doctor.test.ts has the real ones.

t.test("diagnoseCluster() calls the cluster ok unless a problem needs attention", async (t) => {
  const notice = createProblem("an-update-is-running", "software/till", "It is running.");
  const warning = createProblem("a-table-is-not-captured", "tables/sale", "It is missing.");
  t.match(diagnoseCluster({ ...sampleStatus(), problems: [notice] }), [{ result: "ok" }, notice]);
  t.strictSame(diagnoseCluster({ ...sampleStatus(), problems: [warning, notice] }), [warning, notice]);
});

t.test("diagnoseKernel() distinguishes a missing module from one that it cannot look up", async (t) => {
  const kernel = { release: "6.1.0-rpi7", loaded: ["overlay", "bridge", "nf_tables", "nf_conntrack"] };
  const index = "kernel/net/bridge/br_netfilter.ko.xz: kernel/net/bridge/bridge.ko.xz\n";
  t.match(diagnoseKernel({ ...kernel, index }), [{ severity: "warning", text: /lacks veth\./ }]);
  t.match(diagnoseKernel({ ...kernel, index: `${index}kernel/drivers/net/veth.ko` }), [{ result: "ok" }]);
  t.match(diagnoseKernel({ ...kernel, index: null }), [{ result: "skipped" }]);
  t.match(diagnoseKernel({ ...kernel, index, release: "5.10.0" }), [
    { severity: "warning", text: /too old/ },
  ]);
});

t.test("diagnoseDisk() reports file system errors and wear", async (t) => {
  const disk = { freeBytes: 2 ** 30, fileSystem: "errors", lifeLeftPercent: 10 } as const;
  t.match(diagnoseDisk("/data", disk, { diskWatermarkBytes: 1 }), [{ remedy: /fsck/ }, { text: /eMMC/ }]);
  t.match(diagnoseDisk("/data", disk, { diskWatermarkBytes: 2 ** 30 }), [{ id: "a-disk-is-nearly-full" }]);
});

t.test("diagnoseProbes() tolerates one lost probe, but not latency above a heartbeat", async (t) => {
  const probes = { url: "mqtts://shop-2:8883", sent: 4, roundTripsMs: [200, 1, 300], error: null };
  t.match(diagnoseProbes(probes, 250), [{ result: "ok" }]);
  t.match(diagnoseProbes(probes, 150), [{ severity: "warning", text: /latency is 200.0 ms/ }]);
  t.match(diagnoseProbes({ ...probes, roundTripsMs: [] }, 150), [
    { severity: "warning", text: /unreachable/ },
  ]);
});

t.test("diagnoseDownLink() does not blame the key for a broker that is silent", async (t) => {
  const url = "mqtts://10.0.0.2:8883";
  t.match(diagnoseDownLink({ url, code: "unresponsive", reason: "connack timeout" }), {
    remedy: /frozen or overloaded/,
  });
  t.match(diagnoseDownLink({ url, code: "disconnected", reason: "Not authorized" }), {
    remedy: /cluster key/,
  });
});

t.test("diagnoseMulticast() does not treat silence as success", async (t) => {
  t.match(diagnoseMulticast([], new Set()), [{ result: "skipped" }]);
});

t.test("redact() keeps what a maintainer needs", async (t) => {
  const line = `warn  The node's log failed. node=${"ab".repeat(16)} url=mqtts://shop-2:8883 reason="ENOSPC: no space, open '/var/lib/trivet/log'"`;
  t.equal(redact(line), line);
});
