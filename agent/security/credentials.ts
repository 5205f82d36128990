import type { Clock } from "../platform/clock.ts";
import { LruCache } from "../platform/lru-cache.ts";

const BEARER = /^Bearer +([\w.~+/-]+=*) *$/i;
const BASIC = /^Basic +([A-Za-z0-9+/]+=*) *$/i;

/**
 * Extracts the token from an Authorization header, or returns null. The token is either a Bearer token (RFC 6750 2.1) or the password of
 * Basic authentication (RFC 7617 2) with any user name. Browsers and rqlite's clients send the latter.
 */
export function tokenIn(authorization: string | undefined): string | null {
  if (authorization === undefined) return null;
  const bearer = BEARER.exec(authorization)?.[1];
  if (bearer !== undefined) return bearer;
  const basic = BASIC.exec(authorization)?.[1];
  const login = basic === undefined ? "" : Buffer.from(basic, "base64").toString("utf8");
  const colon = login.indexOf(":");
  return colon < 0 ? null : login.slice(colon + 1);
}

/** An address may have a burst of `FAILURES_MAX` failures, and then one every `FORGIVEN_MS`. */
const FAILURES_MAX = 20;
const FORGIVEN_MS = 3_000;
const ADDRESSES_MAX = 1_000;

/**
 * Rate-limits invalid tokens per address. Over the limit, the client gets `too-many-failures` and a warning is logged. Valid tokens are
 * still accepted: tokens cannot be guessed (see `newAccessToken`), and one client must not lock out others that share its address.
 */
export class FailureLimit {
  readonly #clock: Clock;
  /** When all failures of an address will be forgiven. */
  readonly #forgivenMs = new LruCache<number>({ countMax: ADDRESSES_MAX, sizeMax: ADDRESSES_MAX });

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Counts a failure. Returns false if the address is over the limit. */
  allows(address: string): boolean {
    const nowMs = this.#clock.nowMs();
    const forgivenMs = Math.max(this.#forgivenMs.get(address) ?? 0, nowMs) + FORGIVEN_MS;
    if (forgivenMs - nowMs > FAILURES_MAX * FORGIVEN_MS) return false;
    this.#forgivenMs.set(address, forgivenMs, 1);
    return true;
  }
}
