import { ownBytes } from "../../../platform/encoding/codec.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { Entry, HardState, MemberId } from "../../raft/types.ts";
import { COMMAND, SEED_BYTES } from "../../store/command.ts";
import type { SnapshotStore } from "../../store/data/snapshot.ts";
import { type Command, isBatchOf, type LogPosition, type Write } from "../../store/data/types.ts";
import type { Store } from "../../store/store.ts";
import type { ReplicaLog } from "../ports.ts";

/** The contents of the durable log when a replica starts. The functions here create, repair and check it. */
export interface StartupLog {
  readonly base: LogPosition;
  readonly entries: readonly Entry[];
  readonly hardState: HardState;
}

/**
 * Durably writes a new cluster's first entry, the configuration that lists its voters. Returns the state that the replica starts from. Call
 * this once on each of these voters, with an empty log. One voter chooses the list, and the others receive it from that voter.
 */
export async function foundCluster(log: ReplicaLog, voters: readonly MemberId[]): Promise<StartupLog> {
  const hardState = { term: 1, vote: null, commit: 0 };
  const configuration = { voters: [...voters], outgoing: [], learners: [] };
  const entries = [{ kind: "configuration", index: 1, term: 1, configuration } as const];
  await log.append({ hardState, entries });
  return { base: { index: 0, term: 0 }, entries, hardState };
}

/**
 * Durably initializes an invited member's log before it joins. Writes no entries, only term 1, which is safe because that term has no
 * election. The term is a marker: if the member later starts with a log that has no term, it knows that its log was lost.
 */
export async function beginLog(log: ReplicaLog): Promise<StartupLog> {
  const hardState = { term: 1, vote: null, commit: 0 };
  await log.append({ hardState, entries: [] });
  return { base: { index: 0, term: 0 }, entries: [], hardState };
}

/**
 * Appends a configuration that makes the local member `voter` the only member. Every entry in the log will then be committed, because some
 * may have been acknowledged to clients. Call this only if the other members are permanently shut out of the cluster.
 *
 * Before any other write, also raises the etcd revision and begins a new timeline of the stream. etcd clients and head office may have
 * seen changes that only the other members had.
 */
export async function recoverCluster(
  log: ReplicaLog,
  recovered: StartupLog,
  voter: MemberId,
  store: Pick<Store, "kv" | "lastTimeMs">,
): Promise<StartupLog> {
  const { base, entries, hardState } = recovered;
  const term = hardState.term + 1;
  const index = (entries.at(-1)?.index ?? base.index) + 1;
  const configuration = { voters: [voter], outgoing: [], learners: [] };
  const entry = { kind: "configuration", index, term, configuration } as const;
  const commands = commandsAfterRecovery(entries, voter, store).map((each, nth): Entry => {
    return { kind: "command", index: index + 1 + nth, term, command: ownBytes(COMMAND.encode(each)) };
  });
  const next = { term, vote: voter, commit: hardState.commit };
  await log.append({ hardState: next, entries: [entry, ...commands] });
  return { base, entries: [...entries, entry, ...commands], hardState: next };
}

/** Returns the first commands of a recovered cluster. If no key was ever written, the etcd revision stays, to leave etcd unused. */
function commandsAfterRecovery(
  entries: readonly Entry[],
  member: MemberId,
  store: Pick<Store, "kv" | "lastTimeMs">,
): readonly Command[] {
  // Check the log as well as the store, because the store may not have applied the whole log.
  const logged = entries.flatMap((entry) => (entry.kind === "command" ? COMMAND.decode(entry.command) : []));
  const timeMs = logged.at(-1)?.timeMs ?? store.lastTimeMs;
  // These writes draw no random numbers, so any seed will do.
  const alone = (write: Write): Command => ({
    kind: "batch",
    timeMs,
    seed: new Uint8Array(SEED_BYTES),
    session: null,
    of: write.kind,
    writes: [write],
  });
  const fork = alone({ kind: "stream", request: { kind: "fork", member } });
  const usesKeys = (command: Command): boolean =>
    isBatchOf("kv", command) ? command.writes.length > 0 : "keysChunk" in command;
  if (store.kv.bytes === 0 && !logged.some(usesKeys)) return [fork];
  return [alone({ kind: "kv", method: "raise-revision", request: new Uint8Array(0) }), fork];
}

/** True if the log has never been part of a cluster, or has lost all its contents. */
export function isBlank(recovered: StartupLog): boolean {
  return recovered.hardState.term === 0;
}

/**
 * Finishes a snapshot installation that a crash interrupted: durably moves the log's base to the snapshot, then notifies the store. Call
 * this at startup with the recovered log. Returns the state that the replica starts from.
 */
export async function alignLog(options: {
  readonly log: ReplicaLog;
  readonly store: Pick<SnapshotStore, "pendingInstall" | "finishInstall">;
  readonly recovered: StartupLog;
}): Promise<StartupLog> {
  const { log, store, recovered } = options;
  const installed = store.pendingInstall;
  if (installed === null) return recovered;
  // mark: replica: the log is aligned with a snapshot that was installed before a crash
  const aligned = alignedTo(installed, recovered);
  if (aligned !== recovered) await log.append({ base: installed, hardState: aligned.hardState, entries: [] });
  await store.finishInstall();
  return aligned;
}

/** Returns the log with its base moved to the committed `position` (Raft figure 13, steps 6 and 7). */
function alignedTo(position: LogPosition, recovered: StartupLog): StartupLog {
  const { base, entries, hardState } = recovered;
  if (position.index <= base.index) return recovered;
  const isHeld = entries[position.index - base.index - 1]?.term === position.term;
  // The member entered the snapshot's term before installing it, but that term may not have reached the disk.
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

/** The log positions that the databases record. */
export interface StorePositions {
  /** The newest entry that either database has applied. */
  readonly newest: LogPosition;
  /** The position of an installed snapshot that the log may not reflect yet. */
  readonly pendingInstall: LogPosition | null;
}

/**
 * Returns true if the databases do not contradict the log. Their newest entry must be in the log or before its start. In the second case
 * the databases are incomplete, but not in conflict. Only corruption can leave the log behind the databases, because an entry is applied
 * only after it is durable in the log, or as part of a snapshot (see `alignLog`).
 */
export function isOneHistory({ newest, pendingInstall }: StorePositions, recovered: StartupLog): boolean {
  const { base, entries } = pendingInstall === null ? recovered : alignedTo(pendingInstall, recovered);
  if (newest.index < base.index) return true;
  const found = newest.index === base.index ? base : entries[newest.index - base.index - 1];
  return found?.term === newest.term;
}

/**
 * Throws `log-behind-store` if the log lacks entries that the databases have applied. The log alone cannot reveal that its last batches are
 * missing, or that they were corrupt and dropped as a torn write (see `findLog`). If the databases never applied those batches, only the
 * leader can detect the loss (`LostEntries`).
 */
export function assertOneHistory(store: StorePositions, recovered: StartupLog): void {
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
 * Returns the error for databases that are corrupt after an unclean shutdown. The log is then in doubt too, because only the
 * databases can prove that it is complete (see `assertOneHistory`). On an SD card that ignores syncs, one power cut can damage both.
 */
export function logUnproven(damage: TrivetError): TrivetError {
  return new TrivetError(
    "log-unproven",
    `${damage.message} The Raft log cannot be verified after the unclean shutdown.`,
    { cause: damage },
  );
}
