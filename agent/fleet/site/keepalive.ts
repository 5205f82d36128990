import { FLEET_KEEPALIVE_S } from "../../config/settings.ts";
import type { Clock } from "../../platform/clock.ts";

const DAY_MS = 86_400_000;

/**
 * The MQTT keepalive of an uplink. Load balancers and NAT routers drop connections that are idle for too long. If an idle connection drops
 * before any ping has been answered on it, the next connection pings after half that idle time.
 */
export class Keepalive {
  /** The configured value in seconds. */
  readonly configuredS: number;
  readonly #clock: Clock;
  #seconds: number;
  #receivedMs = 0;
  #hasPinged = false;

  constructor(clock: Clock, configuredS: number = FLEET_KEEPALIVE_S.default) {
    this.#clock = clock;
    this.configuredS = configuredS;
    this.#seconds = configuredS;
  }

  /** The keepalive to use for the next connection. */
  get seconds(): number {
    return this.#seconds;
  }

  /** Call it for each packet from the broker. */
  received(isPingResponse: boolean): void {
    this.#receivedMs = this.#clock.nowMs();
    this.#hasPinged ||= isPingResponse;
  }

  /**
   * Call it when a connection has ended after `lastedMs`, or with null when none could be made. Returns the reason if this shortens the
   * keepalive, otherwise null.
   */
  ended(lastedMs: number | null): string | null {
    const isProven = this.#hasPinged;
    this.#hasPinged = false;
    // Return to the configured value, since extra pings cost money on a metered link, an outage can look like an idle timeout, and networks
    // change.
    if (lastedMs === null || lastedMs > DAY_MS) this.reset();
    if (lastedMs === null || isProven) return null;
    // A router that forgets the connection silently is noticed only at the next ping.
    const idleS = Math.min(this.#seconds, Math.round((this.#clock.nowMs() - this.#receivedMs) / 1_000));
    if (idleS <= FLEET_KEEPALIVE_S.min) return null;
    this.#seconds = Math.max(FLEET_KEEPALIVE_S.min, Math.floor(idleS / 2));
    return `the connection dropped after ${idleS} s without traffic, so the keepalive is now ${this.#seconds} s`;
  }

  reset(): void {
    this.#seconds = this.configuredS;
  }
}
