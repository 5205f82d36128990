import type { Message } from "../../../agent/core/raft/messages.ts";
import type { LogWrite } from "../../../agent/core/raft/outbox.ts";
import type { Timing } from "../../../agent/core/raft/pace.ts";
import { Raft } from "../../../agent/core/raft/raft.ts";
import type { ReadResult } from "../../../agent/core/raft/reads.ts";
import {
  DEFAULT_RAFT_LIMITS,
  type MemberId,
  NO_CONFIGURATION,
  type RaftLimits,
} from "../../../agent/core/raft/types.ts";
import {
  baseOf,
  compactDisk,
  type Disk,
  EMPTY_STORE,
  type Store,
  storeOf,
  termAt,
  writeToDisk,
} from "./disk.ts";

export interface MemberOptions {
  readonly id: MemberId;
  readonly disk: Disk;
  readonly timing: Timing;
  /** A float in [0, 1). */
  readonly random: () => number;
  readonly limits?: RaftLimits | undefined;
  readonly termLeapMax?: number | undefined;
}

/**
 * One real `Raft` on a fake disk, driven by hand: every message, write and crash happens when the test says so. It does what the owner of a
 * `Raft` must do, and nothing else.
 *
 * `disk` holds the durable state. `writes` holds the pending writes, which a crash loses. `store` has applied everything that is
 * applicable, and `disk.store` is its durable part, like the databases' last checkpoint.
 */
export class Member {
  readonly id: MemberId;
  readonly disk: Disk;
  store: Store = EMPTY_STORE;
  writes: LogWrite[] = [];
  /** The results of the last `collect`. */
  reads: readonly ReadResult[] = [];
  snapshotFrom: MemberId | null = null;
  readonly #options: MemberOptions;
  #raft: Raft | null = null;
  /** Raft counts its milliseconds from its own start. */
  #startedMs = 0;

  constructor(options: MemberOptions) {
    this.id = options.id;
    this.disk = { ...options.disk, entries: [...options.disk.entries] };
    this.#options = options;
  }

  get isUp(): boolean {
    return this.#raft !== null;
  }

  get raft(): Raft {
    if (this.#raft === null) throw new Error(`${this.id} is down`);
    return this.#raft;
  }

  get deadlineMs(): number {
    if (this.#raft === null) return Number.POSITIVE_INFINITY;
    const { deadlineMs } = this.#raft;
    const atMs = this.#startedMs + deadlineMs;
    // With floating-point rounding, the sum may fall just short of the deadline, and time would stand still.
    return atMs - this.#startedMs < deadlineMs ? atMs + 1e-6 : atMs;
  }

  /** True if the state machine was lost, and the log no longer reaches back far enough to rebuild it. */
  get isIncomplete(): boolean {
    return this.store.index < this.raft.base.index;
  }

  start(nowMs: number): void {
    this.store = storeOf(this.disk);
    const { index, configuration } = this.store;
    // A crash came after a snapshot was installed, but before the log recorded that. `alignLog` makes the same repair.
    if (termAt(this.disk, index) !== this.store.term) {
      compactDisk(this.disk, this.store);
      const { term } = this.store;
      if (term > this.disk.hardState.term) this.disk.hardState = { ...this.disk.hardState, term, vote: null };
    }
    const { entries, hardState } = this.disk;
    this.#startedMs = nowMs;
    this.#raft = new Raft({
      id: this.id,
      timing: this.#options.timing,
      random: this.#options.random,
      hasStateMachine: () => true,
      termLeapMax: this.#options.termLeapMax ?? 0,
      limits: this.#options.limits ?? DEFAULT_RAFT_LIMITS,
      base: baseOf(this.disk),
      entries: [...entries],
      configuration,
      hardState: { ...hardState, commit: Math.max(hardState.commit, index) },
    });
  }

  /** Everything that is not on the disk is gone. */
  crash(): void {
    this.#raft = null;
    this.writes = [];
    this.reads = [];
  }

  /** Call this before each input. */
  advance(nowMs: number): void {
    this.raft.advance(nowMs - this.#startedMs);
  }

  /** Call this after one or more inputs. Stores the write and the reads, and returns the messages to send. */
  collect(nowMs: number): readonly Message[] {
    this.raft.tick(nowMs - this.#startedMs);
    const { messages, write, reads, snapshotFrom } = this.raft.takeEffects();
    if (write !== null) this.writes.push(write);
    this.reads = reads;
    this.snapshotFrom = snapshotFrom;
    this.#apply();
    return messages;
  }

  /** Drops the pending writes that a later snapshot supersedes, as an owner may. */
  forgetVoidWrites(): void {
    const at = this.writes.findLastIndex(({ restored }) => restored !== null);
    if (at > 0) this.writes = this.writes.slice(at);
  }

  /** Makes the oldest write durable without notifying Raft. */
  writeOldest(): LogWrite | undefined {
    const write = this.writes.shift();
    if (write !== undefined) writeToDisk(this.disk, write);
    return write;
  }

  /** Makes the oldest write durable and notifies Raft. */
  persistOldest(): LogWrite | undefined {
    const write = this.writeOldest();
    if (write !== undefined) this.raft.persisted(write.sequence);
    return write;
  }

  /** Checkpoints the state machine, and compacts all but the last `kept` applied entries. */
  compact(kept = 0): void {
    this.disk.store = this.store;
    const index = this.store.index - kept;
    const term = this.raft.termAt(index);
    if (term === undefined || this.isIncomplete) return;
    this.raft.compact({ index, term });
    // The real log compacts after its pending writes. If none of them touches the compacted range, it can be done at once.
    const isBehind = this.writes.some(({ entries }) => (entries[0]?.index ?? index + 1) <= index);
    if (!isBehind) compactDisk(this.disk, { index, term });
  }

  /** Durably replaces the state machine with a fetched snapshot, before consensus is notified. */
  install(snapshot: Store): void {
    this.store = snapshot;
    this.disk.store = snapshot;
  }

  /** Loses the state machine but not the log. Call this while the member is down. */
  loseStore(): void {
    this.disk.store = { ...EMPTY_STORE, configuration: NO_CONFIGURATION };
  }

  #apply(): void {
    if (this.isIncomplete) return;
    const { store, raft } = this;
    for (const entry of raft.entries(store.index + 1, raft.applicableIndex, Number.POSITIVE_INFINITY)) {
      const { index, term } = entry;
      const configuration =
        entry.kind === "configuration"
          ? { index, configuration: entry.configuration }
          : this.store.configuration;
      this.store = { index, term, configuration };
    }
  }
}
