import { join } from "node:path";
import { isNewerSession, SESSIONS, sessionAfter } from "../../bus/presence.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Directory } from "../../platform/files/directory.ts";
import type { Random } from "../../platform/random.ts";
import type { TrivetError } from "../../platform/trivet-error.ts";
import { memberIdOf } from "../../replica/member-id.ts";
import {
  foreignCluster,
  logLost,
  openReadable,
  requireOwnFiles,
  toReadable,
} from "./data-directory-errors.ts";
import { type Identity, openIdentity } from "./identity.ts";
import { InstanceLock } from "./instance-lock.ts";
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
  freeSlot,
  LOG_DATA,
  moveToQuarantine,
  removeSlot,
  thinOutQuarantine,
} from "./quarantine.ts";

/** How a node begins anew. */
export interface Renewal {
  /** Also without a cluster, as a new node does. */
  readonly leavesCluster?: boolean;
  /** For this one: it founds none in its stead, as long as that may only be away for a moment. */
  readonly follows?: string | null;
  /** Nobody will ever need the old data: it is removed, not kept. (After a crash in the middle it stays in quarantine.) */
  readonly isWorthless?: boolean;
  /** Nobody else has the old data: it is kept for good. So is what a node held that goes to another cluster. */
  readonly isKept?: boolean;
}

/**
 * Everything that a node keeps, under one lock:
 *
 *     identity.key   who the node is; twice, as identity.key.copy
 *     node.json      which member of which cluster; likewise
 *     lock           held by the agent that runs
 *     raft/          the log: the truth
 *     state.db, app.db   what the log made
 *     snapshot-*     a copy of these from another node, until it has taken their place
 *     quarantine/    what was found damaged
 *     keys.json      the cluster keys; likewise
 *     peers.json     where the others were last
 *     measure/       how long the agent has run and failed, and a block to try the disk with
 */
export class DataDirectory {
  readonly path: string;
  readonly identity: Identity;
  /**
   * Set if the log of a member is gone: whatever opens in its place must not vote (design: a member is one incarnation). Null
   * says only that there are files.
   */
  get lostLog(): TrivetError | null {
    return this.#lostLog;
  }
  #lostLog: TrivetError | null;
  /** Set if the databases were found to be damaged while they were at work: then nobody need look at them to know. */
  get damagedDatabases(): TrivetError | null {
    return this.#damagedDatabases;
  }
  #damagedDatabases: TrivetError | null;
  #raft: Directory;
  readonly #directory: Directory;
  readonly #lock: InstanceLock;
  #record: NodeRecord;
  #lastWrite: Promise<void> = Promise.resolve();
  /** Since a slot was added to it. */
  #isQuarantineThin = false;

  private constructor(parts: {
    readonly directory: Directory;
    readonly raft: Directory;
    readonly identity: Identity;
    readonly lock: InstanceLock;
    readonly record: NodeRecord;
    readonly lostLog: TrivetError | null;
    readonly damagedDatabases: TrivetError | null;
  }) {
    this.path = parts.directory.path;
    this.#lostLog = parts.lostLog;
    this.#damagedDatabases = parts.damagedDatabases;
    this.#raft = parts.raft;
    this.identity = parts.identity;
    this.#directory = parts.directory;
    this.#lock = parts.lock;
    this.#record = parts.record;
  }

  /**
   * Opens or makes it, and begins a new session. Rejects with `data-unreadable`, `data-locked`, `identity-unreadable`,
   * `identity-mismatch`, or `log-lost` if the log has no record of its member.
   */
  static async open(path: string, random: Random, clock: Clock): Promise<DataDirectory> {
    const directory = await openReadable(path);
    const lock = await InstanceLock.take(directory.path);
    try {
      await requireOwnFiles(directory.path);
      const found = await readNodeRecord(directory);
      const identity = await openIdentity(directory, found?.nodeId);
      const known = await finishEmptying(directory.path, found);
      const raft = await openReadable(join(directory.path, "raft"));
      const { nodeId } = identity;
      const wallMs = clock.wallMs();
      const lostLog = (await judgeLog(directory, raft, known)) ?? (await readDamageNote(directory, LOG_LOST));
      const damagedDatabases = await readDamageNote(directory, DATABASES_DAMAGED);
      const record = await beginSession({ directory, known, nodeId, random, wallMs });
      return new DataDirectory({ directory, raft, identity, lock, record, lostLog, damagedDatabases });
    } catch (error) {
      await lock.release();
      throw await toReadable(error, directory.path);
    }
  }

  /** Where the log lives. */
  get raft(): Directory {
    return this.#raft;
  }

