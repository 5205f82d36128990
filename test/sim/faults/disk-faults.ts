import { UNFINISHED_SEGMENT_NAME } from "../../../agent/core/log/log-types.ts";
import type { DiskCall, DiskVerdict } from "../../harness/memory-directory.ts";
import type { SimRandom } from "../model/sim-random.ts";
import type { FaultMix } from "./fault-mix.ts";

export interface DiskFaultsOptions {
  readonly mix: FaultMix["disk"];
  readonly random: SimRandom;
  /** False once the fault phase is over. */
  readonly isFaultPhase: () => boolean;
  readonly isFull: () => boolean;
  /** Resolves after a delay. Never resolves if the process dies first. */
  readonly wait: (ms: number) => Promise<void>;
  /** Called when the process must die in the middle of this call. */
  readonly onDeath: (call: DiskCall) => void;
  /** Called when a call fails, which gives the process a valid reason to exit. */
  readonly onFault: () => void;
}

/** Decides the outcome of each call to one node's disk. */
export function diskFaults(
  options: DiskFaultsOptions,
): (call: DiskCall) => DiskVerdict | Promise<DiskVerdict> {
  const { mix, random, isFaultPhase, isFull, wait, onDeath, onFault } = options;

  const verdictOf = (call: DiskCall): DiskVerdict => {
    if (isFull() && call.operation === "write" && call.name === UNFINISHED_SEGMENT_NAME) return "ENOSPC";
    if (!isFaultPhase()) return undefined;
    if (mix.diesInCallRate > 0 && random.isTrue(mix.diesInCallRate)) {
      onDeath(call);
      return "halt";
    }
    if (call.operation === "sync" && random.isTrue(mix.failedSyncRate)) return "EIO";
    if (call.operation === "write" && random.isTrue(mix.failedWriteRate))
      return random.pick(["EIO", "ENOSPC"]);
    return undefined;
  };

  return (call) => {
    // Future segments are zero-filled page by page. Those writes are most of the calls, and not interesting.
    if (call.operation === "write" && call.name === UNFINISHED_SEGMENT_NAME && !isFull()) return undefined;
    const verdict = verdictOf(call);
    if (verdict !== undefined && verdict !== "halt") onFault();
    if (verdict === "halt" || (call.operation !== "sync" && call.operation !== "sync-directory"))
      return verdict;
    const isSlow = isFaultPhase() && random.isTrue(mix.slowRate);
    const ms = isSlow ? mix.slowMs * random.between(0.5, 1.5) : mix.syncMs * random.between(0.5, 1.5);
    return wait(ms).then(() => verdict);
  };
}
