import type { Clock } from "../../platform/clock.ts";
import type { Random } from "../../platform/random.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { ConsensusOptions } from "../../replica/consensus/consensus.ts";
import { foundCluster } from "../../replica/consensus/log-startup.ts";
import type { ReplicaLog } from "../../replica/ports.ts";
import { newClusterId } from "../cluster-merge.ts";
import type { DataDirectory } from "../data/data-directory.ts";

export interface EstablishOptions {
  /** The member IDs of this node and of the nodes that gave it their founding promise. */
  readonly voters: readonly string[];
  /** The monotonic deadline after which the other nodes may join another founder. Null if this node founds the cluster alone. */
  readonly endMs: number | null;
  readonly log: ReplicaLog;
  readonly data: Pick<DataDirectory, "joinCluster" | "leaveCluster">;
  readonly clock: Clock;
  readonly random: Random;
}

/**
 * Durably creates a new cluster on its founder. The log is written first, and the node record commits the founding. After a crash, the next
 * start removes a log that has no record.
 *
 * Rejects with `founding-late` if the disk was too slow. No cluster exists then, and the process must exit because the log is not empty.
 */
export async function establishCluster(options: EstablishOptions): Promise<{
  readonly clusterId: string;
  readonly recovered: ConsensusOptions["recovered"];
}> {
  const { voters, endMs, log, data, clock, random } = options;
  const isLate = (): boolean => endMs !== null && clock.nowMs() > endMs;
  const recovered = await foundCluster(log, voters);
  if (isLate()) throw late();
  const clusterId = newClusterId(random);
  await data.joinCluster(clusterId, voters.length > 1);
  if (isLate()) {
    // Undoing is safe, because no other node knows of the cluster yet.
    await data.leaveCluster();
    throw late();
  }
  return { clusterId, recovered };
}

function late(): TrivetError {
  return new TrivetError(
    "founding-late",
    "Timed out creating the cluster because the disk is too slow. Another node may have created one. Restart this node to try again.",
  );
}
