import { join } from "node:path";
import { Semaphore } from "../../../platform/async/semaphore.ts";
import type { Clock } from "../../../platform/clock.ts";
import { type Directory, unlessSystemError } from "../../../platform/files/directory.ts";
import { type Random, randomHex } from "../../../platform/random.ts";
import type { TrivetError } from "../../../platform/trivet-error.ts";
import { EPOCHS, epochAfter, isNewerEpoch } from "../../bus/presence.ts";
import { memberIdOf } from "../../replica/member-id.ts";
import {
  foreignCluster,
  logLost,
  openReadable,
  requireOwnFiles,
  toReadable,
} from "./data-directory-errors.ts";
import { type Identity, openIdentity } from "./identity.ts";
import { type InstanceLock, lockDirectory } from "./instance-lock.ts";
import {
  DATABASES_DAMAGED,
  LOG_LOST,
  type NodeRecord,
  type RejoinRecord,
  readDamageNote,
  readNodeRecord,
  writeDamageNote,
  writeNodeRecord,
} from "./node-record.ts";
import {
  copyToQuarantine,
  DATABASE_DATA,
  type DivergedReplica,
  findDiverged,
  freeSlot,
  LOG_DATA,
  linkToQuarantine,
  moveToQuarantine,
  pruneQuarantine,
  removeSlot,
} from "./quarantine.ts";
import { eraseKeys, markRetired, requireActive } from "./retirement.ts";

/** Options for `DataDirectory.beginIncarnation`. */
export interface Renewal {
  /** If true, the node also leaves its cluster, and starts like a new node. */
  readonly leavesCluster?: boolean;
  /** The ID of the cluster to join next. If that cluster is unreachable, the node waits a while for it before founding a new one. */
  readonly follows?: string | null;
  /** If true, the old data is deleted, because it will never be needed. If a crash interrupts this, the data stays in quarantine. */
  readonly isWorthless?: boolean;
  /** If true, the old data is kept permanently, because no other node has it. This is the default when moving to another cluster. */
  readonly isKept?: boolean;
}

/**
 * The directory that holds a node's persistent state, protected by one lock. Its main entries are:
 * - `identity.key`: the node's identity, duplicated in `identity.key.copy`
 * - `node.json`: the node's member ID and cluster, also duplicated
 * - `keys.json`: the cluster keys, also duplicated
 * - `lock`: held by the running agent
 * - `raft/`: the log, which is the source of truth
 * - `state.db`, `app.db`: the result of applying the log
 * - `snapshot-*`: databases received from another node, until they are installed
 * - `quarantine/`: damaged or abandoned data
 * - `peers.json`: the last known addresses of the other nodes
 * - `measure/`: the agent's uptime and failure history, and a block for testing the disk
 */
export class DataDirectory {
  readonly path: string;
  readonly identity: Identity;
  readonly #directory: Directory;
  readonly #lock: InstanceLock;
  readonly #writes = new Semaphore(1);
  #record: NodeRecord;
  #raft: Directory;
  #lostLog: TrivetError | null = null;
  #damagedDatabases: TrivetError | null = null;
  #diverged: DivergedReplica | null = null;
  /** True if nothing has been quarantined since the last call of `pruneQuarantine`. */
  #isQuarantinePruned = false;
  #isRetired = false;
  #isLogUnproven = false;

  private constructor(root: Directory, raft: Directory, key: Identity, lock: InstanceLock, node: NodeRecord) {
    this.path = root.path;
    this.identity = key;
    this.#directory = root;
    this.#raft = raft;
    this.#lock = lock;
    this.#record = node;
  }

