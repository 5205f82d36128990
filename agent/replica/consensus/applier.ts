import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { invariant } from "../../platform/invariant.ts";
import type { Entry } from "../../raft/types.ts";
import type { CommandResult, LogPosition, StoreEntry } from "../../store/data/types.ts";
import type { ReplicatedState, Store } from "../../store/store.ts";
import { DIGEST_STRIDE } from "./divergence.ts";
import { MEMBERSHIP_RECORD, type MembershipRecord, nextRecord } from "./membership-record.ts";

/** Entries handed to the store at once: enough to share its costs, little enough to answer soon. */
const BATCH_BYTES_MAX = 256 * 1024;
/** How long a batch is to take: what comes of it is known behind it only, and a long one looks like a database that is stuck. */
const BATCH_MS = 500;
/** Nothing is known yet of how long an entry takes here. */
const FIRST_BATCH_ENTRIES = 16;
/** A batch may be so many times as long as the one before. */
const BATCH_GROWTH_MAX = 8;
/** What nobody waits for is applied at most this often: each batch wakes up the store's thread. */
const GATHER_MS = 10;

interface ApplierOptions {
  /** After it has closed, nothing more is applied; a batch that is with the store still ends. */
  readonly scope: Scope;
  readonly clock: Clock;
  readonly store: Store;
  /** Entries `from` to `to`, as many as fit, at least one. */
  readonly entries: (from: number, to: number, bytesMax: number) => readonly Entry[];
  /** Called in log order, once for each entry. */
  readonly onApplied: (entry: Entry, result: CommandResult) => void;
  /** Called after the last entry of each batch. */
  readonly onBatch: () => void;
  /** The store has failed: nothing may be applied any more. */
  readonly onFailed: (error: unknown) => void;
}

/** The applier waits while a snapshot is being installed, while the disk is full, and for good after the store has failed. */
type Holder = "copy" | "disk" | "failure";

/** The membership that is applied, and the index of the entry that it came with. */
export interface AppliedMembership extends MembershipRecord {
  readonly index: number;
}

/** Feeds committed entries to the store in order, one batch at a time. */
export class Applier {
  readonly #options: ApplierOptions;
  readonly #gathering: Timeout;
  #applied: LogPosition;
  #membership: AppliedMembership | null;
  /** Up to here entries may be applied. */
  #applicable = 0;
  /** See `hurry`. */
  #awaited = 0;
  /** Up to here they are applied now; the rest gathers. */
  #target = 0;
  #targetSetMs = Number.NEGATIVE_INFINITY;
  #running: Promise<void> | null = null;
  /** What is with the store; null if nothing is. */
  #batch: { readonly sinceMs: number; readonly lastIndex: number } | null = null;
  /** Of the next one. */
  #batchEntriesMax = FIRST_BATCH_ENTRIES;
  readonly #holders = new Set<Holder>();

  constructor(options: ApplierOptions) {
    this.#options = options;
    this.#gathering = options.scope.timeout();
    this.#applied = options.store.applied;
    this.#membership = membershipOf(options.store);
  }

  get appliedIndex(): number {
    return this.#applied.index;
  }

  /** Null until the first configuration is applied. */
  get membership(): AppliedMembership | null {
    return this.#membership;
  }

  /** For how long the store has been at the present batch, milliseconds; 0 if it has none. */
  get batchAgeMs(): number {
    return this.#batch === null ? 0 : this.#options.clock.nowMs() - this.#batch.sinceMs;
  }

  /** Where this member stands once the store is done with the present batch. */
  get batchEndIndex(): number {
    return this.#batch?.lastIndex ?? this.#applied.index;
  }

