import type { ReadLevel } from "../../../agent/core/datastore/sql-service.ts";
import type { SimNode } from "../model/sim-node.ts";
import type { SimProcess } from "../model/sim-process.ts";
import type { ClusterWatch } from "./cluster-watch.ts";
import type { ReplicaWatch } from "./replica-watch.ts";
import { check } from "./violation.ts";

export interface ReadFloorOptions {
  readonly nodes: readonly SimNode[];
  readonly watch: ClusterWatch;
  readonly replicas: ReplicaWatch;
}

const NOWHERE = { memberId: "", appliedIndex: 0, replicaFault: null };

/**
 * Computes the lowest index that a read must reflect. Every read must see what its node had applied when the read started. A weak read must
 * also see the leader's commit index at that time, which can be checked if there is only that one leader until the response. A linearizable
 * or strong read must see everything that any leader had committed, acknowledged or not.
 */
export class ReadFloor {
  readonly #options: ReadFloorOptions;

  constructor(options: ReadFloorOptions) {
    this.#options = options;
  }

  /** Call this when the read starts. Call the returned function when the read completes, to get the index. */
  at({ replica }: SimProcess, level: ReadLevel): () => number {
    const { watch, replicas } = this.#options;
    const { memberId, appliedIndex, replicaFault } = replica?.status() ?? NOWHERE;
    const leader = level === "none" ? null : this.#onlyLeader();
    const commitIndex = leader?.replica?.raft.commitIndex ?? 0;
    const isLinearizable = level === "linearizable" || level === "strong";
    const promised = Math.max(appliedIndex, isLinearizable ? watch.countedIndex : 0);
    const { elections } = watch;
    const { changes } = replicas;
    return () => {
      const isStillOut =
        replicaFault !== null && replica?.state.fault === replicaFault && replicas.changes === changes;
      check(!isStillOut, () => `${memberId} served a read from a quarantined replica: ${replicaFault}`);
      const isCertain = leader !== null && this.#onlyLeader() === leader && watch.elections === elections;
      return isCertain ? Math.max(promised, commitIndex) : promised;
    };
  }

  #onlyLeader(): SimProcess | null {
    const leaders = this.#options.nodes.flatMap(({ process }) => {
      return process?.replica?.leadership.isLeader === true ? [process] : [];
    });
    return leaders.length === 1 ? (leaders[0] ?? null) : null;
  }
}
