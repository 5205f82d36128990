import type { BusLimits } from "../bus-limits.ts";

/** A timeout that fires later than this multiple of its delay shows that this process itself is slow. */
const LATE_FACTOR = 1.25;

/**
 * The timeouts of one link. They start short, so that a dead box or a cut cable is noticed quickly. A box that is starved of CPU would miss
 * them on every connection and never recover, so they back off like TCP's (RFC 6298, 5.5).
 *
 * The kernel of a slow box still accepts connections. If the TCP connection fails, the other side is down, and the timeouts are reset.
 */
export class LinkTimeouts {
  readonly #configured: BusLimits;
  #limits: BusLimits;

  constructor(configured: BusLimits) {
    this.#configured = configured;
    this.#limits = configured;
  }

  /** The limits for the next connection. */
  get limits(): BusLimits {
    return this.#limits;
  }

  get isRaised(): boolean {
    return this.#limits !== this.#configured;
  }

  /** Records that a connection or an attempt failed after `lastedMs`. */
  failed({ wasAccepted, lastedMs }: { readonly wasAccepted: boolean; readonly lastedMs: number }): void {
    const { connectTimeoutMs } = this.#limits;
    if (lastedMs >= connectTimeoutMs * (wasAccepted ? 1 : LATE_FACTOR)) this.#set(2 * connectTimeoutMs);
    else if (!wasAccepted) this.#set(0);
  }

  /** Halves the timeouts after a connection has been stable for a long time. */
  relax(): void {
    this.#set(this.#limits.connectTimeoutMs / 2);
  }

  #set(wantedMs: number): void {
    const configured = this.#configured;
    const connectTimeoutMs = Math.min(wantedMs, configured.linkTimeoutMsMax);
    // A ping must be answered within half of the keepalive.
    const neededS = Math.min(Math.ceil((2 * connectTimeoutMs) / 1_000), configured.brokerKeepaliveMaxS);
    const keepaliveS = Math.max(configured.keepaliveS, neededS);
    const isRaised = connectTimeoutMs > configured.connectTimeoutMs;
    this.#limits = isRaised ? { ...configured, connectTimeoutMs, keepaliveS } : configured;
  }
}
