import { open, readFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { findServiceManager } from "../../../agent/platform/process/service-manager.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const logger = { log: () => undefined };
const { pid } = process;

t.test("findServiceManager() writes to the file that systemd has opened for the service", async (t) => {
  const path = join(t.testdir(), "heard");
  const file = await open(path, "a");
  t.teardown(() => file.close());
  // The first descriptor that systemd passes is number 3.
  const names = [...Array<string>(file.fd - 3).fill("other"), "notify"];
  const env = {
    NOTIFY_SOCKET: "/run/systemd/notify",
    WATCHDOG_USEC: "60000000",
    WATCHDOG_PID: String(pid),
    LISTEN_PID: String(pid),
    LISTEN_FDS: String(names.length),
    LISTEN_FDNAMES: names.join(":"),
  };
  const manager = findServiceManager(env, pid, logger);
  t.equal(manager?.watchdogMs, 60_000);
  manager?.notify({ READY: 1 });
  manager?.notify({ STATUS: "leader", WATCHDOG: 1 });
  manager?.notify({ STATUS: "two\nlines" });
  const heard = await until("all notifications", DEADLINE_MS, async () => {
    const text = await readFile(path, "utf8");
    return text.includes("lines") ? text : null;
  });
  t.equal(
    heard,
    "READY=1STATUS=two lines\nWATCHDOG=1",
    "the first datagram, then one with everything that was queued meanwhile",
  );
  t.equal(
    findServiceManager({ ...env, WATCHDOG_PID: "1" }, pid, logger)?.watchdogMs,
    null,
    "the watchdog is for another process",
  );
});

t.test("findServiceManager() returns null without a service manager", async (t) => {
  t.equal(findServiceManager({}, pid, logger), null);
});