  /**
   * Opens or creates the directory, and begins a new epoch. Rejects with `cannot-start` or `data-locked`, or with `log-lost` if there is a
   * log but no node record.
   */
  static async open(path: string, random: Random, clock: Clock): Promise<DataDirectory> {
    const directory = await openReadable(path);
    const lock = await lockDirectory(directory.path);
    try {
      await requireOwnFiles(directory.path);
      await requireActive(directory.path);
      const found = await readNodeRecord(directory);
      const identity = await openIdentity(directory, found?.nodeId);
      const known = await finishEmptying(directory.path, found);
      const raft = await openReadable(join(directory.path, "raft"));
      const lostLog =
        (await checkLogFiles(directory, raft, known)) ?? (await readDamageNote(directory, LOG_LOST));
      const record = beginEpoch(known, identity.nodeId, random, clock.wallMs());
      const data = new DataDirectory(directory, raft, identity, lock, record);
      data.#lostLog = lostLog;
      data.#isLogUnproven = known?.isUnproven === true;
      data.#damagedDatabases = await readDamageNote(directory, DATABASES_DAMAGED);
      data.#diverged = await findDiverged(directory.path);
      await writeNodeRecord(directory, record);
      return data;
    } catch (error) {
      await lock.release();
      throw await toReadable(error, directory.path);
    }
  }

  get raft(): Directory {
    return this.#raft;
  }

  /** Set if the member's log is lost. This incarnation must then never vote again. Null does not prove that the log files are intact. */
  get lostLog(): TrivetError | null {
    return this.#lostLog;
  }

  /** Set if the databases were found to be corrupt while in use. The next attempt to open them trusts this and skips its own check. */
  get damagedDatabases(): TrivetError | null {
    return this.#damagedDatabases;
  }

  /** True if the disk may have forgotten its last writes in an unclean stop, and nobody has ruled out a loss since; see `AbsenceRecord`. */
  get isLogUnproven(): boolean {
    return this.#isLogUnproven;
  }

  proveLog(): void {
    this.#isLogUnproven = false;
  }

  get awaited(): readonly string[] {
    return this.#record.awaited ?? [];
  }

  recordAwaited(awaited: readonly string[]): Promise<void> {
    return this.#write({ awaited });
  }

