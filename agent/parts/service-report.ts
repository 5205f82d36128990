import type { AgentStatus } from "../membership/view/agent-status.ts";
import type { Service } from "../membership/view/service.ts";
import type { Scope } from "../platform/async/scope.ts";
import type { Clock } from "../platform/clock.ts";
import type { ServiceManager } from "../platform/service-manager.ts";

/** So often within the time that the watchdog allows: one that gets lost does no harm. */
const FEEDS = 3;

/**
 * Tells systemd how this agent is: a line for `systemctl status`, and a sign of life for its watchdog. The sign comes only with a status that
 * consensus has given just now, and while the database gets on with what it was given; a disk or a network that fails is no reason to
 * start again.
 */
export class ServiceReport implements Service {
  readonly #manager: ServiceManager;
  readonly #clock: Clock;
  /** Feeds the watchdog until the first status. */
  readonly #starting: Scope;
  #told = "";
  #fedMs = Number.NEGATIVE_INFINITY;

  constructor(manager: ServiceManager, scope: Scope) {
    this.#manager = manager;
    this.#clock = scope.clock;
    this.#starting = scope.child();
  }

  /**
   * The agent runs, and may wait for long before it can be asked: for room on the disk, or for an answer to its join token. Whoever has
   * started it need not wait with it.
   */
  started(): void {
    const { watchdogMs } = this.#manager;
    this.#manager.notify({ READY: 1, STATUS: "starting", WATCHDOG: 1 });
    if (watchdogMs !== null)
      this.#starting.every(watchdogMs / FEEDS, () => this.#manager.notify({ WATCHDOG: 1 }));
  }

  onStatus(status: AgentStatus): void {
    void this.#starting.close();
    const text = summaryOf(status);
    const { watchdogMs } = this.#manager;
    const nowMs = this.#clock.nowMs();
    const isDue = watchdogMs !== null && nowMs - this.#fedMs >= watchdogMs / FEEDS;
    const feeds = isDue && !status.raft.isStuck;
    if (feeds) this.#fedMs = nowMs;
    if (text !== this.#told || feeds)
      this.#manager.notify({ ...(text !== this.#told && { STATUS: text }), ...(feeds && { WATCHDOG: 1 }) });
    this.#told = text;
  }

  stopping(): void {
    void this.#starting.close();
    this.#manager.notify({ STOPPING: 1, STATUS: "stopping" });
  }
}

/** Such as `leader; HA: yes, 3 of 3 voters, tolerates 1 more failure`. */
function summaryOf({ raft, cluster }: AgentStatus): string {
  // systemd shows a single line, so only the first problem fits.
  return [raft.role, cluster.health, ...cluster.problems.slice(0, 1)].join("; ");
}
