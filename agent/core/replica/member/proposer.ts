import type { Context } from "../../../platform/async/context.ts";
import type { Waiters } from "../../../platform/async/waiters.ts";
import { ownBytes } from "../../../platform/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { COMMAND, SEED_BYTES } from "../../store/command.ts";
import { WRITTEN_BYTES_MAX } from "../../store/data/limits.ts";
import { requestBytes } from "../../store/data/result-budget.ts";
import { changesTriggers } from "../../store/data/stream-request.ts";
import type { CommandResult, LogPosition, SessionGuard } from "../../store/data/types.ts";
import { type DryRunResult, isStoreEnded, type Store, type WriteLimit } from "../../store/store.ts";
import type { Consensus } from "../consensus/consensus.ts";
import type { LogTime } from "../consensus/log-time.ts";
import type { Deadline } from "../deadline.ts";
import { BARRIER, isBarrier, type Proposal, type SqlProposal } from "../proposal.ts";
import type { ReplicaState } from "../snapshot/replica-state.ts";
import { notLeader, outcomeUnknown, overloaded, stopping } from "../sql-errors.ts";
import {
  DRY_RUN_MS,
  INDIVISIBLE_DRY_RUN_MS,
  insertedBytesMax,
  isIndivisible,
  isSchemaFinal,
  writtenBytesMax,
} from "./dry-run-rules.ts";
import { type Brake, msToEnter, ProposalQueue, timedOut } from "./proposal-queue.ts";
import { type Applied, Proposals } from "./proposals.ts";

/** The limit on commands that wait to enter the log or to be applied. */
const WAITING_MAX = 4096;
/** Limits on the number and total size of the writes in one dry run. The first write is included even if it exceeds the size limit. */
const BATCH_WRITES_MAX = 256;
const BATCH_BYTES_MAX = 1024 * 1024;

/** When the scope closes, queued commands reject with `stopping`. Commands that are already in the log reject with `outcome-unknown`. */
interface ProposerOptions extends Context {
  readonly consensus: Pick<Consensus, "raft" | "propose">;
  readonly state: Pick<ReplicaState, "fault">;
  readonly store: Pick<Store, "schema" | "dataBytes" | "lastTimeMs" | "dryRun" | "hasResponse">;
  readonly appliedIndex: () => number;
  /** Returns why the log cannot take more writes now, or null. */
  readonly brake: () => Brake | null;
  readonly logTime: LogTime;
  readonly waiters: Waiters;
}

/** The values that the leader adds to a command. */
interface Stamp {
  readonly timeMs: number;
  readonly seed: Uint8Array;
}

/** A command that is waiting to enter the log. */
interface Request<Kind = Proposal> {
  readonly proposal: Kind;
  /** The command may enter the log only before `deadline`, and only during `term`. */
  readonly deadline: Deadline;
  readonly term: number;
}

type SqlRequest = Request<SqlProposal>;

interface Stamped {
  readonly request: SqlRequest;
  readonly stamp: Stamp;
}

/** A command that is in the log. */
interface Proposed {
  readonly applied: Promise<Applied>;
}

interface Entering {
  readonly deadline: Deadline;
  readonly proposed: Promise<Proposed>;
}

/**
 * Handles commands on the leader, from the request to the applied result.
 *
 * An entry that never finishes would block every node permanently. So SQL first gets a dry run, with exactly the data, time and seed that
 * it will be applied with. Nothing enters the log during a dry run, and writes that arrive meanwhile share the next dry run:
 *
 * wait until the log is applied -> dry run of the queued writes -> append those that passed -> ...
 *
 * Other commands and plain inserts (see `insertedBytesMax`) are appended immediately, unless other writes are waiting.
 *
 * Writes also wait while the log is full, so the log exceeds its size limit by at most one batch. Barriers are delayed only by dry runs.
 */
export class Proposer {
  readonly #options: ProposerOptions;
  readonly #proposals = new Proposals();
  readonly #queue: ProposalQueue<Request, Proposed>;
  /** Commands that are not in the log yet, by session and sequence. A retry waits for the first attempt instead of being queued again. */
  readonly #entering = new Map<string, Entering>();
  readonly #refusals: ((proposal: Proposal) => TrivetError | null)[] = [];
  #diskLimit = (): WriteLimit => ({ bytesMax: Number.POSITIVE_INFINITY, mayGrow: true });
  #memoryBytesMax = (): number => Number.POSITIVE_INFINITY;
  #refusalOfAll: () => TrivetError | null = () => null;
  #isDraining = false;
  /** Non-null while a batch is waiting for its dry run or running it. Aborting the controller cancels the dry run. */
  #batch: AbortController | null = null;
  /** The index of the last entry that this member proposed and that may change the schema. */
  #schemaIndex = 0;

