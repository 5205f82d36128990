import { DurableLog, type UnopenedLog } from "../../../agent/core/log/durable-log.ts";
import type { LogBatch } from "../../../agent/core/log/log-types.ts";
import type { ReplicaLog } from "../../../agent/core/replica/ports.ts";
import type { Logger } from "../../../agent/platform/logger.ts";
import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import { diskFaults } from "../faults/disk-faults.ts";
import { damageMedium } from "../faults/medium-damage.ts";
import { rememberWrites } from "../faults/write-memory.ts";
import type { Machine } from "./machine.ts";

export interface SimLogOptions {
  readonly machine: Machine;
  readonly isAlive: () => boolean;
  readonly logger: Logger;
  /** Called when a disk call fails, which gives the process a valid reason to exit. */
  readonly onFault: () => void;
}

/** Reads the log from a node's disk, with that disk's faults and with any damage done while the node was down. */
export async function readSimLog(options: SimLogOptions): Promise<UnopenedLog> {
  const { machine, isAlive, logger, onFault } = options;
  const { data, env, number, clock, space } = machine;
  const { disk, writes } = data;
  const { random, mix, isFaultPhase } = env;
  disk.onCall = undefined;
  if (isFaultPhase()) await damage(machine);
  disk.onCall = diskFaults({
    mix: mix.disk,
    random,
    isFaultPhase,
    isFull: () => space.isFull,
    wait: (ms) => new Promise((resolve) => clock.after(ms, number, isAlive, resolve)),
    onDeath: () => {
      const isPowerCut = random.isTrue(mix.process.powerCutRate);
      env.world.at(0, number, () => {
        if (isAlive()) machine.crash({ isPowerCut });
      });
    },
    onFault,
  });
  const directory = rememberWrites(disk, writes);
  return DurableLog.read({ directory, logger, segmentBytes: mix.segmentBytes });
}

async function damage({ data, env, number }: Machine): Promise<void> {
  const { disk, writes, files, mediumFault: fault } = data;
  // The fault was drawn earlier. Since then the planner, which cannot know of it, may have made a majority of such nodes voters.
  if (fault === null || !env.watch.hasQuorumWithout(env.lost)) return;
  const databases = files.isDamaged ? null : files.positions;
  const random = env.streamOf(`medium ${number}`);
  if (!(await damageMedium({ disk, writes, fault, random, databases }))) return;
  // The databases are the only evidence of the loss. If a power cut rolled them back first, it would be undetectable.
  files.makeDurable();
  data.hasLostEnd = true;
}

/** Wraps the log for the replica, so that `LogWatch` sees every write. */
export function watchLog(log: DurableLog, machine: Machine, isAlive: () => boolean): ReplicaLog {
  const watch = machine.env.watch.logOf(machine.data.memberId);
  return {
    append: async (batch: LogBatch) => {
      watch.write(batch);
      try {
        await log.append(batch);
        if (isAlive()) watch.persisted(batch);
      } catch (error) {
        const isRefused = isTrivetError(error, "log-full") || isTrivetError(error, "log-busy");
        if (isAlive() && isRefused) watch.refused(batch);
        throw error;
      }
    },
    compact: async (base) => {
      watch.compact(base);
      await log.compact(base);
    },
  };
}