  /** Entries up to `index` may be applied. */
  advance(index: number): void {
    this.#applicable = Math.max(this.#applicable, index);
    if (this.#applicable === this.#target) return;
    const { clock } = this.#options;
    const leftMs = this.#targetSetMs + GATHER_MS - clock.nowMs();
    if (leftMs <= 0 || this.#awaited > this.#target) this.#aim();
    else if (!this.#gathering.isSet) this.#gathering.set(leftMs, () => this.#aim());
  }

  /** Somebody waits for the entry at `index`: up to there, nothing is held back to make larger batches. */
  hurry(index: number): void {
    this.#awaited = Math.max(this.#awaited, index);
    if (index > this.#target) this.advance(this.#applicable);
  }

  /** Applies nothing until `release` by the same holder. Resolves once the store has nothing of it any more. Idempotent. */
  async hold(holder: Holder): Promise<void> {
    this.#holders.add(holder);
    await this.#running;
  }

  /** Goes on behind what the store holds now, which the holder `copy` may have replaced meanwhile. */
  release(holder: Holder): void {
    this.#holders.delete(holder);
    if (holder === "copy") {
      invariant(this.#running === null, "the store is at work while the applier is held");
      this.#applied = this.#options.store.applied;
      this.#membership = membershipOf(this.#options.store);
    }
    this.#maybeRun();
  }

  #aim(): void {
    this.#gathering.cancel();
    this.#target = this.#applicable;
    this.#targetSetMs = this.#options.clock.nowMs();
    this.#maybeRun();
  }

  get #mayRun(): boolean {
    return !this.#options.scope.isClosed && this.#holders.size === 0 && this.#applied.index < this.#target;
  }

  #maybeRun(): void {
    if (this.#running !== null || !this.#mayRun) return;
    this.#running = this.#run().finally(() => {
      this.#running = null;
      // More may have come since the last look.
      this.#maybeRun();
    });
  }

  /** Never rejects. */
  async #run(): Promise<void> {
    try {
      while (this.#mayRun) await this.#applyBatch();
    } catch (error) {
      // Once stopped, the store may close under the last batch: the log has it.
      if (this.#options.scope.isClosed) return;
      this.#holders.add("failure");
      this.#options.onFailed(error);
    }
  }

  async #applyBatch(): Promise<void> {
    const { entries, store, onApplied, onBatch } = this.#options;
    const from = this.#applied.index + 1;
    // Every member ends a batch there, so that running hashes of busy members meet at equal indexes.
    const stride = Math.ceil(from / DIGEST_STRIDE) * DIGEST_STRIDE;
    const to = Math.min(this.#target, stride, this.#applied.index + this.#batchEntriesMax);
    const batch = entries(from, to, BATCH_BYTES_MAX);
    let membership = this.#membership;
    const storeEntries = batch.map((entry): StoreEntry => {
      const { index, term } = entry;
      if (entry.kind === "command") return { index, term, command: entry.command };
      // One of the two files may be ahead after a crash: then the store knows it already, and what came behind it.
      if (entry.kind === "noop" || index <= (membership?.index ?? 0)) return { index, term, command: null };
      membership = { index, ...nextRecord(membership, entry.configuration) };
      return { index, term, command: null, configuration: MEMBERSHIP_RECORD.encode(membership) };
    });
    this.#batch = { sinceMs: this.#options.clock.nowMs(), lastIndex: from + batch.length - 1 };
    const results = await store.apply(storeEntries);
    this.#fitBatches(batch.length);
    this.#batch = null;
    invariant(results.length === batch.length, "the store answered another number of entries than it got");
    this.#membership = membership;
    for (const [nth, entry] of batch.entries()) {
      this.#applied = { index: entry.index, term: entry.term };
      onApplied(entry, results[nth] ?? []);
    }
    onBatch();
  }

  /** `entries` of them have taken as long as the present batch is old. */
  #fitBatches(entries: number): void {
    const fitting = Math.floor((entries * BATCH_MS) / Math.max(1, this.batchAgeMs));
    const most = Math.max(this.#batchEntriesMax, entries * BATCH_GROWTH_MAX);
    this.#batchEntriesMax = Math.max(1, Math.min(fitting, most));
  }
}

function membershipOf({ configuration }: ReplicatedState): AppliedMembership | null {
  if (configuration === null) return null;
  return { index: configuration.index, ...MEMBERSHIP_RECORD.decode(configuration.bytes) };
}