  get memberId(): string {
    return memberIdOf(this.identity.nodeId, this.#record.incarnation);
  }

  get clusterId(): string | null {
    return this.#record.clusterId;
  }

  /** The name of the cluster that the node belongs to or is looking for. Null before the first `bindTo`. */
  get clusterName(): string | null {
    return this.#record.clusterName;
  }

  get epoch(): number {
    return this.#record.epoch;
  }

  /** Stores a newer epoch. The bus calls this if another agent with this node's identity has used the current epoch or a later one. */
  takeEpoch(epoch: number): Promise<void> {
    return this.#write({ epoch });
  }

  /**
   * Records the cluster name. Rejects with `cannot-start` if the node belongs to a cluster with a different name, because a new name
   * would cut the node off from the other members.
   */
  async bindTo(clusterName: string): Promise<void> {
    const { clusterId, clusterName: known } = this.#record;
    if (known === clusterName) return;
    if (known !== null && clusterId !== null) throw foreignCluster(this.path, known, clusterName);
    await this.#write({ clusterName });
  }

  /** Durably records that the node belongs to this cluster. The log must already be durable. */
  joinCluster(clusterId: string, hasOtherMembers: boolean): Promise<void> {
    return this.#write({ clusterId, hasOtherMembers, follows: null });
  }

  /** The cluster that this node is waiting to join, or null; see `Renewal`. */
  get follows(): string | null {
    return this.#record.follows;
  }

  /** Undoes `joinCluster`. The next start then removes the log, so this is safe only if the member has not sent any message yet. */
  leaveCluster(): Promise<void> {
    return this.#write({ clusterId: null, hasOtherMembers: false });
  }

  /** True if the cluster was last known to have other members. If this node loses its data, they may still have a copy. */
  get hasOtherMembers(): boolean {
    return this.#record.hasOtherMembers;
  }

  async recordOtherMembers(hasOtherMembers: boolean): Promise<void> {
    if (hasOtherMembers !== this.#record.hasOtherMembers) await this.#write({ hasOtherMembers });
  }

  /** True between the calls to `beginIncarnation` and `finishRejoin`, while the cluster may not know this incarnation yet. */
  get isRejoining(): boolean {
    return this.#record.rejoin !== null;
  }

  /** True if an empty log is expected, rather than a sign of data loss. */
  get mayBeBlank(): boolean {
    return this.#record.clusterId === null || this.#record.rejoin?.stage === "empty";
  }

  /**
   * Quarantines the log and the databases, and begins a new, empty incarnation of the member. Call this only if the cluster does not need
   * the old data. Resolves with the quarantine path.
   *
   * The node record is written first. This retires the old member, and lets the next `open` finish the move to quarantine after a crash.
   */
  async beginIncarnation(random: Random, renewal: Renewal = {}): Promise<string> {
    const { leavesCluster = false, follows = null, isWorthless = false } = renewal;
    const { isKept = follows !== null && !isWorthless } = renewal;
    const slot = await this.#newSlot();
    const rejoin = { slot, stage: "emptying", isKept } as const;
    const left = leavesCluster && { clusterId: null, hasOtherMembers: false, isRecovering: false, follows };
    // Clear the promise to join a founder's cluster. The old member made that promise, and no founder knows the new member yet.
    await this.#write({ ...left, incarnation: newIncarnation(random), promisedTo: null, rejoin });
    // mark: data directory: a damaged log goes to quarantine
    const path = await emptyInto(this.path, rejoin);
    if (isWorthless) await removeSlot(this.path, slot);
    this.#raft = await openReadable(join(this.path, "raft"));
    this.#lostLog = null;
    this.#damagedDatabases = null;
    // A node that has also left its cluster has nothing to rejoin.
    await this.#write({ rejoin: leavesCluster ? null : { slot, stage: "empty" } });
    return path;
  }

  /** Leaves the cluster for good, and erases the keys (see `retirement.ts`). Resolves with the path of the quarantined tables. */
  async retire(random: Random): Promise<string> {
    const path = await this.beginIncarnation(random, { leavesCluster: true });
    await markRetired(this.path);
    this.#isRetired = true;
    await eraseKeys(this.path);
    return path;
  }

  /**
   * Records that the cluster continues as `clusterId` with this node as its only member (see `recoverCluster`). The other nodes still have
   * the old ID, so their messages are ignored. Until `recovered` is called, every start resumes the recovery.
   */
  succeed(clusterId: string): Promise<void> {
    return this.#write({ clusterId, isRecovering: true, hasOtherMembers: false, rejoin: null });
  }

  get isRecovering(): boolean {
    return this.#record.isRecovering;
  }

  /** Call this once the log names this node as the only member. */
  recovered(): Promise<void> {
    return this.#write({ isRecovering: false });
  }

  /**
   * Durably copies the log and the databases, which must be closed, into quarantine. Resolves with the path of the copy. Rejects with
   * `no-backup-space` if they are larger than `freeBytes`. `isKept` is as in `Renewal`.
   */
  async backUp(freeBytes: number, isKept = false): Promise<string> {
    const names = [...LOG_DATA, ...DATABASE_DATA];
    return copyToQuarantine(this.path, await this.#newSlot(), names, freeBytes, isKept);
  }

  /** Call this once the new incarnation has a durable log, before it sends any message. */
  async beganLog(): Promise<void> {
    const { rejoin } = this.#record;
    if (rejoin?.stage === "empty") await this.#write({ rejoin: { ...rejoin, stage: "begun" } });
  }

  /** Call this once the cluster has accepted this incarnation. */
  async finishRejoin(): Promise<void> {
    if (this.isRejoining) await this.#write({ rejoin: null });
  }

  /**
   * Quarantines the databases, but keeps the log and the member ID. Call this only if the log or another member can rebuild the databases.
   * Resolves with the quarantine path.
   */
  async quarantineDatabases(): Promise<string> {
    const path = await moveToQuarantine(this.path, await this.#newSlot(), DATABASE_DATA);
    this.#damagedDatabases = null;
    return path;
  }

  /** Keeps the closed databases in quarantine, because they differ from the other replicas and are about to be replaced. */
  async keepDiverged(): Promise<void> {
    await linkToQuarantine(this.path, await this.#newSlot());
    this.#diverged = await findDiverged(this.path);
  }

  /** The newest replica that `keepDiverged` has kept, or null. */
  get diverged(): DivergedReplica | null {
    return this.#diverged;
  }

  /** Records for the next start that the databases were found to be corrupt while in use. */
  async recordDamagedDatabases(reason: string): Promise<void> {
    this.#damagedDatabases = await writeDamageNote(this.#directory, DATABASES_DAMAGED, reason);
  }

  /** Records on disk that the log has lost its last entries. Only the leader's log reveals that loss, so the next start would miss it. */
  async recordLostLog(reason: string): Promise<void> {
    this.#lostLog = await writeDamageNote(this.#directory, LOG_LOST, reason);
  }

  /** Prunes the quarantine if it may have grown since the last call. Call this only once the node has a complete, trusted replica. */
  async pruneQuarantine(): Promise<void> {
    if (this.#isQuarantinePruned) return;
    await pruneQuarantine(this.path);
    this.#diverged = await findDiverged(this.path);
    this.#isQuarantinePruned = true;
  }

  get promisedTo(): string | null {
    return this.#record.promisedTo;
  }

  promiseTo(founder: string): Promise<void> {
    return this.#write({ promisedTo: founder });
  }

  async close(): Promise<void> {
    // A service may have written its keys again while the agent was stopping.
    if (this.#isRetired) await eraseKeys(this.path);
    // If this write fails, the next start merely treats the stop as a crash.
    else if (!this.#isLogUnproven) await unlessSystemError(this.#write({ isUnproven: false }));
    await this.#lock.release();
  }

  /** Returns an unused quarantine slot number: the current epoch, or a higher number if that is taken. */
  #newSlot(): Promise<number> {
    this.#isQuarantinePruned = false;
    return freeSlot(this.path, this.#record.epoch);
  }

  /** Updates the node record. Updates run one at a time, so that a `promiseTo` cannot overwrite a concurrent `joinCluster`. */
  #write(change: Partial<NodeRecord>): Promise<void> {
    return this.#writes.run(async () => {
      const record = { ...this.#record, ...change };
      await writeNodeRecord(this.#directory, record);
      this.#record = record;
    });
  }
}

/**
 * Checks the log files against the node record. Resolves with a `log-lost` error if the log is missing, and rejects with that error if
 * there is a log but no record.
 */
async function checkLogFiles(
  directory: Directory,
  raft: Directory,
  known: NodeRecord | null,
): Promise<TrivetError | null> {
  const logFiles = await raft.list();
  if (known === null && logFiles.length > 0)
    throw logLost(directory.path, "there is a log in raft/ but no node.json");
  // A node without a cluster has never run Raft on this log. Any files are left over from an unfinished founding or join, so remove them.
  if (known?.clusterId === null) for (const name of logFiles) await raft.remove(name);
  if (known === null || known.clusterId === null || logFiles.length > 0) return null;
  return known.rejoin?.stage === "empty" ? null : logLost(directory.path, "the log in raft/ is missing");
}

/** Finishes a `beginIncarnation` that a crash interrupted. */
async function finishEmptying(path: string, found: NodeRecord | null): Promise<NodeRecord | null> {
  if (found?.rejoin?.stage !== "emptying") return found;
  // mark: data directory: a move to quarantine is finished after a crash
  await emptyInto(path, found.rejoin);
  return { ...found, rejoin: found.clusterId === null ? null : { ...found.rejoin, stage: "empty" } };
}

function beginEpoch(known: NodeRecord | null, nodeId: string, random: Random, wallMs: number): NodeRecord {
  // Use the wall clock if it is ahead of the stored epoch: node.json may have been lost, and peers reject an epoch that goes backwards.
  const wall = Math.floor(wallMs) % EPOCHS;
  const last = known?.epoch ?? wall;
  const epoch = epochAfter(isNewerEpoch(wall, last) ? wall : last, random);
  return {
    nodeId,
    incarnation: newIncarnation(random),
    clusterId: null,
    clusterName: null,
    follows: null,
    promisedTo: null,
    hasOtherMembers: false,
    rejoin: null,
    isRecovering: false,
    ...known,
    epoch,
    isUnproven: true,
  };
}

function emptyInto(path: string, { slot, isKept }: RejoinRecord): Promise<string> {
  return moveToQuarantine(path, slot, [...LOG_DATA, ...DATABASE_DATA], isKept);
}

function newIncarnation(random: Random): string {
  return randomHex(random, 4);
}
