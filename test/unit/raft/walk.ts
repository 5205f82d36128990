import { membersOf } from "../../../agent/core/raft/quorum.ts";
import type { Configuration } from "../../../agent/core/raft/types.ts";
import { seededRng } from "../../harness/rng.ts";
import { Churn } from "./churn.ts";
import { bootstrapDisk, EMPTY_DISK } from "./disk.ts";
import { drawConfiguration } from "./draw-configuration.ts";
import { FaultInjector } from "./fault-injector.ts";
import { TIMING, WalkWorld } from "./walk-world.ts";

/** The virtual durations of the fault phase and of the recovery that follows. */
const FAULT_PHASE_MS = 10_000;
const RECOVERY_MS = 20_000;

export interface WalkResult {
  readonly elections: number;
  readonly committed: number;
  readonly confirmedReads: number;
  readonly crashes: number;
  readonly changes: number;
  readonly restores: number;
  /** The time from the end of the faults until all members have applied a new entry. */
  readonly recoveryMs: number;
}

/** Runs a cluster through faults and recovery. The same seed gives the same run. Throws if a rule is broken. */
export function walk(seed: number, trace?: (line: string) => void): WalkResult {
  const rng = seededRng(seed);
  const configuration = drawConfiguration(rng);
  const world: WalkWorld = new WalkWorld({
    rng,
    ...(trace && { trace }),
    onSnapshotNeeded: (member) => churn.fetch(member, member.snapshotFrom),
  });
  const churn = new Churn(world);
  found(world, configuration);
  const faults = new FaultInjector(world, churn);
  world.at(0, () => faults.begin());
  world.runTo(FAULT_PHASE_MS, () => false);
  const recoveryMs = recover(world, faults);
  const { elections, committed, confirmedReads } = world.safety;
  return {
    elections,
    committed: committed.length,
    confirmedReads,
    crashes: world.crashes,
    changes: churn.changes,
    restores: churn.restores,
    recoveryMs,
  };
}

/** Starts all members with the configuration in their logs. Sometimes only the first has it, and the others are empty. */
function found(world: WalkWorld, configuration: Configuration): void {
  const isFresh = world.rng.float() < 0.5;
  const genesis = bootstrapDisk(configuration);
  for (const id of membersOf(configuration)) world.add(id, isFresh && id !== "a" ? EMPTY_DISK : genesis);
  for (const member of world.members.values()) world.start(member);
}

/** Ends all faults, and waits for the members to agree. Returns how long that took, and throws if it took too long. */
function recover(world: WalkWorld, faults: FaultInjector): number {
  world.calm();
  const { safety } = world;
  const startMs = world.nowMs;
  let proposed = Number.POSITIVE_INFINITY;
  let retryMs = startMs;
  world.runTo(startMs + RECOVERY_MS, () => {
    if (world.nowMs >= retryMs && safety.committed.length < proposed) {
      // The entry of a deposed leader may never commit, so retry with the next leader.
      const index = faults.propose();
      if (index !== null) {
        proposed = index;
        retryMs = world.nowMs + TIMING.electionMs;
      }
    }
    const { configuration } = safety;
    return (
      // Without this, the check below would pass for a cluster that has never committed, because it has no members.
      safety.committed.length >= proposed &&
      configuration.outgoing.length === 0 &&
      [...membersOf(configuration)].every((id) => (world.members.get(id)?.store.index ?? 0) >= proposed)
    );
  });
  const recoveryMs = world.nowMs - startMs;
  if (recoveryMs < RECOVERY_MS) return recoveryMs;
  const states = [...world.members.values()].map(
    ({ id, raft }) => `${id} ${raft.role} in ${raft.term}, commit ${raft.commitIndex} of ${raft.lastIndex}`,
  );
  throw new Error(`no agreement ${RECOVERY_MS} ms after everything was healed: ${states.join("; ")}`);
}
