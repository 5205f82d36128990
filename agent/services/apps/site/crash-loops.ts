import type { Fault } from "./health.ts";

/** With the kubelet's backoff, this many restarts take about 40 s. */
const RESTARTS_MAX = 3;

/**
 * Finds a crash loop in a release that is being installed. Pods may crash until what they need has started, so restarts count only while
 * crashes are all that is left to wait for.
 */
export class CrashLoops {
  /** How often each container had been restarted when its count began. */
  readonly #before = new Map<string, number>();

  /** `faults` has one for each object that is not ready. `isSettled` is false while something outside the release may still start. */
  find(faults: readonly Fault[], isSettled: boolean): Fault | undefined {
    if (!isSettled || !faults.every(({ is, isUpdated }) => is === "crash" && isUpdated)) {
      this.#before.clear();
      return undefined;
    }
    return faults.find(({ pod, container }) => {
      const restarts = container?.restartCount ?? 0;
      const before = this.#before.getOrInsert(`${pod?.metadata.uid}/${container?.name}`, restarts);
      return restarts >= before + RESTARTS_MAX;
    });
  }
}