  constructor(options: ProposerOptions) {
    this.#options = options;
    this.#queue = new ProposalQueue(options);
    options.scope.defer(() => {
      this.#rejectQueued(stopping());
      this.#proposals.fail(outcomeUnknown());
    });
  }

  /** True while commands wait for their result. */
  get hasPendingProposals(): boolean {
    return this.#proposals.size > 0;
  }

  /** Adds a check for every write except barriers. `refusal` returns the error to reject the write with, or null to accept it. */
  refuseWrites(refusal: (proposal: Proposal) => TrivetError | null): void {
    this.#refusals.push(refusal);
  }

  /** Sets the function that returns the disk limits for the next SQL write. Dry runs enforce those limits. */
  limitWrites(limit: () => WriteLimit): void {
    this.#diskLimit = limit;
  }

  /** Caps a dry run's memory at the other members' lowest limit, since a write that exceeds it would crash a member on every replay. */
  limitMemory(bytesMax: () => number): void {
    this.#memoryBytesMax = bytesMax;
  }

  /** Sets a check that rejects every command while the store is unusable. Unlike `refuseWrites`, it also rejects barriers and retries. */
  refuseAll(refusal: () => TrivetError | null): void {
    this.#refusalOfAll = refusal;
  }

  /**
   * Replicates and applies a command, if this member is the leader in `term`. After `outcome-unknown`, the command may have been applied.
   * Any other error means that the command will never be applied: `not-leader`, `overloaded`, `store-busy`, `stopping`, a refusal, or an
   * error from `Store.dryRun`. The deadline covers only the time until the command is in the log.
   */
  async propose(
    proposal: Proposal,
    deadline: Deadline,
    term = this.#options.consensus.raft.term,
  ): Promise<Applied> {
    if (this.#proposals.size + this.#queue.size >= WAITING_MAX) throw overloaded();
    this.#assertLeads(term);
    const refusal = this.#refusalOfAll();
    if (refusal !== null) throw refusal;
    const request = { proposal, deadline, term };
    const session = "session" in proposal ? proposal.session : null;
    const { applied } = await (session === null ? this.#enter(request) : this.#enterOnce(request, session));
    return await applied;
  }

  /** Call this when this member may have lost leadership. */
  progressed(): void {
    if (this.#isDraining && !this.#leads()) this.#rejectQueued(notLeader());
  }

  /** Call this for every applied entry, in order. */
  applied({ index, term }: LogPosition, result: CommandResult): void {
    this.#proposals.applied(index, term, result);
  }

  /** See `Proposals.restored`. */
  restored(position: LogPosition): void {
    this.#proposals.restored(position);
  }

  async #enterOnce(request: Request, { id, sequence }: SessionGuard): Promise<Proposed> {
    const { proposal, deadline } = request;
    const key = `${proposal.kind} ${id} ${sequence}`;
    for (let earlier = this.#entering.get(key); earlier !== undefined; earlier = this.#entering.get(key)) {
      try {
        return await earlier.proposed;
      } catch (error) {
        // If the earlier attempt timed out and this attempt still has time, try again.
        if (msToEnter(earlier.deadline) > 0 || msToEnter(deadline) === 0) throw error;
      }
    }
    const proposed = this.#enter(request).finally(() => this.#entering.delete(key));
    this.#entering.set(key, { deadline, proposed });
    return proposed;
  }

  async #enter(request: Request): Promise<Proposed> {
    const { proposal } = request;
    const refusal = isBarrier(proposal) ? null : this.#refusal(proposal);
    if (refusal !== null) return this.#enterRetry(request, refusal);
    if (!this.#mustQueue(request)) return this.#appendNow(request);
    const proposed = this.#queue.add(request);
    if (!this.#isDraining) void this.#drain();
    return proposed;
  }

  /** Throws `refusal`, unless the write is a retry of an applied one. A retry is appended without statements, to get the stored result. */
  async #enterRetry(request: Request, refusal: TrivetError): Promise<Proposed> {
    const { proposal, deadline, term } = request;
    if (proposal.kind !== "sql" || proposal.session === null) throw refusal;
    await this.#settled(term);
    const timeoutMs = Math.min(DRY_RUN_MS, deadline.remainingMs);
    const { store } = this.#options;
    // Pass the store's time, not the wall clock's. After a clock jump, a live session would look expired, which makes `hasResponse` true.
    // The empty command below would then be executed in place of the write.
    const hasResponse = await store
      .hasResponse(proposal.session, store.lastTimeMs, { timeoutMs })
      .catch((error: unknown) => {
        throw isStoreEnded(error) ? stopping(error) : refusal;
      });
    if (!hasResponse) throw refusal;
    // mark: replica: a retry is answered while writes are refused
    return this.#enter({ ...request, proposal: { ...proposal, statements: [], traits: [] } });
  }

  #mustQueue(request: Request): boolean {
    if (isBarrier(request.proposal)) return this.#batch !== null;
    return this.#isDraining || this.#isBraked(request) || this.#needsDryRun(request);
  }

  /** Processes the queue until it is empty. Each iteration removes at least the oldest request. */
  async #drain(): Promise<void> {
    const { waiters, brake } = this.#options;
    this.#isDraining = true;
    for (const request of this.#queue.requests()) {
      try {
        const isReleased = (): boolean => !this.#isBraked(request);
        while (!isReleased())
          await waiters.until(isReleased, msToEnter(request.deadline), () => timedOut(brake()));
        if (this.#needsDryRun(request)) await this.#runBatch(request);
        else this.#queue.settle(request, () => this.#appendNow(request));
      } catch (error) {
        this.#queue.reject(request, error);
      }
    }
    this.#isDraining = false;
  }

  /** Appends a batch, and then the barriers that arrived meanwhile. */
  async #runBatch(first: SqlRequest): Promise<void> {
    this.#batch = new AbortController();
    try {
      await this.#appendBatch(first, this.#batch.signal);
    } finally {
      this.#batch = null;
      for (const request of this.#queue.requests())
        if (isBarrier(request.proposal)) this.#queue.settle(request, () => this.#appendNow(request));
    }
  }

  async #appendBatch(first: SqlRequest, signal: AbortSignal): Promise<void> {
    await this.#settled(first.term);
    if (this.#followClock()) await this.#settled(first.term);
    const timeMs = this.#timeMs();
    const batch = this.#collectBatch(first).map((request) => ({ request, stamp: this.#stamp(timeMs) }));
    if (batch.length === 0) return;
    const { passed, error } = await this.#dryRun(first, batch, signal);
    const failed = batch[passed]?.request;
    if (error !== null && failed !== undefined) this.#queue.reject(failed, this.#explain(error, failed));
    // If one write cannot be appended, the later writes would see different data than in their dry run, so they stay in the queue.
    batch
      .slice(0, passed)
      .every(({ request, stamp }) => this.#queue.settle(request, () => this.#append(request, stamp)));
  }

  /** Returns the queued SQL writes for one dry run, starting with `first`. Empty if `first` has left the queue. */
  #collectBatch(first: SqlRequest): readonly SqlRequest[] {
    const [oldest, ...others] = this.#queue.requests();
    if (oldest !== first) return [];
    const batch = [first];
    if (isIndivisible(first.proposal)) return batch;
    let bytes = requestBytes(first.proposal.statements);
    for (const request of others.filter(isSqlWrite)) {
      bytes += requestBytes(request.proposal.statements);
      if (batch.length === BATCH_WRITES_MAX || bytes > BATCH_BYTES_MAX || isIndivisible(request.proposal))
        break;
      batch.push(request);
    }
    return batch;
  }

  #dryRun(first: SqlRequest, batch: readonly Stamped[], signal: AbortSignal): Promise<DryRunResult> {
    const { store } = this.#options;
    const commands = batch.map(({ request, stamp }) => {
      const { kind, session, transaction, statements } = request.proposal;
      return { kind, session, transaction, statements, ...stamp };
    });
    const disk = this.#diskLimit();
    const bytesMax = Math.min(disk.bytesMax, writtenBytesMax(first.proposal, store));
    const remainingMs = Math.max(...batch.map(({ request }) => request.deadline.remainingMs));
    const mayBlock = isIndivisible(first.proposal);
    return store.dryRun(commands, {
      limit: { bytesMax, mayGrow: disk.mayGrow, memoryBytesMax: this.#memoryBytesMax() },
      timeoutMs: Math.min(mayBlock ? INDIVISIBLE_DRY_RUN_MS : DRY_RUN_MS, remainingMs),
      blockedMs: () => (mayBlock ? 0 : this.#queue.waitedMs(first)),
      signal,
    });
  }

  /** Converts the `error` of a failed dry run into the error to send to the client. */
  #explain(error: unknown, { proposal, term }: SqlRequest): unknown {
    if (!this.#leads(term)) return notLeader();
    // The store has stopped, so this node is about to stop. The client can retry with the next leader.
    if (isStoreEnded(error)) return stopping(error);
    // The store may be busy only because the disk is full. If writes are being refused, report that more specific error.
    return isTrivetError(error, "store-busy") ? (this.#refusal(proposal) ?? error) : error;
  }

  #rejectQueued(error: TrivetError): void {
    for (const request of this.#queue.requests()) this.#queue.reject(request, error);
    this.#batch?.abort();
  }

  #appendNow(request: Request): Proposed {
    this.#followClock();
    return this.#append(request, this.#stamp(this.#timeMs()));
  }

  #append(request: Request, { timeMs, seed }: Stamp): Proposed {
    const { proposal } = request;
    this.#assertMayEnter(request);
    const refusal = isBarrier(proposal) ? null : this.#refusal(proposal);
    if (refusal !== null) throw refusal;
    // Do not begin the literal with a spread: V8 would give each result a hidden class of its own, which slows all code that reads it.
    const stamped = { timeMs, seed, ...proposal };
    const command = ownBytes(COMMAND.encode(stamped));
    const { consensus, logTime } = this.#options;
    const proposed = consensus.propose(command);
    if (proposed.kind === "refused") throw proposed.reason === "overloaded" ? overloaded() : notLeader();
    logTime.entered();
    if (mayChangeSchema(proposal)) this.#schemaIndex = proposed.index;
    return { applied: this.#proposals.wait(proposed.index, proposed.term) };
  }

  /**
   * If the wall clock has jumped, appends an entry that shifts the sessions' timestamps by the same amount on all members, and returns
   * true. Without that entry, the jump would make sessions expire too early or too late.
   */
  #followClock(): boolean {
    const { consensus, store, logTime } = this.#options;
    const leapMs = logTime.leapMs(consensus.raft, store.lastTimeMs);
    if (leapMs === 0) return false;
    // mark: replica: the dates of sessions follow a clock that has leapt
    const command = COMMAND.encode({ kind: "clock-leap", timeMs: this.#timeMs(), leapMs });
    if (consensus.propose(ownBytes(command)).kind !== "refused") logTime.entered();
    return true;
  }

  #refusal(proposal: Proposal): TrivetError | null {
    return this.#refusals.reduce<TrivetError | null>((found, refusal) => found ?? refusal(proposal), null);
  }

  #timeMs(): number {
    const { consensus, store, logTime } = this.#options;
    return logTime.next(consensus.raft, store.lastTimeMs);
  }

  #stamp(timeMs: number): Stamp {
    return { timeMs, seed: this.#options.random.bytes(SEED_BYTES) };
  }

  #isBraked({ term }: Request): boolean {
    return this.#leads(term) && this.#options.brake() !== null;
  }

