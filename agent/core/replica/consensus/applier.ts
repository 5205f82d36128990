import type { Context } from "../../../platform/async/context.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import type { Clock } from "../../../platform/clock.ts";
import { invariant } from "../../../platform/invariant.ts";
import type { Entry } from "../../raft/types.ts";
import type { CommandResult, StoreEntry } from "../../store/data/types.ts";
import type { ReplicatedState, Store } from "../../store/store.ts";
import { DIGEST_STRIDE } from "./divergence.ts";
import { MEMBERSHIP_RECORD, type MembershipRecord, nextRecord } from "./membership-record.ts";

/** The size limit of a batch: large enough to amortize the store's overhead, small enough to return results soon. */
const BATCH_BYTES_MAX = 256 * 1024;
/** The target duration of a batch. The store returns results only when a batch ends, so a long batch makes the database appear stuck. */
const BATCH_MS = 500;
/** The first batch is small, because the time per entry is still unknown. */
const FIRST_BATCH_ENTRIES = 16;
/** A batch may be at most this many times as large as the previous batch. */
const BATCH_GROWTH_MAX = 8;
/**
 * If no caller is waiting, entries are applied at most this often, because each batch wakes the store's thread. The interval depends on
 * what clients are watching. The stream carries the devices' messages, for which a person at a switch may be waiting.
 */
const GATHER_MS = { nothing: 50, kv: 10, stream: 0 };

interface ApplierOptions extends Pick<Context, "scope" | "clock"> {
  readonly store: Store;
  /** Returns the entries `from` to `to` that fit in `bytesMax`, but at least one. */
  readonly entries: (from: number, to: number, bytesMax: number) => readonly Entry[];
  /** Called in log order, once for each entry. */
  readonly onApplied: (entry: Entry, result: CommandResult) => void;
  /** Called after the last entry of each batch. */
  readonly onBatch: () => void;
  /** Called when the store fails. No further entries are applied. */
  readonly onFailed: (error: unknown) => void;
}

/** A reason to pause the applier: a snapshot is being installed, the disk is full, or the store has failed. A failure is permanent. */
type Holder = "snapshot" | "disk" | "failure";

/** The applied membership and the index of its log entry. */
export interface AppliedMembership extends MembershipRecord {
  readonly index: number;
}

/** Feeds committed entries to the store in order, one batch at a time. Once the scope closes, no new batch starts. */
export class Applier {
  /** Returns the most urgent changes for which a client waits on this member. */
  watched = (): keyof typeof GATHER_MS => "nothing";
  readonly #options: ApplierOptions;
  readonly #gathering: Timeout;
  #appliedIndex: number;
  #membership: AppliedMembership | null;
  /** The highest index that may be applied. */
  #applicable = 0;
  /** The highest index that a caller is waiting for. Entries up to it are applied without the batching delay. */
  #awaited = 0;
  /** The highest index to apply now. Later entries wait for the next batch. */
  #target = 0;
  #targetSetMs = Number.NEGATIVE_INFINITY;
  #running: Promise<void> | null = null;
  /** The batch that the store is applying, or null. */
  #batch: { readonly sinceMs: number; readonly lastIndex: number } | null = null;
  #batchEntriesMax = FIRST_BATCH_ENTRIES;
  readonly #holders = new Set<Holder>();

  constructor(options: ApplierOptions) {
    this.#options = options;
    this.#gathering = options.scope.timeout();
    this.#appliedIndex = options.store.applied.index;
    this.#membership = readMembership(options.store);
  }

  get appliedIndex(): number {
    return this.#appliedIndex;
  }

  /** Null until the first configuration is applied. */
  get membership(): AppliedMembership | null {
    return this.#membership;
  }

  /** How long the store has been applying the current batch, or 0 if it is idle. */
  get batchAgeMs(): number {
    return this.#batch === null ? 0 : this.#options.clock.nowMs() - this.#batch.sinceMs;
  }

  /** The applied index that this member will have after the current batch. */
  get batchEndIndex(): number {
    return this.#batch?.lastIndex ?? this.#appliedIndex;
  }

