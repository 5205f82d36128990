import type { Context } from "../../../platform/async/context.ts";
import type { Waiters } from "../../../platform/async/waiters.ts";
import { ownBytes } from "../../../platform/encoding/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { COMMAND, SEED_BYTES } from "../../store/command.ts";
import { SLOW_CALL_MS, WRITTEN_BYTES_MAX } from "../../store/data/limits.ts";
import { requestBytes } from "../../store/data/result-budget.ts";
import type {
  BatchCommand,
  CommandResult,
  LogPosition,
  SessionGuard,
  SqlWrite,
  Stamp,
} from "../../store/data/types.ts";
import { type DryRunLimit, isStoreEnded, type Store, type WriteLimit } from "../../store/store.ts";
import type { Consensus } from "../consensus/consensus.ts";
import type { LogTime } from "../consensus/log-time.ts";
import type { Deadline } from "../deadline.ts";
import {
  type Batch,
  flowOf,
  isBarrier,
  isEmpty,
  mayChangeSchema,
  needsWriteLock,
  type Proposal,
  proposalsOf,
  type SqlProposal,
  type Submission,
} from "../proposal.ts";
import type { ReplicaState } from "../snapshot/replica-state.ts";
import { notLeader, outcomeUnknown, overloaded, stopping } from "../sql-errors.ts";
import { admit, UNTESTED, type Verdict } from "./admission.ts";
import {
  DRY_RUN_MS,
  INDIVISIBLE_DRY_RUN_MS,
  insertedBytesMax,
  isIndivisible,
  isSchemaFinal,
  writtenBytesMax,
} from "./dry-run-rules.ts";
import { type Brake, msToEnter, ProposalQueue, timedOut } from "./proposal-queue.ts";
import { type Applied, type Progress, Proposals } from "./proposals.ts";
import type { WriteLock } from "./write-lock.ts";

/** The limit on commands that wait to enter the log or to be applied. */
const WAITING_MAX = 4096;
/** A dry run takes no further batch once it has this many bytes of SQL. */
const DRY_RUN_BYTES = 1024 * 1024;

/** When the scope closes, queued commands reject with `stopping`. Commands that are already in the log reject with `outcome-unknown`. */
interface ProposerOptions extends Context {
  readonly consensus: Pick<Consensus, "raft" | "propose">;
  readonly state: Pick<ReplicaState, "fault">;
  readonly store: Pick<Store, "schema" | "dataBytes" | "lastTimeMs" | "dryRun" | "hasResponse">;
  readonly appliedIndex: () => number;
  /** Returns why the log cannot take more writes now, or null. */
  readonly brake: () => Brake | null;
  readonly lock: WriteLock;
  readonly logTime: LogTime;
  readonly waiters: Waiters;
}

interface ProposeOptions {
  /** The term in which this member must lead; the current one by default. */
  readonly term?: number;
  /** Is updated when the command enters the log. */
  readonly progress?: Progress | undefined;
  /** See `Request`. */
  readonly testedAt?: number | undefined;
}

/** A command that is waiting to enter the log. */
interface Request<Kind = Submission> {
  readonly proposal: Kind;
  /** The command may enter the log only before `deadline`, and only during `term`. */
  readonly deadline: Deadline;
  readonly term: number;
  /** The index of the log at which the command has passed the equivalent of a dry run. That counts while the log ends there. */
  readonly testedAt?: number | undefined;
}

type SqlRequest = Request<Batch<SqlProposal>>;

/** A batch as it goes into a dry run. */
interface Candidate {
  readonly request: SqlRequest;
  readonly stamp: Stamp;
  readonly writes: readonly SqlProposal[];
}

interface SlowWrite {
  readonly flow: string;
  /** When its dry run began, if that has kept writes of other flows waiting. */
  readonly blockingSinceMs: number | null;
}

const NO_SQL: SqlProposal = { kind: "sql", session: null, transaction: false, statements: [], traits: [] };

/** A command that is in the log. */
interface Proposed {
  readonly applied: Promise<Applied>;
  /** The number of writes in the entry, or 1 if it is not a batch. */
  readonly count: number;
}

interface Entering {
  readonly deadline: Deadline;
  readonly proposed: Promise<Proposed>;
}