  #needsDryRun(request: Request): request is SqlRequest {
    if (!isSqlWrite(request)) return false;
    const { consensus, store, appliedIndex } = this.#options;
    const { bytesMax, mayGrow } = this.#diskLimit();
    const hasSpace = mayGrow && bytesMax >= WRITTEN_BYTES_MAX;
    if (!hasSpace || !isSchemaFinal(consensus.raft, appliedIndex(), this.#schemaIndex)) return true;
    return insertedBytesMax(request.proposal, store) > WRITTEN_BYTES_MAX;
  }

  /** Waits until the whole log is applied. Rejects with `not-leader` if leadership is lost, or with `store-busy` after `DRY_RUN_MS`. */
  async #settled(term: number): Promise<void> {
    const { consensus, waiters, appliedIndex } = this.#options;
    const { lastIndex } = consensus.raft;
    const isOver = (): boolean => appliedIndex() >= lastIndex || !this.#leads(term);
    // On a timeout, prefer the error that a write would get now, since a full disk may be the cause. `BARRIER` stands in for any write.
    await waiters.until(isOver, DRY_RUN_MS, () => this.#refusal(BARRIER) ?? notSettled());
    this.#assertLeads(term);
  }

  #leads(term = this.#options.consensus.raft.term): boolean {
    const { consensus, state } = this.#options;
    return consensus.raft.role === "leader" && consensus.raft.term === term && state.fault === null;
  }

  #assertLeads(term?: number): void {
    this.#options.waiters.throwIfFailed();
    if (!this.#leads(term)) throw notLeader();
  }

  #assertMayEnter({ term, deadline }: Request): void {
    this.#assertLeads(term);
    if (deadline.hasPassed) throw timedOut(null);
  }
}

function isSqlWrite(request: Request): request is SqlRequest {
  return request.proposal.kind === "sql" && !isBarrier(request.proposal);
}

function mayChangeSchema(proposal: Proposal): boolean {
  if (proposal.kind === "load") return proposal.chunk === null;
  if (proposal.kind === "stream") return changesTriggers(proposal.request);
  return proposal.kind === "sql" && proposal.traits.some((traits) => traits.mayChangeSchema);
}

function notSettled(): TrivetError {
  return new TrivetError(
    "store-busy",
    `Timed out after ${DRY_RUN_MS} ms waiting for earlier writes to finish. This write was not applied. Try again later.`,
  );
}
