import type { Context } from "../../../platform/async/context.ts";
import type { Scope, Timeout } from "../../../platform/async/scope.ts";
import { letHeapGrow } from "../../../platform/process/heap-growth.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { ConfigurationTarget } from "../../raft/configuration-change.ts";
import type { RaftOptions, RestoredSnapshot } from "../../raft/core.ts";
import { LostEntries } from "../../raft/follower.ts";
import type { ChangeRefusal, ProposeResult } from "../../raft/leader.ts";
import { isFromLeader, type Message } from "../../raft/messages.ts";
import type { Timing } from "../../raft/pace.ts";
import { votersOf } from "../../raft/quorum.ts";
import { Raft } from "../../raft/raft.ts";
import {
  DEFAULT_RAFT_LIMITS,
  type MemberId,
  type PlacedConfiguration,
  type RaftLimits,
} from "../../raft/types.ts";
import type { LogPosition } from "../../store/data/types.ts";
import { nodeIdOf } from "../member-id.ts";
import type { ReplicaLog, Transport } from "../ports.ts";
import type { StartupLog } from "./log-startup.ts";
import { type EntryWait, LogWrites } from "./log-writes.ts";
import { decodeMessage, encodeMessage } from "./message-codec.ts";

/** The upper bound of a random jump in the term (see `termLeapMax`). It is large, so that two members rarely pick the same term. */
const TERM_LEAP_MAX = 1_000_000;

/** How early the timer may fire before Raft's deadline, as a fraction of the election timeout. See `#setTimer`. */
const EARLY_SHARE_MAX = 0.75;

/** A larger command leaves megabytes of discarded copies behind at the leader, on its way to the log, the followers and the store. */
const LARGE_COMMAND_BYTES = 128 * 1024;

export interface StepChanges {
  /** True if more committed entries are ready to be applied. */
  readonly committed: boolean;
  /** This member's role, its term or its leader has changed. */
  readonly role: boolean;
}

export interface ConsensusOptions extends Context {
  readonly clusterId: string;
  readonly memberId: MemberId;
  readonly timing: Timing;
  readonly raftLimits?: RaftLimits;
  /** The contents of the durable log at startup, with the commit index raised to the store's applied index. */
  readonly recovered: StartupLog;
  /** The last configuration that the store has applied. */
  readonly configuration: PlacedConfiguration;
  /** This member has just founded the cluster, so no other member can be the leader. */
  readonly isFounder: boolean;
  readonly log: ReplicaLog;
  readonly hasStateMachine: RaftOptions["hasStateMachine"];
  /** Returns the reason why entries must wait for space, or null if they may be written. */
  readonly entryRefusal: () => string | null;
  readonly transport: Transport;
  /** Returns true while the messages of a leader on this node must be dropped. To Raft, that is just a lossy network. */
  readonly ignoresLeader?: (nodeId: string) => boolean;
  /** Called after each step, which processes a batch of inputs. The first step reports everything as changed. */
  readonly onProgress: (changes: StepChanges) => void;
  /** Called when the leader says that this member needs a snapshot. Repeats until the member has one. */
  readonly onSnapshotNeeded: (leader: MemberId) => void;
  /** Called when a snapshot passed to `restore` has durably become the log's base. */
  readonly onRestored: (position: LogPosition) => void;
  readonly onRead: (id: number, index: number | null) => void;
  /** Called when the disk fails or an invariant breaks. The agent must stop. After `log-lost`, the member must never send again. */
  readonly onFailed: (error: unknown) => void;
}

/**
 * Connects a `Raft` state machine to I/O. Feeds it datagrams, time and completed writes, and carries out its effects.
 *
 * Inputs are batched. An input only schedules `#pump`, which carries out the effects once after all pending I/O events. A burst of
 * proposals therefore costs one append and one sync.
 */
export class Consensus {
  readonly #options: ConsensusOptions;
  readonly #raft: Raft;
  readonly #time: RaftTime;
  readonly #writes: LogWrites;
  readonly #nodeId: string;
  /** The datagram kind for Raft messages. It includes the cluster ID, because two separately founded clusters may both claim this node. */
  readonly #datagramKind: string;
  /** Closing this scope stops all input and output. It closes early if the disk fails or an invariant breaks. */
  readonly #scope: Scope;
  readonly #timer: Timeout;
  readonly #heapReset: Timeout;
  /** The Raft deadline for which `#timer` was set. */
  #timerDueMs = 0;
  /** The state after the previous step. */
  #reported: Pick<Raft, "role" | "term" | "leader" | "applicableIndex"> | null = null;
  #isPumpDue = false;

