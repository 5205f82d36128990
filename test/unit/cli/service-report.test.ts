import { t } from "tap";
import { ServiceReport } from "../../../agent/core/startup/service-report.ts";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import type { ServiceState } from "../../../agent/platform/process/service-manager.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

const health = "HA: yes, 3 of 3 voters";

function statusOf(isStuck: boolean): AgentStatus {
  return { raft: { role: "leader", isStuck }, cluster: { health }, problems: [] } as unknown as AgentStatus;
}

t.test("ServiceReport feeds the watchdog only while the agent makes progress", async (t) => {
  const clock = new ManualClock();
  const reported: ServiceState[] = [];
  const manager = { watchdogMs: 60_000, notify: (state: ServiceState) => void reported.push(state) };
  const scope = testScope(clock);
  const report = new ServiceReport(manager, scope);
  const news = (): readonly ServiceState[] => reported.splice(0);

  report.started();
  t.match(news(), [{ READY: 1, STATUS: "starting" }]);
  clock.advance(20_000);
  t.strictSame(news(), [{ WATCHDOG: 1 }], "while it waits for something");
  report.onStatus(statusOf(false));
  t.strictSame(news(), [{ STATUS: `leader; ${health}` }]);
  clock.advance(19_000);
  report.onStatus(statusOf(false));
  t.strictSame(news(), [], "nothing has changed, and the watchdog is not due yet");
  clock.advance(1_000);
  t.strictSame(news(), [{ WATCHDOG: 1 }], "also without a new status");
  report.onStatus(statusOf(true));
  clock.advance(60_000);
  t.strictSame(news(), [], "the database is stuck");
  report.onStatus(statusOf(false));
  clock.advance(20_000);
  t.strictSame(news(), [{ WATCHDOG: 1 }]);
  report.stopping();
  t.match(news(), [{ STOPPING: 1 }]);
  await scope.close();
  t.equal(clock.timers, 0);
});
