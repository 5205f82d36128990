import { crc32 } from "node:zlib";
import type { LogBatch, RecoveredLog } from "../../../agent/core/log/log-types.ts";
import {
  type Configuration,
  type Entry,
  type HardState,
  INITIAL_HARD_STATE,
  type LogPosition,
} from "../../../agent/core/raft/types.ts";
import { check } from "./violation.ts";

/** Identifies the content of an entry, apart from its position. */
interface Known {
  readonly fingerprint: number;
  readonly previousTerm: number | undefined;
}

/** The terms of a log by index, with holes where a snapshot replaced entries. */
type Terms = (number | undefined)[];

/** All entries ever created, by index and term. Checks the Log Matching Property (Raft 5.3) across all nodes and the whole run. */
export class KnownEntries {
  readonly #known = new Map<string, Known>();

  check(entry: Entry, previousTerm: number | undefined): void {
    const key = `${entry.index}/${entry.term}`;
    const fingerprint = fingerprintOf(entry);
    const known = this.#known.get(key);
    if (known === undefined) {
      this.#known.set(key, { fingerprint, previousTerm });
      return;
    }
    check(known.fingerprint === fingerprint, () => `there are two different entries ${key}`);
    check(
      known.previousTerm === previousTerm || known.previousTerm === undefined || previousTerm === undefined,
      () => `entry ${key} follows both term ${previousTerm} and term ${known.previousTerm}`,
    );
  }
}

/** Tracks one member's log at its disk interface: what it was asked to write, and what it reported as durable. */
export class LogWatch {
  readonly #name: string;
  readonly #entries: KnownEntries;
  readonly #isCommitted: (index: number) => boolean;
  #written: Terms = [0];
  #durable: Terms = [0];
  #hardState: HardState = { term: 0, vote: null, commit: 0 };
  #configurations: { readonly index: number; readonly configuration: Configuration }[] = [];
  readonly #inFlight: LogBatch[] = [];
  /** Writes that were in flight when the log was reset. Their entries are discarded when they complete. */
  readonly #overtaken = new WeakSet<LogBatch>();
  /** The state machine replaces the entries up to this index. */
  #baseIndex = 0;
  /** The index of a snapshot that replaces the whole log and is not yet known to be durable. */
  #resetIndex: number | null = null;

  constructor(name: string, entries: KnownEntries, isCommitted: (index: number) => boolean) {
    this.#name = name;
    this.#entries = entries;
    this.#isCommitted = isCommitted;
  }

  /** The term of a written entry, which may not be durable yet. */
  term(index: number): number | undefined {
    return this.#written[index];
  }

  get baseIndex(): number {
    return this.#baseIndex;
  }

  durableTerm(index: number): number | undefined {
    return this.#durable[index];
  }

  /** The index of the last configuration that was written, or 0. */
  get configurationIndex(): number {
    return this.#configurations.at(-1)?.index ?? 0;
  }

  configurationAt(index: number): Configuration | undefined {
    return this.#configurations.findLast((placed) => placed.index === index)?.configuration;
  }

  /** The written configurations, starting with the last one at or before `index`. Each may be in force now, or again later. */
  configurationsFrom(index: number): readonly Configuration[] {
    const first = this.#configurations.findLastIndex((placed) => placed.index <= index);
    return this.#configurations.slice(Math.max(0, first)).map(({ configuration }) => configuration);
  }

  /** Records that the disk has lost acknowledged entries or votes, so that the next open accepts whatever it finds. */
  forget(): void {
    this.#durable = [0];
    this.#hardState = INITIAL_HARD_STATE;
  }

