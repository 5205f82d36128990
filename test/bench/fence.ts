import { execFile } from "node:child_process";
import { dirname, join } from "node:path";
import { promisify } from "node:util";
import { BUNDLE } from "../harness/bundle.ts";

const SECONDS = 21;
/** Renews the lease as an agent does, and prints the nanoseconds of CPU that the fence has used meanwhile. */
const SCRIPT = `
mount -t tmpfs none /run && mkdir /run/trivet || exit 1
[[ $1 == true ]] && echo 0 > /run/trivet/address.lease
renew() { read now _ < /proc/uptime; echo $((10#\${now/./} + 1000)) $(< /proc/sys/kernel/random/uuid) > /run/new; mv /run/new /run/trivet/pods.lease; }
used() { sum=0; for pid in $(< /proc/$fence/task/$fence/children); do read ns _ < /proc/$pid/schedstat; ((sum += ns)); done; echo $sum; }
renew; bash "$0" & fence=$!
sleep 1; before=$(used)
for ((at = 0; at < ${SECONDS}; at += 3)); do renew; sleep 3; done
echo $(($(used) - before))`;

/** Resolves with the share of a core that an idle fence uses, in percent. Null without the right to create namespaces. */
export function measureFence(hasAddress: boolean): Promise<number | null> {
  const flags = ["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"];
  const fence = join(dirname(BUNDLE), "fence.sh");
  return promisify(execFile)("unshare", [...flags, "bash", "-c", SCRIPT, fence, String(hasAddress)]).then(
    ({ stdout }) => Number(stdout) / (SECONDS * 1e7),
    () => null,
  );
}
