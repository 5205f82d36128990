import { TrivetError } from "../../platform/trivet-error.ts";
import type { SnapshotStore } from "../../store/data/snapshot.ts";
import type { LogPosition } from "../../store/data/types.ts";
import type { ReplicaLog } from "../ports.ts";
import type { ConsensusOptions } from "./consensus.ts";

type Recovered = ConsensusOptions["recovered"];

/**
 * Brings the log up to a snapshot that was installed before a crash, durably, and tells the store. To be called at the start, with what
 * the log held; what it returns is what the replica starts from.
 */
export async function alignLog(options: {
  readonly log: ReplicaLog;
  readonly store: Pick<SnapshotStore, "pendingInstall" | "finishInstall">;
  readonly recovered: Recovered;
}): Promise<Recovered> {
  const { log, store, recovered } = options;
  const installed = store.pendingInstall;
  if (installed === null) return recovered;
  // mark: replica: the log is brought up to a snapshot that was installed before a crash
  const aligned = alignedTo(installed, recovered);
  if (aligned !== recovered) {
    await log.append({ base: installed, hardState: aligned.hardState, entries: [] });
  }
  await store.finishInstall();
  return aligned;
}

/** What the log is once it begins behind `position`, which is committed (Raft figure 13, steps 6 and 7). */
function alignedTo(position: LogPosition, recovered: Recovered): Recovered {
  const { base, entries, hardState } = recovered;
  if (position.index <= base.index) return recovered;
  const isHeld = entries[position.index - base.index - 1]?.term === position.term;
  // The term of the snapshot's last entry was entered before it was installed, but that may not have reached the disk.
  const isNewTerm = position.term > hardState.term;
  return {
    base: position,
    entries: isHeld ? entries.slice(position.index - base.index) : [],
    hardState: {
      term: Math.max(hardState.term, position.term),
      vote: isNewTerm ? null : hardState.vote,
      commit: Math.max(hardState.commit, position.index),
    },
  };
}

/** Where the databases stand. */
export interface StorePositions {
  /** The newest entry that one of them has applied. */
  readonly newest: LogPosition;
  /** Of a snapshot that was installed, and that the log may not have followed yet. */
  readonly pendingInstall: LogPosition | null;
}

/**
 * True if the databases stand on this log: their newest entry is in it, or before it, and then they are incomplete. An entry is applied
 * only once it is durable in the log, or comes by a snapshot that the log has to follow (`alignLog`): so nothing but damage
 * takes a log back behind its databases.
 */
export function isOneHistory({ newest, pendingInstall }: StorePositions, recovered: Recovered): boolean {
  const { base, entries } = pendingInstall === null ? recovered : alignedTo(pendingInstall, recovered);
  if (newest.index < base.index) return true;
  const found = newest.index === base.index ? base : entries[newest.index - base.index - 1];
  return found?.term === newest.term;
}

/**
 * What no log can tell of itself: that its last batches are missing, or were damaged and passed for torn (see `findLog`). Where the
 * databases have not gone beyond them, only the leader can tell (`LostEntries`). Throws `log-behind-store`.
 */
export function assertOneHistory(store: StorePositions, recovered: Recovered): void {
  if (isOneHistory(store, recovered)) return;
  // mark: replica: the log has lost what the databases have applied
  const { index, term } = store.newest;
  const last = recovered.entries.at(-1) ?? recovered.base;
  const log = last.index === 0 ? "the log is empty" : `the log lacks that entry (last index: ${last.index})`;
  throw new TrivetError(
    "log-behind-store",
    `The databases have applied entry ${index} of term ${term}, but ${log}.`,
  );
}

/**
 * For a log that was not closed in good order, beside databases that are damaged: they alone could have told that it has lost its end
 * (`assertOneHistory`), and what takes its end from a log, a power cut on a card that lies, damages databases as well.
 */
export function endUnproven(damage: TrivetError): TrivetError {
  return new TrivetError(
    "log-unproven",
    `${damage.message} The Raft log cannot be verified after the unclean shutdown.`,
    { cause: damage },
  );
}