  get memberId(): string {
    return memberIdOf(this.identity.nodeId, this.#record.incarnation);
  }

  get clusterId(): string | null {
    return this.#record.clusterId;
  }

  /** Of that cluster, or the one that the node is to find. Null before the first `bindTo`. */
  get clusterName(): string | null {
    return this.#record.clusterName;
  }

  get session(): number {
    return this.#record.session;
  }

  /** Instead of the one that `open` began: somebody else has spoken as this node since. */
  takeSession(session: number): Promise<void> {
    return this.#write({ session });
  }

  /**
   * Once the node belongs to a cluster, its data is of no use under another name: its members do not hear each other there. Rejects
   * with `cluster-mismatch` then.
   */
  async bindTo(clusterName: string): Promise<void> {
    const { clusterId, clusterName: known } = this.#record;
    if (known === clusterName) return;
    if (known !== null && clusterId !== null) throw foreignCluster(this.path, known, clusterName);
    await this.#write({ clusterName });
  }

  /** From now on, for good, the node belongs to this cluster. The log must be there already, durably. */
  joinCluster(clusterId: string, hasCompanions: boolean): Promise<void> {
    return this.#write({ clusterId, hasCompanions, follows: null });
  }

  /** See `Renewal`. */
  get follows(): string | null {
    return this.#record.follows;
  }

  /** As before `joinCluster`. Only while nobody has heard from this member: the next start removes its log. */
  leaveCluster(): Promise<void> {
    return this.#write({ clusterId: null, hasCompanions: false });
  }

  /** There are, or were when it was last known, other members that may hold what this one loses. */
  get hasCompanions(): boolean {
    return this.#record.hasCompanions;
  }

  async noteCompanions(hasCompanions: boolean): Promise<void> {
    if (hasCompanions !== this.#record.hasCompanions) await this.#write({ hasCompanions });
  }

  /** True from `beginAnew` until `tookPlace`: the cluster may not know this incarnation yet. */
  get isRejoining(): boolean {
    return this.#record.rejoin !== null;
  }

  /** True while an empty log is not a lost one. */
  get mayBeBlank(): boolean {
    return this.#record.clusterId === null || this.#record.rejoin?.stage === "empty";
  }

  /**
   * Puts the log and the databases into quarantine and begins another incarnation of the member, with nothing. To be called
   * only where the cluster does without what they hold. Resolves with where the old data is.
   *
   * The record comes first: from then on the old member never speaks again, and a crash in the middle is made good by the
   * next `open`.
   */
  async beginAnew(random: Random, renewal: Renewal = {}): Promise<string> {
    const { leavesCluster = false, follows = null, isWorthless = false } = renewal;
    const { isKept = follows !== null && !isWorthless } = renewal;
    this.#isQuarantineThin = false;
    // The databases may have been put by before in the same session.
    const slot = await freeSlot(this.path, this.#record.session);
    const rejoin = { slot, stage: "emptying", isKept } as const;
    const left = leavesCluster && { clusterId: null, hasCompanions: false, isRecovering: false, follows };
    // A promise is about the old member: nobody can name the new one yet.
    await this.#write({ ...left, incarnation: newIncarnation(random), promisedTo: null, rejoin });
    // mark: data directory: a damaged log goes to quarantine
    const path = await emptyInto(this.path, rejoin);
    if (isWorthless) await removeSlot(this.path, slot);
    this.#raft = await openReadable(join(this.path, "raft"));
    this.#lostLog = null;
    this.#damagedDatabases = null;
    // Who has left the cluster as well has no place to come back to.
    await this.#write({ rejoin: leavesCluster ? null : { slot, stage: "empty" } });
    return path;
  }

  /**
   * The cluster goes on as `clusterId` with what this node has, and this node as its only member: see `recoverCluster`. From now on the
   * others are fenced. Also the next start must make it so, until `recovered`.
   */
  succeed(clusterId: string): Promise<void> {
    return this.#write({ clusterId, isRecovering: true, hasCompanions: false, rejoin: null });
  }

  get isRecovering(): boolean {
    return this.#record.isRecovering;
  }

  /** The log says now that this node is the only member. */
  recovered(): Promise<void> {
    return this.#write({ isRecovering: false });
  }

  /**
   * Copies the log and the databases into quarantine, durably. To be called while they are closed. Resolves with where they are. Rejects
   * with `no-backup-room` if they take more than `roomBytes`.
   */
  async backUp(roomBytes: number): Promise<string> {
    this.#isQuarantineThin = false;
    const slot = await freeSlot(this.path, this.#record.session);
    return copyToQuarantine(this.path, slot, [...LOG_DATA, ...DATABASE_DATA], roomBytes);
  }

  /** The new incarnation has a log, durably, and is about to speak. */
  async beganLog(): Promise<void> {
    const { rejoin } = this.#record;
    if (rejoin?.stage === "empty") await this.#write({ rejoin: { ...rejoin, stage: "begun" } });
  }

  /** The cluster has taken this incarnation. */
  async tookPlace(): Promise<void> {
    if (this.isRejoining) await this.#write({ rejoin: null });
  }

  /**
   * The log stays, and so does the member. To be called only where the log makes the databases anew, or a quorum of others has
   * confirmed that it holds the data. Resolves with where the databases are.
   */
  async quarantineDatabases(): Promise<string> {
    this.#isQuarantineThin = false;
    // An agent may do this more than once in its life.
    const slot = await freeSlot(this.path, this.#record.session);
    const path = await moveToQuarantine(this.path, slot, DATABASE_DATA);
    this.#damagedDatabases = null;
    return path;
  }

  /** The databases were found to be damaged while they were at work: also the next start must know. */
  async noteDamagedDatabases(reason: string): Promise<void> {
    this.#damagedDatabases = await writeDamageNote(this.#directory, DATABASES_DAMAGED, reason);
  }

  /** The log has lost its end, which the leader told: also the next start must know. */
  async noteLostLog(reason: string): Promise<void> {
    this.#lostLog = await writeDamageNote(this.#directory, LOG_LOST, reason);
  }

  /** The node has a whole copy that it trusts: removes what is not needed of the quarantine. Looks there once after each damage. */
  async becameWhole(): Promise<void> {
    if (this.#isQuarantineThin) return;
    await thinOutQuarantine(this.path);
    this.#isQuarantineThin = true;
  }

  get promisedTo(): string | null {
    return this.#record.promisedTo;
  }

  promiseTo(founder: string): Promise<void> {
    return this.#write({ promisedTo: founder });
  }

  /** Lets another agent have it. */
  close(): Promise<void> {
    return this.#lock.release();
  }

  /** One after the other: a promise that is being written must not undo that a cluster was joined. */
  #write(change: Partial<NodeRecord>): Promise<void> {
    const write = async (): Promise<void> => {
      const record = { ...this.#record, ...change };
      await writeNodeRecord(this.#directory, record);
      this.#record = record;
    };
    this.#lastWrite = this.#lastWrite.then(write, write);
    return this.#lastWrite;
  }
}

/**
 * Compares the files of the log with what the record says of them. Resolves with the error if the log is gone; rejects
 * with it if nothing is known of the member that it belonged to.
 */
async function judgeLog(
  directory: Directory,
  raft: Directory,
  known: NodeRecord | null,
): Promise<TrivetError | null> {
  const logFiles = await raft.list();
  if (known === null && logFiles.length > 0)
    throw logLost(directory.path, "there is a log in raft/ but no node.json");
  // Consensus starts only after a cluster is joined: until then nothing in the log was ever said to anyone, and a
  // crash may have left half of a founding there.
  if (known?.clusterId === null) for (const name of logFiles) await raft.remove(name);
  if (known === null || known.clusterId === null || logFiles.length > 0) return null;
  return known.rejoin?.stage === "empty" ? null : logLost(directory.path, "the log in raft/ is missing");
}

/** After a crash in the middle of `beginAnew`. */
async function finishEmptying(path: string, found: NodeRecord | null): Promise<NodeRecord | null> {
  if (found?.rejoin?.stage !== "emptying") return found;
  // mark: data directory: a move to quarantine that was cut off is finished
  await emptyInto(path, found.rejoin);
  return { ...found, rejoin: found.clusterId === null ? null : { ...found.rejoin, stage: "empty" } };
}

async function beginSession(options: {
  readonly directory: Directory;
  readonly known: NodeRecord | null;
  readonly nodeId: string;
  readonly random: Random;
  readonly wallMs: number;
}): Promise<NodeRecord> {
  const { directory, known, nodeId, random, wallMs } = options;
  // The others take no session of this identity that is below one they have seen, and node.json may have been lost with
  // the count: so the clock counts too, where it is ahead.
  const wall = Math.floor(wallMs) % SESSIONS;
  const last = known?.session ?? wall;
  const session = sessionAfter(isNewerSession(wall, last) ? wall : last, random);
  const record: NodeRecord = {
    nodeId,
    incarnation: newIncarnation(random),
    clusterId: null,
    clusterName: null,
    follows: null,
    promisedTo: null,
    hasCompanions: false,
    rejoin: null,
    isRecovering: false,
    ...known,
    session,
  };
  await writeNodeRecord(directory, record);
  return record;
}

function emptyInto(path: string, { slot, isKept }: RejoinRecord): Promise<string> {
  return moveToQuarantine(path, slot, [...LOG_DATA, ...DATABASE_DATA], isKept);
}

function newIncarnation(random: Random): string {
  return Buffer.from(random.bytes(4)).toString("hex");
}
