import type { Clock } from "../../platform/clock.ts";
import { TokenBucket } from "../../platform/limits/token-bucket.ts";

/** Returns how many bytes are still to be written to some files, by path. */
export type Reservation = () => readonly (readonly [path: string, bytes: number])[];

/** What all downloads of a box share, whether they are for updates, apps or tables. Only `ArtifactCache` uses it. */
export interface DownloadLimits {
  /** A token is a millisecond at `update-rate`. It is not a byte, because that setting can change during a download. */
  readonly link: TokenBucket;
  readonly disk: Set<Reservation>;
}

export function createDownloadLimits(clock: Clock): DownloadLimits {
  return { link: new TokenBucket(clock, { burst: 0, intervalMs: 1 }), disk: new Set() };
}
