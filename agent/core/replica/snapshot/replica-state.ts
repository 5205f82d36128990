import type { Context } from "../../../platform/async/context.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { RestoredSnapshot } from "../../raft/core.ts";
import type { SnapshotManifest, SnapshotReceiver } from "../../store/data/snapshot.ts";
import type { LogPosition } from "../../store/data/types.ts";
import type { Store } from "../../store/store.ts";
import type { Applier } from "../consensus/applier.ts";
import type { Consensus } from "../consensus/consensus.ts";
import { placedConfiguration } from "../consensus/membership-record.ts";
import { minSnapshotIndex, type ReplicaFault, type SnapshotRequest } from "../snapshot-request.ts";

const WHY_NOT_SERVING: Readonly<Record<ReplicaFault, string>> = {
  empty: "is incomplete and is waiting for a snapshot",
  diverged: "has diverged and is waiting for a snapshot",
  damaged: "is corrupt and is waiting for a snapshot",
  doubtful: "has a corrupt page and is waiting for a snapshot",
  forked: "conflicts with the leader's log (run `trivet status` on this node)",
};

export interface ReplicaStateOptions extends Context {
  readonly store: Store;
  readonly raft: Consensus["raft"];
  readonly applier: Applier;
  /** Restarts consensus from an installed snapshot. Returns true if the log must be rewritten; `logRestored` is called after that. */
  readonly restore: (snapshot: RestoredSnapshot) => boolean;
  /** Called after the store was replaced, before anything is applied to it. */
  readonly onInstalled: (position: LogPosition) => void;
}

type State =
  | { readonly kind: "sound" }
  /** In service, but the store keeps its `pendingInstall` marker until the log durably starts at the snapshot. */
  | { readonly kind: "installed" }
  /** Out of service. A `pendingInstall` marker stays in the store until another installation finishes or the agent restarts. */
  | { readonly kind: "faulty"; readonly fault: ReplicaFault };

/**
 * Tracks whether this member's replica is in service, and installs snapshots:
 *
 *     hold the applier -> install -> consensus.restore -> release -> the log is durable -> finishInstall
 *
 * A crash leaves either the old replica, or the new replica with a `pendingInstall` marker. `alignLog` uses the marker to repair the log.
 */
export class ReplicaState {
  readonly #options: ReplicaStateOptions;
  #state: State = { kind: "sound" };
  /** After a snapshot is installed, the index at which the log must start. Reset to null once that new start is durable. */
  #logFollowsTo: number | null = null;

  constructor(options: ReplicaStateOptions) {
    this.#options = options;
  }

  /** Why the replica is out of service, or null. While it is out of service, it must not be written, read or sent to other members. */
  get fault(): ReplicaFault | null {
    return this.#state.kind === "faulty" ? this.#state.fault : null;
  }

  /** True if the replica is in service and has no known corrupt page. */
  get isIntact(): boolean {
    return this.fault === null && this.#options.store.toleratedDamage === null;
  }

  /** True if the replica is in service, and no installation is unfinished. */
  get isSettled(): boolean {
    return this.#state.kind === "sound";
  }

  /** Throws `not-serving` if the replica is out of service. */
  assertServing(): void {
    const { fault } = this;
    if (fault === null) return;
    throw new TrivetError(
      "not-serving",
      `This node's replica ${WHY_NOT_SERVING[fault]}. Nothing was changed. Try another node.`,
    );
  }

  /** Throws if the replica must not be sent to another member. */
  assertIntact(): void {
    this.assertServing();
    if (this.isIntact) return;
    // mark: replica: a replica with a corrupt page is not sent
    throw new TrivetError(
      "replica-damaged",
      "This node's replica has a corrupt page. Fetch the snapshot from another node.",
    );
  }

  /** Takes the replica out of service and stops applying entries. Resolves once the store has finished its current batch. */
  leaveService(fault: ReplicaFault): Promise<void> {
    this.#state = { kind: "faulty", fault };
    return this.#options.applier.hold("snapshot");
  }

  /** Puts the existing replica back into service, without a snapshot. The store must have finished its batch. */
  returnToService(): void {
    // The fault may have interrupted a snapshot installation, so finish that now. Only `doubtful` never interrupts an installation.
    this.#state = { kind: this.fault === "doubtful" ? "sound" : "installed" };
    this.#options.applier.release("snapshot");
    this.#maybeFinishInstall();
  }

  /** Replaces the databases with the files in `receiver`. Rejects with `failed`, and changes nothing, if they do not fit. */
  async install(
    receiver: SnapshotReceiver,
    manifest: SnapshotManifest,
    request: SnapshotRequest,
  ): Promise<void> {
    const { raft, applier, restore, onInstalled, logger } = this.#options;
    const { position } = manifest;
    // A snapshot that was requested for one fault may not be acceptable for a different fault.
    const repairsFault = (): boolean => this.fault === null || this.fault === request.reason;
    await applier.hold("snapshot");
    try {
      if (!repairsFault())
        throw new TrivetError(
          "failed",
          "Snapshot discarded: the replica's state changed during the transfer.",
        );
      // Check the snapshot's index again, because the last applied batch may have overtaken it. Unapplied entries after it are harmless.
      const member = { baseIndex: raft.base.index, appliedIndex: applier.appliedIndex };
      if (position.index < minSnapshotIndex(request, member))
        throw new TrivetError(
          "failed",
          `The snapshot at log entry ${position.index} is too old. Waiting for a newer one.`,
        );
      // A page that fails its checksum may have been edited while the agent was stopped, so that replica is worth keeping too.
      await receiver.install({ keepsOld: request.reason === "diverged" || request.reason === "doubtful" });
      const configuration = placedConfiguration(manifest.configuration);
      const waitsForLog = restore({ ...position, configuration });
      // mark: replica: a snapshot was installed
      logger.log("info", "Snapshot installed.", { index: position.index, reason: request.reason });
      // If this snapshot needs no log rewrite, leave `#logFollowsTo` unchanged: the rewrite for an earlier snapshot may still be running.
      if (waitsForLog) this.#logFollowsTo = position.index;
      // If the agent is stopping, do not finish the installation: the next start needs the store's `pendingInstall` marker.
      if (repairsFault() && !this.#options.scope.isClosed) this.#state = { kind: "installed" };
      onInstalled(position);
    } finally {
      if (this.fault === null) applier.release("snapshot");
    }
    this.#maybeFinishInstall();
  }

  /** Call this when the log durably starts at a snapshot's position. */
  logRestored({ index }: LogPosition): void {
    if (this.#logFollowsTo === null || index < this.#logFollowsTo) return;
    this.#logFollowsTo = null;
    this.#maybeFinishInstall();
  }

  #maybeFinishInstall(): void {
    if (this.#state.kind !== "installed" || this.#logFollowsTo !== null) return;
    this.#state = { kind: "sound" };
    this.#options.scope.spawn(this.#options.store.finishInstall());
  }
}
