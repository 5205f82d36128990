import type { Clock } from "../../platform/clock.ts";
import type { SiteHealth } from "./fleet-report.ts";
import type { Uplink } from "./uplink.ts";

/** An election or a restart of all boxes is usually over within this time. */
const GRACE_MS = 15_000;

/**
 * Lets the operator distinguish a site without a quorum from a site without an uplink. After some time without a leader, one of the
 * remaining nodes publishes a report.
 *
 * It connects only once per outage. If this node is on the minority side of a partition, its connection displaces the majority's, which
 * reconnects within a minute and replaces the report.
 */
export class QuorumAlarm {
  readonly #clock: Clock;
  /** When the report is due. Null while there is a leader, infinite once the report is delivered. */
  #dueMs: number | null = null;
  #uplink: Uplink | null = null;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** `connect` opens an uplink that carries the current report. */
  update({ nodeId, leader, statuses }: SiteHealth, connect: () => Uplink): void {
    const nowMs = this.#clock.nowMs();
    this.#dueMs = leader === null ? (this.#dueMs ?? nowMs + GRACE_MS) : null;
    const isFirst = [...statuses].every(([id, status]) => status === null || id >= nodeId);
    if (this.#dueMs === null || nowMs < this.#dueMs || !isFirst) void this.close();
    else if (this.#uplink === null) this.#uplink = connect();
    else if (this.#uplink.isServed) {
      this.#dueMs = Number.POSITIVE_INFINITY;
      void this.close();
    }
  }

  async close(): Promise<void> {
    const uplink = this.#uplink;
    this.#uplink = null;
    await uplink?.close(true);
  }
}