  /** Allows entries up to `index` to be applied. */
  advance(index: number): void {
    this.#applicable = Math.max(this.#applicable, index);
    if (this.#applicable === this.#target) return;
    const { clock } = this.#options;
    const leftMs = this.#targetSetMs + GATHER_MS[this.watched()] - clock.nowMs();
    if (leftMs <= 0 || this.#awaited > this.#target) this.#setTarget();
    else if (!this.#gathering.isSet) this.#gathering.set(leftMs, () => this.#setTarget());
  }

  /** Applies entries up to `index` without the batching delay, because a caller is waiting for them. */
  hurry(index: number): void {
    this.#awaited = Math.max(this.#awaited, index);
    if (index > this.#target) this.advance(this.#applicable);
  }

  /** Stops applying entries until `release` is called with the same `holder`. Resolves when the running batch has finished. Idempotent. */
  async hold(holder: Holder): Promise<void> {
    this.#holders.add(holder);
    await this.#running;
  }

  /** Resumes from the store's current position, which an installed snapshot may have changed. */
  release(holder: Holder): void {
    this.#holders.delete(holder);
    if (holder === "snapshot") {
      invariant(this.#running === null, "a batch is running while the applier is held");
      this.#appliedIndex = this.#options.store.applied.index;
      this.#membership = readMembership(this.#options.store);
    }
    this.#maybeRun();
  }

  #setTarget(): void {
    this.#gathering.cancel();
    this.#target = this.#applicable;
    this.#targetSetMs = this.#options.clock.nowMs();
    this.#maybeRun();
  }

  get #mayRun(): boolean {
    return !this.#options.scope.isClosed && this.#holders.size === 0 && this.#appliedIndex < this.#target;
  }

  #maybeRun(): void {
    if (this.#running !== null || !this.#mayRun) return;
    this.#running = this.#run().finally(() => {
      this.#running = null;
      // More entries may have arrived since the last check.
      this.#maybeRun();
    });
  }

  /** Never rejects. */
  async #run(): Promise<void> {
    try {
      while (this.#mayRun) await this.#applyBatch();
    } catch (error) {
      // During shutdown the store may close in the middle of a batch. The entries are still in the log.
      if (this.#options.scope.isClosed) return;
      this.#holders.add("failure");
      this.#options.onFailed(error);
    }
  }

  async #applyBatch(): Promise<void> {
    const { entries, store, onApplied, onBatch } = this.#options;
    const from = this.#appliedIndex + 1;
    // End the batch at the next multiple of `DIGEST_STRIDE`. Every member does this, so all members record digests at the same indexes.
    const stride = Math.ceil(from / DIGEST_STRIDE) * DIGEST_STRIDE;
    const to = Math.min(this.#target, stride, this.#appliedIndex + this.#batchEntriesMax);
    const batch = entries(from, to, BATCH_BYTES_MAX);
    let membership = this.#membership;
    const storeEntries = batch.map((entry): StoreEntry => {
      const { index, term } = entry;
      if (entry.kind === "command") return { index, term, command: entry.command };
      // Skip a configuration that the store has already applied. That can happen after a crash leaves one database ahead of the other.
      if (entry.kind === "noop" || index <= (membership?.index ?? 0)) return { index, term, command: null };
      membership = { index, ...nextRecord(membership, entry.configuration) };
      return { index, term, command: null, configuration: MEMBERSHIP_RECORD.encode(membership) };
    });
    this.#batch = { sinceMs: this.#options.clock.nowMs(), lastIndex: from + batch.length - 1 };
    const results = await store.apply(storeEntries);
    this.#adjustBatchSize(batch.length);
    this.#batch = null;
    invariant(results.length === batch.length, "the store did not return one result per entry");
    this.#membership = membership;
    for (const [nth, entry] of batch.entries()) {
      this.#appliedIndex = entry.index;
      onApplied(entry, results[nth] ?? []);
    }
    onBatch();
  }

  /** Sizes the next batch to take about `BATCH_MS`, given that the current batch took `batchAgeMs` to apply `entries` entries. */
  #adjustBatchSize(entries: number): void {
    const fitting = Math.floor((entries * BATCH_MS) / Math.max(1, this.batchAgeMs));
    const most = Math.max(this.#batchEntriesMax, entries * BATCH_GROWTH_MAX);
    this.#batchEntriesMax = Math.max(1, Math.min(fitting, most));
  }
}

function readMembership({ configuration }: ReplicatedState): AppliedMembership | null {
  if (configuration === null) return null;
  return { index: configuration.index, ...MEMBERSHIP_RECORD.decode(configuration.bytes) };
}

/** A member counts as behind if it lags by more than this. A busy member normally lags less, even on slow hardware. */
const BEHIND_MS = 5_000;
/** A member trusts a new leader's commit index only after this long, because the first heartbeats report an index that is too low. */
const LEADER_KNOWN_MS = 1_000;

interface ApplyPosition {
  readonly appliedIndex: number;
  /** The highest index that the member knows to be committed. */
  readonly knownCommitIndex: number;
  /** The member is the leader or follows one. */
  readonly hasLeader: boolean;
}

/**
 * Measures how stale a member's database is. Counting entries would not work: a thousand may apply instantly, and a hundred may take a
 * minute.
 *
 * The lag is measured in rounds (Raft thesis 4.2.1). A round starts by recording the commit index, and ends when that index is applied. The
 * database is then current as of the start of the round.
 */
export class ApplyLag {
  readonly #clock: Clock;
  /** The database has every entry that was committed before this time. Null if it has not caught up since startup. */
  #asOfMs: number | null = null;
  /** The commit index that the database is catching up to, and when it was recorded. Null while all known commits are applied. */
  #round: { readonly toIndex: number; readonly sinceMs: number } | null = null;
  #leaderSinceMs: number | null = null;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Call this whenever one of the arguments may have changed, and on every message from the leader. */
  note({ appliedIndex, knownCommitIndex, hasLeader }: ApplyPosition): void {
    const nowMs = this.#clock.nowMs();
    this.#leaderSinceMs = hasLeader ? (this.#leaderSinceMs ?? nowMs) : null;
    if (this.#round !== null && appliedIndex >= this.#round.toIndex) {
      this.#asOfMs = this.#round.sinceMs;
      this.#round = null;
    }
    if (appliedIndex < knownCommitIndex) this.#round ??= { toIndex: knownCommitIndex, sinceMs: nowMs };
    else if (this.#leaderSinceMs !== null && nowMs - this.#leaderSinceMs >= LEADER_KNOWN_MS)
      this.#asOfMs = nowMs;
  }

  /** The lag in milliseconds. It is 0 if all known commits are applied, and infinite if the member has not caught up since startup. */
  get ms(): number {
    if (this.#round === null) return 0;
    return this.#asOfMs === null ? Number.POSITIVE_INFINITY : this.#clock.nowMs() - this.#asOfMs;
  }
}

/**
 * Returns true if the database lags too far for this member to lead or to serve useful reads. Time spent on the current batch does not
 * count, because a slow entry is slow on every member. An entry that never finishes is detected by `isStuck` instead.
 */
export function isBehind(status: { readonly lagMs: number; readonly stalledMs: number }): boolean {
  return status.lagMs - status.stalledMs > BEHIND_MS;
}