  constructor(options: ConsensusOptions) {
    const { memberId, timing, recovered, configuration, clock, random, transport } = options;
    const scope = options.scope.child();
    this.#options = options;
    this.#scope = scope;
    this.#timer = scope.timeout();
    this.#heapReset = scope.timeout();
    this.#nodeId = nodeIdOf(memberId);
    this.#datagramKind = `raft/${options.clusterId.slice(0, 16)}`;
    this.#time = new RaftTime({ nowMs: clock.nowMs(), slackMs: timing.heartbeatMs });
    this.#raft = new Raft({
      ...recovered,
      id: memberId,
      timing,
      configuration,
      limits: options.raftLimits ?? DEFAULT_RAFT_LIMITS,
      termLeapMax: TERM_LEAP_MAX,
      random: () => random.float(),
      hasStateMachine: options.hasStateMachine,
    });
    this.#writes = new LogWrites({
      ...options,
      scope,
      onPersisted: (sequence) => this.#input(() => this.#raft.persisted(sequence)),
      onHardStatePersisted: (sequence) => this.#input(() => this.#raft.hardStatePersisted(sequence)),
      commit: recovered.hardState.commit,
      onFailed: (error) => this.#fail(error),
    });
    scope.defer(transport.onDatagram(this.#datagramKind, (from, body) => this.#receive(from, body)));
    const voters = votersOf(this.#raft.configuration);
    if (options.isFounder || (voters.size === 1 && voters.has(memberId))) this.#raft.campaignAtOnce();
    this.#schedulePump();
  }

  get raft(): Pick<
    Raft,
    | "id"
    | "role"
    | "term"
    | "leader"
    | "lastIndex"
    | "commitIndex"
    | "committed"
    | "knownCommitIndex"
    | "applicableIndex"
    | "configuration"
    | "isVoter"
    | "isForked"
    | "isTransferring"
    | "isSlowLeader"
    | "entries"
    | "termAt"
    | "holds"
    | "base"
    | "firstIndex"
    | "logBytes"
    | "configurationIndex"
    | "peers"
    | "timing"
    | "uncommittedBytes"
  > {
    return this.#raft;
  }

  get entryWait(): EntryWait | null {
    return this.#writes.wait;
  }

  propose(command: Uint8Array): ProposeResult {
    if (command.byteLength > LARGE_COMMAND_BYTES) letHeapGrow(this.#heapReset);
    return this.#input(() => this.#raft.propose(command));
  }

  /** Returns false if this member is not the leader. Otherwise the result arrives through `onRead`. */
  read(id: number): boolean {
    return this.#input(() => this.#raft.read(id));
  }

  /** Records that another member reported `position` as committed. */
  learnCommitted(position: LogPosition): void {
    this.#input(() => this.#raft.learnCommitted(position));
  }

  foundForked(): void {
    this.#input(() => this.#raft.foundForked());
  }

  changeConfiguration(target: ConfigurationTarget): ProposeResult<ChangeRefusal> {
    return this.#input(() => this.#raft.changeConfiguration(target));
  }

  /** Drops the entries up to `base` from memory and disk. The store must hold them durably. See `LogWrites.compact`. */
  async compact(base: LogPosition): Promise<void> {
    if (this.#scope.isClosed || base.index <= this.#raft.base.index) return;
    this.#input(() => this.#raft.compact(base));
    await this.#writes.compact(base);
  }

  restore(snapshot: RestoredSnapshot): boolean {
    return this.#input(() => this.#raft.restore(snapshot));
  }

  transferLeadership(to: MemberId | null): boolean {
    return this.#input(() => this.#raft.transferLeadership(to));
  }

  resign(to: MemberId): void {
    this.#input(() => this.#raft.resign(to));
  }

  leaderLost(leader: MemberId, delayMs: number): void {
    this.#input(() => this.#raft.leaderLost(leader, delayMs));
  }

  wake(member: MemberId): void {
    this.#input(() => this.#raft.wake(member));
  }

  #receive(fromNode: string, body: Uint8Array): void {
    try {
      const message = decodeMessage(body, fromNode, this.#nodeId);
      // Ignore messages addressed to an earlier incarnation of this node.
      if (message.to !== this.#raft.id) return;
      if (isFromLeader(message) && this.#options.ignoresLeader?.(fromNode)) return;
      this.#input(() => this.#raft.step(message));
    } catch (error) {
      const { logger } = this.#options;
      if (!isTrivetError(error)) this.#fail(error);
      else logger.log("warn", "A datagram was dropped.", { from: fromNode, reason: error.message });
    }
  }

  /** Wraps every input to Raft: advances the time first, schedules the effects, and stops consensus if an invariant breaks. */
  #input<Result>(act: () => Result): Result {
    try {
      this.#raft.advance(this.#advance());
      const result = act();
      this.#schedulePump();
      return result;
    } catch (error) {
      this.#fail(error);
      throw error;
    }
  }

  #advance(): number {
    return this.#time.advance(this.#options.clock.nowMs(), this.#raft.deadlineMs);
  }

  #schedulePump(): void {
    if (this.#isPumpDue || this.#scope.isClosed) return;
    this.#isPumpDue = true;
    this.#options.clock.defer(() => this.#pump());
  }

  #pump(): void {
    this.#isPumpDue = false;
    if (this.#scope.isClosed) return;
    try {
      const nowMs = this.#advance();
      this.#raft.tick(nowMs);
      const { messages, write, reads, snapshotFrom } = this.#raft.takeEffects();
      for (const message of messages) this.#send(message);
      if (write !== null) this.#writes.write(write);
      for (const { id, index } of reads) this.#options.onRead(id, index);
      if (snapshotFrom !== null) this.#options.onSnapshotNeeded(snapshotFrom);
      this.#options.onProgress(this.#takeChanges());
      this.#setTimer(nowMs);
    } catch (error) {
      this.#fail(error);
    }
  }

  #takeChanges(): StepChanges {
    const { role, term, leader, applicableIndex } = this.#raft;
    const last = this.#reported;
    this.#reported = { role, term, leader, applicableIndex };
    return {
      committed: applicableIndex !== last?.applicableIndex,
      role: role !== last?.role || term !== last.term || leader !== last.leader,
    };
  }

  #send(message: Message): void {
    // A response that agrees to pause heartbeats needs no delivery confirmation. If it is lost, the leader just sends another heartbeat.
    const isLast = message.kind === "heartbeat-response" && message.isResting === true;
    const { transport } = this.#options;
    transport.send(nodeIdOf(message.to), this.#datagramKind, encodeMessage(message), { isLast });
  }

  /**
   * Sets the timer for Raft's next deadline, unless the timer is already set to fire slightly earlier. Under load the deadline moves in
   * many small steps, so one early wake-up is cheaper than many resets. When idle, it moves in big steps, so a reset is cheaper.
   */
  #setTimer(nowMs: number): void {
    const { deadlineMs, timing } = this.#raft;
    const earlyMs = deadlineMs - this.#timerDueMs;
    if (this.#timer.isSet && earlyMs >= 0 && earlyMs < timing.electionMs * EARLY_SHARE_MAX) return;
    this.#timerDueMs = deadlineMs;
    // Schedule the pump instead of running it, so that after a stall the waiting messages are read before Raft checks its timeouts.
    this.#timer.set(Math.max(1, deadlineMs - nowMs), () => this.#schedulePump());
  }

  #fail(error: unknown): void {
    if (this.#scope.isClosed) return;
    void this.#scope.close();
    this.#options.onFailed(error instanceof LostEntries ? logLost(error) : error);
  }
}

function logLost(error: LostEntries): TrivetError {
  return new TrivetError(
    "log-lost",
    `The Raft log has lost entries: ${error.message}. This node has stopped voting.`,
    { cause: error },
  );
}

/**
 * The clock that consensus uses, in milliseconds. It follows the monotonic clock but never runs far past Raft's next deadline. Otherwise,
 * after a local stall (a suspended process, a busy machine), Raft would treat its peers as silent before it had read their messages.
 */
export class RaftTime {
  readonly #slackMs: number;
  #lastMs: number;
  #totalMs = 0;

  constructor(options: { readonly nowMs: number; readonly slackMs: number }) {
    this.#lastMs = options.nowMs;
    this.#slackMs = options.slackMs;
  }

  /**
   * Advances to the monotonic time `nowMs` and returns the consensus time. `deadlineMs` is Raft's next deadline, in consensus time. The
   * result is at most `slackMs` past that deadline. If the deadline has already passed, the time advances by at most `slackMs`.
   */
  advance(nowMs: number, deadlineMs: number): number {
    const elapsedMs = Math.max(0, nowMs - this.#lastMs);
    this.#lastMs = Math.max(this.#lastMs, nowMs);
    const latestMs = Math.max(this.#totalMs, deadlineMs) + this.#slackMs;
    this.#totalMs = Math.min(this.#totalMs + elapsedMs, latestMs);
    return this.#totalMs;
  }
}