/**
 * Handles commands on the leader, from the request to the applied result.
 *
 * An entry that never finishes would block every node permanently. So SQL first gets a dry run, with exactly the data, time and seed that
 * it will be applied with. Nothing enters the log during a dry run, and the batches that arrive meanwhile share the next one:
 *
 * wait until the log is applied -> dry run of the queued batches -> append the writes that passed -> ...
 *
 * An etcd request that scans a range needs no dry run, because the store limits it, but it too waits until the log is applied. So at most
 * one slow write is in the log at a time, and then the other flows go first (see `ProposalQueue`). All other commands, and plain inserts (see
 * `insertedBytesMax`), skip the queue unless a dry run is in progress or the log is full.
 *
 * Only the front of a batch enters the log, up to the first write that is refused. The sender learns this from the result, and sends the
 * rest again (see `WriteBatcher`).
 *
 * Writes also wait while the log is full, so the log exceeds its size limit by at most one dry run's, and while the time is in doubt.
 * Barriers are delayed only by dry runs. Before all of this, SQL waits for the open transaction, if there is one (see `WriteLock`).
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
  #dryRunning: AbortController | null = null;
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
   * error from `Store.dryRun`. A batch rejects only with an error that applies to all its writes. The deadline covers only the time until
   * the command is in the log.
   */
  async propose(
    proposal: Submission,
    deadline: Deadline,
    { term = this.#options.consensus.raft.term, progress, testedAt }: ProposeOptions = {},
  ): Promise<Applied> {
    if (this.#proposals.size + this.#queue.size >= WAITING_MAX) throw overloaded();
    this.#assertLeads(term);
    const refusal = this.#refusalOfAll();
    if (refusal !== null) throw refusal;
    const request = { proposal, deadline, term, testedAt };
    const session = sessionOf(proposal);
    const { applied } = await (session === null ? this.#enter(request) : this.#enterOnce(request, session));
    if (progress !== undefined) progress.mayBeApplied = true;
    return await applied;
  }

  /** Waits until the whole log is applied. Rejects with `not-leader` if leadership is lost, or with `store-busy` after `DRY_RUN_MS`. */
  async settled(term: number): Promise<void> {
    const { consensus, waiters, appliedIndex } = this.#options;
    const { lastIndex } = consensus.raft;
    const isOver = (): boolean => appliedIndex() >= lastIndex || !this.leads(term);
    // On a timeout, prefer the error that a write would get now, since a full disk may be the cause. `NO_SQL` stands in for any write.
    await waiters.until(isOver, DRY_RUN_MS, () => this.#checkRefusals(NO_SQL) ?? notSettled());
    this.#assertLeads(term);
  }

  /** True if this member is the leader in `term`, and its replica is usable. */
  leads(term = this.term): boolean {
    const { consensus, state } = this.#options;
    return consensus.raft.role === "leader" && consensus.raft.term === term && state.fault === null;
  }

  get term(): number {
    return this.#options.consensus.raft.term;
  }

  /** Returns the time and the seed for a transaction, once the log is applied and the time is certain. Rejects like `propose`. */
  async stampWhenSettled(term: number, deadline: Deadline): Promise<Stamp> {
    const { waiters, brake } = this.#options;
    const refusal = this.#refusalOfAll();
    if (refusal !== null) throw refusal;
    await waiters.until(
      () => brake() !== "clock",
      msToEnter(deadline),
      () => timedOut("clock"),
    );
    await this.settled(term);
    return this.#stamp();
  }

  /** Returns the limits for a dry run that may write `bytesMax` if the disks have room for that. */
  dryRunLimit(bytesMax: number): DryRunLimit {
    const { bytesMax: diskBytesMax, mayGrow } = this.#diskLimit();
    return { bytesMax: Math.min(diskBytesMax, bytesMax), mayGrow, memoryBytesMax: this.#memoryBytesMax() };
  }

  /** Call this when this member may have lost leadership. */
  progressed(): void {
    if ((this.#isDraining || this.#options.lock.isWanted) && !this.leads()) this.#rejectQueued(notLeader());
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
    const key = `${proposal.kind === "batch" ? proposal.of : proposal.kind} ${id} ${sequence}`;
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

  #enter(request: Request): Promise<Proposed> {
    if (!needsWriteLock(request.proposal)) return this.#admit(request);
    const flows = (): readonly string[] => proposalsOf(request.proposal).map(flowOf);
    return this.#options.lock.share(request.deadline, () => this.#admit(request), flows);
  }

  async #admit(given: Request): Promise<Proposed> {
    const isRefused = proposalsOf(given.proposal).some((proposal) => this.#refusal(proposal) !== null);
    const request = isRefused && isSqlWrite(given) ? await this.#withoutRetries(given) : given;
    // Fail now if the whole command is refused, instead of after a wait in the queue.
    if (isRefused) admit(request.proposal, UNTESTED, this.#refusal);
    if (!this.#mustQueue(request)) return this.#appendNow(request);
    const proposed = this.#queue.add(request);
    if (!this.#isDraining) void this.#drain();
    return proposed;
  }

  /** Removes the statements of each write that is a retry of an applied one. It then cannot be refused, and gets its stored result. */
  async #withoutRetries(request: SqlRequest): Promise<SqlRequest> {
    const { proposal: batch, deadline, term } = request;
    if (batch.session === null && batch.writes.every(({ session }) => session === null)) return request;
    await this.settled(term);
    const { store } = this.#options;
    // Pass the store's time, not the wall clock's. After a clock jump, a live session would look expired, which makes `hasResponse` true.
    // The empty write would then be executed in place of the real one.
    const isRetry = async (session: SessionGuard | null): Promise<boolean> =>
      session !== null &&
      store
        .hasResponse(session, store.lastTimeMs, { timeoutMs: Math.min(DRY_RUN_MS, deadline.remainingMs) })
        .catch((error: unknown) => (isStoreEnded(error) ? Promise.reject(stopping(error)) : false));
    if (await isRetry(batch.session)) return { ...request, proposal: { ...batch, writes: [] } };
    const emptyIfRetry = async (write: SqlProposal): Promise<SqlProposal> => {
      if (!(await isRetry(write.session))) return write;
      // mark: replica: a retry is answered while writes are refused
      return { ...NO_SQL, session: write.session };
    };
    return { ...request, proposal: { ...batch, writes: await Promise.all(batch.writes.map(emptyIfRetry)) } };
  }

  #mustQueue(request: Request): boolean {
    if (this.#dryRunning !== null) return true;
    if (isBarrier(request.proposal)) return false;
    return this.#isBraked(request) || this.#needsDryRun(request) || findScan(request) !== null;
  }

  /** Processes the queue until it is empty. Each iteration removes at least the first request. */
  async #drain(): Promise<void> {
    const { waiters, brake } = this.#options;
    this.#isDraining = true;
    for (const request of this.#queue.requests()) {
      try {
        const isReleased = (): boolean => !this.#isBraked(request);
        while (!isReleased())
          await waiters.until(isReleased, msToEnter(request.deadline), () => timedOut(brake()));
        const slow = await (this.#needsDryRun(request)
          ? this.#testAndAppend(request)
          : this.#appendUntested(request));
        if (slow !== null) await this.settled(request.term).finally(() => this.#giveWay(slow));
      } catch (error) {
        this.#queue.reject(request, error);
      }
    }
    this.#isDraining = false;
  }

  #giveWay({ flow, blockingSinceMs }: SlowWrite): void {
    const { lock, clock } = this.#options;
    // A flow that is usually fast was probably held up by the machine.
    if (blockingSinceMs !== null && !this.#queue.isFast(flow))
      lock.chargeFlow(flow, clock.nowMs() - blockingSinceMs);
    this.#queue.giveWay(flow);
  }

  /** Appends a command that needs no dry run. A scan counts as a slow write. */
  async #appendUntested(request: Request): Promise<SlowWrite | null> {
    const flow = findScan(request);
    if (flow !== null) await this.settled(request.term);
    const proposed = this.#queue.settle(request, () => this.#appendNow(request));
    return proposed !== null && flow !== null ? { flow, blockingSinceMs: null } : null;
  }

  /**
   * Appends the queued batches that pass a dry run, and then the cheap commands that arrived meanwhile. If the dry run was slow, resolves
   * with its last write.
   */
  async #testAndAppend(first: SqlRequest): Promise<SlowWrite | null> {
    const { clock, lock } = this.#options;
    this.#dryRunning = new AbortController();
    try {
      await this.settled(first.term);
      if (this.#followClock()) await this.settled(first.term);
      if (!this.#queue.has(first)) return null;
      const candidates = this.#listCandidates(first);
      const startMs = clock.nowMs();
      const verdict = await this.#dryRun(first, candidates, this.#dryRunning.signal);
      const isSlow = clock.nowMs() - startMs > SLOW_CALL_MS;
      this.#appendPassed(candidates, verdict);
      const ran = candidates
        .flatMap(({ writes }) => writes)
        .slice(0, verdict.passed + (verdict.error ? 1 : 0));
      if (!isSlow) this.#queue.ranFast(ran);
      const last = ran.at(-1);
      if (!isSlow || last === undefined) return null;
      const flow = flowOf(last);
      const isBlocking = lock.isWanted || this.#queue.hasOtherThan(flow);
      return { flow, blockingSinceMs: isBlocking ? startMs : null };
    } finally {
      this.#dryRunning = null;
      for (const waiting of this.#queue.requests())
        if (!this.#mustQueue(waiting)) this.#queue.settle(waiting, () => this.#appendNow(waiting));
    }
  }

  #appendPassed(candidates: readonly Candidate[], dryRun: Verdict): void {
    const { error } = dryRun;
    let { passed } = dryRun;
    for (const { request, stamp, writes } of candidates) {
      const verdict = passed < writes.length ? { passed, error } : { passed: writes.length, error: null };
      const proposed = this.#queue.settle(request, () => this.#append(request, stamp, verdict));
      passed -= writes.length;
      // If a write was left out, the later batches would see different data than in their dry run, so they stay in the queue.
      if (proposed?.count !== writes.length || (passed === 0 && error === null)) break;
    }
  }

  /**
   * Returns the first queued SQL batches. A schema change has a dry run of its own, because different limits apply to it. A batch joins no
   * dry run of a better rank, whose writes might have to wait for it.
   */
  #listCandidates(first: SqlRequest): readonly Candidate[] {
    const candidates = [] as Candidate[];
    const timeMs = this.#timeMs();
    const mayJoin = (request: Request): boolean => this.#queue.rank(request) <= this.#queue.rank(first);
    let bytes = 0;
    for (const request of [...this.#queue.requests()].filter(isSqlWrite).filter(mayJoin)) {
      try {
        const { writes } = admit(request.proposal, UNTESTED, this.#refusal).admitted;
        const isAlone = writes.some(mayChangeSchema);
        if (isAlone && candidates.length > 0) break;
        candidates.push({ request, stamp: this.#stamp(timeMs), writes });
        for (const { statements } of writes) bytes += requestBytes(statements);
        if (isAlone || bytes >= DRY_RUN_BYTES) break;
      } catch (error) {
        this.#queue.reject(request, error);
      }
    }
    return candidates;
  }

  /** Returns the verdict on the writes of all candidates together. */
  async #dryRun(first: SqlRequest, candidates: readonly Candidate[], signal: AbortSignal): Promise<Verdict> {
    const { store } = this.#options;
    const all = candidates.flatMap(({ writes }) => writes);
    const [write] = all;
    if (write === undefined) return { passed: 0, error: null };
    const remainingMs = Math.max(...candidates.map(({ request }) => request.deadline.remainingMs));
    const mayBlock = isIndivisible(write);
    const { passed, error } = await store.dryRun(candidates.map(commandOf), {
      limit: this.dryRunLimit(writtenBytesMax(mayBlock, store)),
      timeoutMs: Math.min(DRY_RUN_MS, remainingMs),
      migrationMs: mayBlock ? Math.min(INDIVISIBLE_DRY_RUN_MS, remainingMs) : undefined,
      // An expensive write also blocks the other writes of its own batch.
      blockedMs: () => this.#queue.waitedMs(first.proposal.writes.length > 1 ? null : first),
      isLate: (nth) => candidates.flatMap(deadlinesOf)[nth]?.hasPassed === true,
      signal,
    });
    if (error === null) return { passed, error };
    if (!this.leads(first.term)) throw notLeader();
    // The store has stopped, so this node is about to stop. The client can retry with the next leader.
    if (isStoreEnded(error)) throw stopping(error);
    if (!isTrivetError(error)) throw error;
    // The store may be busy only because the disk is full. If writes are being refused, report that more specific error.
    const refusal = error.code === "store-busy" ? this.#refusal(all[passed] ?? write) : null;
    return { passed, error: refusal ?? error };
  }

  #rejectQueued(error: TrivetError): void {
    for (const request of this.#queue.requests()) this.#queue.reject(request, error);
    this.#options.lock.rejectWaiting(error);
    this.#dryRunning?.abort();
  }

  #appendNow(request: Request): Proposed {
    this.#followClock();
    return this.#append(request, this.#stamp(), UNTESTED);
  }

  #append(request: Request, { timeMs, seed }: Stamp, verdict: Verdict): Proposed {
    this.#assertMayEnter(request);
    const { admitted, refusals } = admit(request.proposal, verdict, this.#refusal);
    // Do not begin the literal with a spread: V8 would give each result a hidden class of its own, which slows all code that reads it.
    const stamped = { timeMs, seed, ...admitted };
    const command = ownBytes(COMMAND.encode(stamped));
    const { consensus, logTime } = this.#options;
    const proposed = consensus.propose(command);
    if (proposed.kind === "refused") throw proposed.reason === "overloaded" ? overloaded() : notLeader();
    logTime.entered();
    if (proposalsOf(admitted).some(mayChangeSchema)) this.#schemaIndex = proposed.index;
    const applied = this.#proposals.wait(proposed.index, proposed.term);
    return {
      count: proposalsOf(admitted).length,
      applied: refusals === undefined ? applied : applied.then((each) => ({ refusals, ...each })),
    };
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

  readonly #refusal = (proposal: Proposal): TrivetError | null => {
    if ("invalid" in proposal) return proposal.invalid;
    return isEmpty(proposal) ? null : this.#checkRefusals(proposal);
  };

  #checkRefusals(proposal: Proposal): TrivetError | null {
    return this.#refusals.reduce<TrivetError | null>((found, refusal) => found ?? refusal(proposal), null);
  }

  #timeMs(): number {
    const { consensus, store, logTime } = this.#options;
    return logTime.next(consensus.raft, store.lastTimeMs);
  }

  #stamp(timeMs = this.#timeMs()): Stamp {
    return { timeMs, seed: this.#options.random.bytes(SEED_BYTES) };
  }

  #isBraked({ term }: Request): boolean {
    return this.leads(term) && this.#options.brake() !== null;
  }

  #needsDryRun(request: Request): request is SqlRequest {
    if (!isSqlWrite(request)) return false;
    const { consensus, store, appliedIndex } = this.#options;
    const { bytesMax, mayGrow } = this.#diskLimit();
    const hasSpace = mayGrow && bytesMax >= WRITTEN_BYTES_MAX;
    if (!hasSpace || !isSchemaFinal(consensus.raft, appliedIndex(), this.#schemaIndex)) return true;
    if (request.testedAt === consensus.raft.lastIndex) return false;
    return (
      request.proposal.writes.reduce((sum, write) => sum + insertedBytesMax(write, store), 0) >
      WRITTEN_BYTES_MAX
    );
  }

  #assertLeads(term?: number): void {
    this.#options.waiters.throwIfFailed();
    if (!this.leads(term)) throw notLeader();
  }

  #assertMayEnter({ term, deadline }: Request): void {
    this.#assertLeads(term);
    if (deadline.hasPassed) throw timedOut(null);
  }
}

function deadlinesOf({ request, writes }: Candidate): readonly Deadline[] {
  return writes.map((_, nth) => request.proposal.deadlines?.[nth] ?? request.deadline);
}

/** Returns only the fields that the store needs, because a dry run's commands are copied to its thread. */
function commandOf({ request, stamp, writes }: Candidate): BatchCommand<SqlWrite> {
  return {
    kind: "batch",
    session: request.proposal.session,
    of: "sql",
    ...stamp,
    writes: writes.map(({ kind, session, transaction, statements, transcript, mustFitSession }) => ({
      kind,
      session,
      transaction,
      statements,
      transcript,
      mustFitSession,
    })),
  };
}

/**
 * Returns the session that identifies a retry. The forwarding node's session comes first, because the whole entry fails if that one is
 * stale. A client's retry in another batch must not share that result.
 */
function sessionOf(command: Submission): SessionGuard | null {
  const writes = proposalsOf(command);
  const clients = writes.length === 1 && writes[0]?.kind === "sql" ? writes[0].session : null;
  return ("session" in command ? command.session : null) ?? clients ?? null;
}

/** Returns the flow of the first etcd request that scans a range, or null if the command has none. */
function findScan({ proposal }: Request): string | null {
  const scan = proposalsOf(proposal).find((each) => each.kind === "kv" && each.scans !== "");
  return scan === undefined ? null : flowOf(scan);
}

function isSqlWrite(request: Request): request is SqlRequest {
  const { proposal } = request;
  return proposal.kind === "batch" && proposal.of === "sql" && !isBarrier(proposal);
}

function notSettled(): TrivetError {
  return new TrivetError(
    "store-busy",
    `Timed out after ${DRY_RUN_MS} ms waiting for earlier writes to finish. This write was not applied. Try again later.`,
  );
}
