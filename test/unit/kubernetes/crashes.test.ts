import { t } from "tap";
import { findLastError } from "../../../agent/privileged/kubernetes-host/crashes.ts";

const EXIT = "trivet-kube@kubelet.service: Main process exited, code=exited, status=1/FAILURE";
const KILL = "trivet-kube@kubelet.service: Main process exited, code=killed, status=9/KILL";
const klog = (text: string): string => `E0103 13:30:04.000001    12 run.go:72] ${text}`;

t.test("findLastError() says why the last run ended", async (t) => {
  const cases = [
    [[klog("minor"), klog("fatal"), EXIT, klog("of the next run")], "fatal"],
    [[klog("minor"), "panic: bad state", "goroutine 1 [running]:", EXIT], "panic: bad state"],
    [["Error: unknown flag: --x", "Usage:", "  --y", EXIT], "Error: unknown flag: --x"],
    [[klog("of an earlier run"), EXIT, "address already in use", EXIT], "address already in use"],
    [[klog("minor"), KILL], KILL],
    [[EXIT], EXIT],
  ] as const;
  for (const [lines, error] of cases) t.equal(findLastError(`${lines.join("\n")}\n`), error);
});
