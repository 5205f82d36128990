import type { Clock } from "../../platform/clock.ts";
import type { SiteHealth } from "./fleet-report.ts";
import type { Uplink } from "./uplink.ts";

/** An election, or a restart of all boxes, is usually over by then. */
const GRACE_MS = 15_000;

/**
 * Lets the operator tell a site without a quorum from a site without an uplink. After a while without a leader, one of the remaining boxes
 * leaves a report at the broker.
 *
 * It connects only once for each outage. The box may be the minority of a partition, and its connection then displaces the one of the
 * majority, which comes back within a minute and replaces the report.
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
  update({ nodeId, leader, words }: SiteHealth, connect: () => Uplink): void {
    const nowMs = this.#clock.nowMs();
    this.#dueMs = leader === null ? (this.#dueMs ?? nowMs + GRACE_MS) : null;
    const isFirst = [...words].every(([id, word]) => word === null || id >= nodeId);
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