  /** Checks what a process found when it opened the log. Nothing durable may be missing. */
  opened({ base, entries, hardState }: Pick<RecoveredLog, "base" | "entries" | "hardState">): void {
    const found: Terms = [];
    found[base.index] = base.term;
    for (const { index, term } of entries) found[index] = term;
    // Writes in flight may or may not have reached the disk.
    const uncertainFrom = Math.min(Number.POSITIVE_INFINITY, ...this.#inFlight.map(firstIndexOf));
    const end = this.#resetIndex !== null ? 0 : Math.min(this.#durable.length, uncertainFrom);
    for (let index = base.index; index < end; index += 1) {
      check(
        found[index] === this.#durable[index],
        () =>
          `${this.#name} lost entry ${index}/${this.#durable[index]}, which was durable; found ${found[index]}`,
      );
    }
    const { term, vote } = this.#hardState;
    check(
      hardState.term > term || (hardState.term === term && (vote === null || hardState.vote === vote)),
      () => `${this.#name} forgot term ${term} and its vote for ${vote}: found ${JSON.stringify(hardState)}`,
    );
    for (let index = 0; index < base.index; index += 1) found[index] = this.#durable[index];
    this.#written = found;
    this.#durable = [...found];
    this.#hardState = hardState;
    this.#inFlight.length = 0;
    this.#resetIndex = null;
    this.#baseIndex = base.index;
    this.#configurations = this.#configurations.filter(({ index }) => index <= base.index);
    for (const entry of entries) this.#noteConfiguration(entry);
  }

  write(batch: LogBatch): void {
    const { base, entries } = batch;
    if (base) this.compact(base);
    this.#inFlight.push(batch);
    const first = entries[0];
    if (first === undefined) return;
    let previousTerm = this.#written[first.index - 1];
    for (const entry of entries) {
      this.#entries.check(entry, previousTerm);
      previousTerm = entry.term;
      this.#noteConfiguration(entry);
      this.#checkJointLeft();
    }
    take(this.#written, entries);
  }

  /** Records that the oldest write in flight is durable. */
  persisted(batch: LogBatch): void {
    const { base, entries, hardState } = batch;
    const oldest = this.#inFlight.shift();
    check(oldest === batch, () => `${this.#name} completed writes out of order`);
    if (!this.#overtaken.has(batch)) take(this.#durable, entries);
    if (hardState !== undefined) this.#hardState = hardState;
    if (this.#resetIndex !== null && (base?.index ?? 0) >= this.#resetIndex) this.#resetIndex = null;
  }

  /** Records that a write was rejected without any effect and will be retried. */
  refused(batch: LogBatch): void {
    const at = this.#inFlight.indexOf(batch);
    if (at !== -1) this.#inFlight.splice(at, 1);
  }

  /** Records a compaction up to `base`. A log that does not hold `base` is reset, and its content is uncertain until that is durable. */
  compact(base: LogPosition): void {
    if (base.index <= this.#baseIndex) return;
    this.#baseIndex = base.index;
    if (this.#written[base.index] === base.term) return;
    this.#written = [];
    this.#durable = [];
    this.#written[base.index] = base.term;
    this.#durable[base.index] = base.term;
    this.#configurations = [];
    this.#resetIndex = base.index;
    for (const batch of this.#inFlight) this.#overtaken.add(batch);
  }

  /** A joint configuration may only be left once it is committed. Until then it can still be rolled back (Raft 6). */
  #checkJointLeft(): void {
    const [before, last] = this.#configurations.slice(-2);
    if (before === undefined || last === undefined || before.configuration.outgoing.length === 0) return;
    check(
      this.#isCommitted(before.index),
      () => `${this.#name} leaves the joint configuration of ${before.index}, which is not committed`,
    );
  }

  #noteConfiguration(entry: Entry): void {
    while ((this.#configurations.at(-1)?.index ?? 0) >= entry.index) this.#configurations.pop();
    if (entry.kind !== "configuration") return;
    this.#configurations.push({ index: entry.index, configuration: entry.configuration });
  }
}

function take(terms: Terms, entries: readonly Entry[]): void {
  const first = entries[0];
  if (first === undefined) return;
  terms.length = Math.min(terms.length, first.index);
  for (const { index, term } of entries) terms[index] = term;
}

function firstIndexOf({ entries }: LogBatch): number {
  return entries[0]?.index ?? Number.POSITIVE_INFINITY;
}

function fingerprintOf(entry: Entry): number {
  switch (entry.kind) {
    case "noop":
      return 0;
    case "command":
      return crc32(entry.command);
    case "configuration":
      return crc32(JSON.stringify(entry.configuration));
  }
}
