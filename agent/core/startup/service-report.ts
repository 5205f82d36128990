import type { Scope } from "../../platform/async/scope.ts";
import type { ServiceManager } from "../../platform/process/service-manager.ts";
import type { AgentStatus } from "../status/agent-status.ts";
import type { Service } from "../status/service.ts";

/** The number of keep-alives per watchdog period. Several are sent, so that losing one is harmless. */
const FEEDS = 3;

/**
 * Sends systemd a line for `systemctl status`, and keep-alives for its watchdog. The keep-alives stop if the event loop or the database is
 * stuck. They continue if only the disk or the network is failing, because that is no reason to restart the agent.
 */
export class ServiceReport implements Service {
  readonly #manager: ServiceManager;
  readonly #scope: Scope;
  #lastText = "";
  #isStuck = false;

  constructor(manager: ServiceManager, scope: Scope) {
    this.#manager = manager;
    this.#scope = scope;
  }

  /** Reports readiness early, so that systemd does not block while the agent waits for disk space or for a response to its join token. */
  started(): void {
    const { watchdogMs } = this.#manager;
    this.#manager.notify({ READY: 1, STATUS: "starting", WATCHDOG: 1 });
    if (watchdogMs === null) return;
    this.#scope.every(watchdogMs / FEEDS, () => {
      if (!this.#isStuck) this.#manager.notify({ WATCHDOG: 1 });
    });
  }

  onStatus(status: AgentStatus): void {
    const text = summaryOf(status);
    if (text !== this.#lastText) this.#manager.notify({ STATUS: text });
    this.#lastText = text;
    this.#isStuck = status.raft.isStuck;
  }

  stopping(): void {
    this.#manager.notify({ STOPPING: 1, STATUS: "stopping" });
  }
}

/** Returns a line such as `leader; HA: yes, 3 of 3 voters, tolerates 1 more failure`. */
function summaryOf({ raft, cluster, problems }: AgentStatus): string {
  // systemd shows a single line, so only the first problem fits.
  return [raft.role, cluster.health, ...problems.slice(0, 1).map(({ text }) => text)].join("; ");
}
