import { LRUCache } from "lru-cache";
import type { Context } from "../../../platform/async/context.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import { errorTraits } from "../../../platform/errors.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { SLOW_CALL_MS, WRITE_WAIT_MS_MAX } from "../../store/data/limits.ts";
import { errorResult } from "../../store/data/statement-error.ts";
import type { CommandResult, SessionGuard, Stamp } from "../../store/data/types.ts";
import { isStoreEnded, type Store } from "../../store/store.ts";
import type { Deadline } from "../deadline.ts";
import { BARRIER } from "../proposal.ts";
import { isForgotten, isMisdirected, notLeader, stopping } from "../sql-errors.ts";
import type { Ticket, TransactionRequest, TransactionResponse } from "../transaction-request.ts";
import type { ReadLog } from "./client-writes.ts";
import { DRY_RUN_MS, INDIVISIBLE_DRY_RUN_MS, writtenBytesMax } from "./dry-run-rules.ts";
import type { IndexReads } from "./index-reads.ts";
import type { Applied } from "./proposals.ts";
import type { Proposer } from "./proposer.ts";
import { ReadOnlyTransactions } from "./read-only-transactions.ts";
import { type CheckedStatement, checkStep, kindOf, Recording, takeOneKind } from "./recording.ts";
import { TimeLimits, type Timing } from "./time-limits.ts";
import { aborted, leaderChanged, outOfOrder } from "./transaction-errors.ts";
import type { WriteLock } from "./write-lock.ts";

/** Each transaction that waits for the lock holds one of the bus's request slots, and most of those must stay free. */
const WAITING_MAX = 256;
/** For this many transactions, the leader remembers how they ended. */
const ENDED_KEPT = 1024;
/** The log is searched in pieces of this size. */
const SEARCHED_BYTES = 256 * 1024;

interface TransactionsOptions extends Pick<Context, "scope" | "clock" | "random"> {
  readonly log: ReadLog & { readonly lastIndex: number };
  readonly proposer: Pick<
    Proposer,
    "propose" | "leads" | "term" | "settled" | "stampWhenSettled" | "dryRunLimit"
  >;
  readonly reads: Pick<IndexReads, "confirmLeadership" | "readIndex" | "waitApplied">;
  readonly store: Pick<Store, "openDraft" | "openReadView" | "dataBytes">;
  readonly lock: WriteLock;
  /** Called when `isMigrating` has become false. */
  readonly onMigrated: () => void;
}

/** The transaction that owns the write lock. */
interface Owner extends Timing {
  readonly id: string;
  readonly index: number;
  readonly term: number;
  readonly recording: Recording;
  /** True if it has changed the schema, or is running a statement that may. */
  isMigration: boolean;
  /** How long its statements have run. */
  ranMs: number;
  /** True while the leader works on it, as opposed to waiting for the client. */
  isBusy: boolean;
  /** The number of requests so far, and the key and the response of the last one, in case that is sent again. */
  steps: number;
  key: string;
  response: Promise<TransactionResponse> | null;
}

/**
 * Runs interactive transactions on the leader, one at a time:
 *
 * take the write lock -> wait until the log is applied -> run each statement in a draft -> propose them all as one write -> release the lock
 *
 * While a transaction owns the lock, no other SQL write enters the log, so its reads stay valid. It exists only in this leader's memory, and
 * is aborted when the term changes. The leadership is confirmed before its first step, so its reads are strictly serializable even without a
 * commit. Transactions that cannot write go to `ReadOnlyTransactions` instead.
 */
export class Transactions {
  readonly #options: TransactionsOptions;
  readonly #timeout: Timeout;
  readonly #readOnly: ReadOnlyTransactions;
  #owner: Owner | null = null;
  /** The first steps that have no response yet, by their key. */
  readonly #beginning = new Map<string, Promise<TransactionResponse>>();
  /** The outcome of each recent transaction that has been aborted or asked to commit, by its id. */
  readonly #ended = new LRUCache<string, Promise<CommandResult>>({ max: ENDED_KEPT });
  readonly #limits = new TimeLimits();

  constructor(options: TransactionsOptions) {
    this.#options = options;
    this.#timeout = options.scope.timeout();
    this.#readOnly = new ReadOnlyTransactions(options);
    options.scope.defer(() => this.#abort(this.#owner, leaderChanged()));
  }

  /**
   * True while a transaction that changes the schema runs a statement. That may take a minute, so no entry may enter the log meanwhile. The
   * store could not apply it, and would look stuck.
   */
  get isMigrating(): boolean {
    return this.#owner?.isMigration === true && this.#owner.isBusy;
  }

  /**
   * See `TransactionRequest`. Any error of `begin` or `run` ends the transaction. They reject with `transaction-aborted`, or like
   * `Proposer.propose`. A `commit` that is certain to have failed resolves with the error as its result, and otherwise rejects.
   */
  async handle(request: TransactionRequest, deadline: Deadline): Promise<TransactionResponse> {
    if (!this.#options.proposer.leads()) throw notLeader();
    if (request.kind === "begin") return this.#beginOnce(request, deadline);
    const { ticket } = request;
    if (this.#readOnly.has(ticket)) return this.#readOnly.continue(request, deadline);
    if (request.kind === "commit")
      return { ticket, results: await this.#commit(ticket, request.session, deadline) };
    const owner = this.#find(ticket);
    if (request.kind === "rollback") {
      this.#abort(owner, aborted("its client has ended it"));
      return { ticket, results: [] };
    }
    if (owner === null) throw await this.#whyEnded(ticket);
    if (owner.response !== null && request.key === owner.key) return owner.response;
    owner.key = request.key;
    return this.#step(owner, deadline, () => {
      if (ticket.steps !== owner.steps - 1) throw outOfOrder();
      return checkStep(request.statements);
    });
  }

  /** Call this when this member may have lost leadership. */
  progressed(): void {
    this.#readOnly.progressed();
    const owner = this.#owner;
    if (owner !== null && !this.#options.proposer.leads(owner.term)) this.#abort(owner, leaderChanged());
  }

  /** Returns the transaction if it is open. */
  #find({ id }: Ticket): Owner | null {
    return this.#owner?.id === id && !this.#ended.has(id) ? this.#owner : null;
  }

  #beginOnce(
    request: TransactionRequest & { kind: "begin" },
    deadline: Deadline,
  ): Promise<TransactionResponse> {
    const { key } = request;
    const known = this.#beginning.get(key) ?? (this.#owner?.key === key ? this.#owner.response : null);
    if (known !== null) return known;
    if (this.#beginning.size >= WAITING_MAX) throw tooManyWaiting();
    const begun = request.isReadOnly
      ? this.#readOnly.begin(request, deadline)
      : this.#begin(request, deadline);
    const response = begun.finally(() => this.#beginning.delete(key));
    this.#beginning.set(key, response);
    return response;
  }

  async #begin(
    { key, client, statements }: TransactionRequest & { kind: "begin" },
    deadline: Deadline,
  ): Promise<TransactionResponse> {
    const { proposer, store, clock, log } = this.#options;
    const step = checkStep(statements);
    const { term } = proposer;
    const stamp = await this.#takeLock(client, term, deadline);
    const id = Buffer.from(stamp.seed).toString("hex");
    const nowMs = clock.nowMs();
    this.#owner = {
      id,
      index: log.commitIndex,
      term,
      recording: new Recording(store.openDraft(stamp), stamp),
      client,
      sinceMs: nowMs,
      respondedMs: nowMs,
      migratedMs: 0,
      isMigration: false,
      ranMs: 0,
      isBusy: false,
      steps: 0,
      key,
      response: null,
    };
    // The client has seen nothing yet, so it can begin again with the next leader.
    return this.#step(this.#owner, deadline, () => step).catch((error: unknown) => {
      throw proposer.leads(term) ? error : notLeader();
    });
  }

  /** Resolves once the caller owns the lock, the log is applied, and a quorum has acknowledged this leader since the call. */
  async #takeLock(client: string, term: number, deadline: Deadline): Promise<Stamp> {
    const { proposer, reads, lock, log } = this.#options;
    const confirm = (): Promise<void> => deadline.race(reads.confirmLeadership(), notLeader);
    const { lastIndex } = log;
    // A transaction that waits for another usually sees that one's entry commit, which proves as much as a heartbeat.
    const isBehindOthers = lock.isWanted;
    if (!isBehindOthers) await confirm();
    if (!proposer.leads(term)) throw notLeader();
    await lock.acquire(client, deadline, this.#enforceLimits);
    try {
      if (isBehindOthers && log.commitIndex <= lastIndex) await confirm();
      return await proposer.stampWhenSettled(term, deadline);
    } catch (error) {
      lock.release();
      throw error;
    }
  }

  #step(
    owner: Owner,
    deadline: Deadline,
    check: () => readonly CheckedStatement[],
  ): Promise<TransactionResponse> {
    const { clock, onMigrated } = this.#options;
    const ticket = { id: owner.id, index: owner.index, steps: ++owner.steps };
    const startMs = clock.nowMs();
    const wasBusy = owner.isBusy;
    owner.isBusy = true;
    const respond = async (): Promise<TransactionResponse> => {
      try {
        if (wasBusy) throw outOfOrder();
        const results = await this.#run(owner, check(), deadline);
        // Entries of another leader may have been applied before the statements ran.
        this.progressed();
        if (this.#owner !== owner) throw await this.#whyEnded(ticket);
        return { ticket, results };
      } catch (cause) {
        const error = isStoreEnded(cause) ? stopping(cause) : cause;
        this.#abort(owner, isTrivetError(error) && !isMisdirected(error) ? error : leaderChanged());
        throw error;
      } finally {
        owner.isBusy = false;
        owner.respondedMs = clock.nowMs();
        owner.ranMs += owner.respondedMs - startMs;
        if (owner.isMigration) {
          owner.isMigration = owner.recording.hasChangedSchema;
          if (owner.isMigration) owner.migratedMs += clock.nowMs() - startMs;
          onMigrated();
        }
        this.#enforceLimits();
      }
    };
    owner.response = respond();
    return owner.response;
  }

  /** A migration's step may end early, so that no statement gets the time limit of another kind. The client then sends the rest. */
  async #run(owner: Owner, given: readonly CheckedStatement[], deadline: Deadline): Promise<CommandResult> {
    const { proposer, store, lock } = this.#options;
    const mayMigrate = owner.isMigration || given.map(kindOf).includes("schema");
    const step = mayMigrate ? takeOneKind(given) : given;
    const kinds = step.map(kindOf);
    owner.isMigration ||= kinds.includes("schema");
    const { isMigration } = owner;
    if (isMigration) await proposer.settled(owner.term);
    if (this.#owner !== owner) return [];
    // A migration's query may have to replay the slow statements before it, but must not be slow itself.
    const migrationMs = kinds.includes("read")
      ? 2 * owner.migratedMs + WRITE_WAIT_MS_MAX
      : INDIVISIBLE_DRY_RUN_MS;
    return owner.recording.run(step, {
      limit: proposer.dryRunLimit(writtenBytesMax(isMigration, store)),
      timeoutMs: Math.min(
        isMigration ? migrationMs : DRY_RUN_MS,
        INDIVISIBLE_DRY_RUN_MS,
        deadline.remainingMs,
      ),
      blockedMs: () => (isMigration ? 0 : lock.waitedMs),
    });
  }

  async #commit(ticket: Ticket, session: SessionGuard | null, deadline: Deadline): Promise<CommandResult> {
    const owner = this.#find(ticket);
    if (owner !== null && (owner.isBusy || ticket.steps !== owner.steps)) this.#abort(owner, outOfOrder());
    else if (owner !== null) this.#ended.set(owner.id, this.#propose(owner, session, deadline));
    const known = this.#ended.get(ticket.id);
    if (known !== undefined) return known;
    // mark: transactions: a leader is asked about another leader's commit
    // An empty batch gets the session's stored result if the commit was applied. Once it has been applied itself, no commit can follow.
    const results = resultOf(await this.#options.proposer.propose({ ...BARRIER, session }, deadline));
    // The client may have sent its COMMIT twice. The first one then had another session.
    return results ?? failure(mayBeInLog(this.#options.log, ticket) ? sentBefore() : leaderChanged());
  }

  /** Keeps the lock until the entry is applied, which the next transaction would have to wait for anyway. */
  async #propose(owner: Owner, session: SessionGuard | null, deadline: Deadline): Promise<CommandResult> {
    const { id, term, recording } = owner;
    const batch = { ...BARRIER, session, writes: [recording.proposal] };
    // The draft has limited each step, but only a dry run limits the time of all together.
    const testedAt = recording.changesOnlyRows && owner.ranMs < SLOW_CALL_MS ? owner.index : undefined;
    recording.close();
    try {
      const applied = await this.#options.proposer.propose(batch, deadline, { term, testedAt });
      const results = resultOf(applied) ?? failure(leaderChanged());
      // If the sender's session has expired, the entry has done nothing. The sender tries again with a new session.
      if (results.some((result) => result.kind === "error" && isForgotten(result.code)))
        this.#ended.delete(id);
      return results;
    } catch (error) {
      if (isTrivetError(error) && errorTraits(error.code).outcome !== "unknown")
        return failure(isMisdirected(error) ? leaderChanged() : error);
      this.#ended.delete(id);
      this.#release(owner);
      throw error;
    } finally {
      if (this.#ended.has(id)) this.#release(owner);
      else {
        this.progressed();
        this.#enforceLimits();
      }
    }
  }

  /** Aborts the owner if its time is up. Otherwise makes sure to be called again when it is. */
  readonly #enforceLimits = (): void => {
    const { clock, lock } = this.#options;
    const owner = this.#owner;
    if (owner === null || owner.isBusy || this.#ended.has(owner.id)) return;
    const verdict = this.#limits.check(owner, { nowMs: clock.nowMs(), isContended: lock.isWanted });
    if ("leftMs" in verdict) this.#timeout.setIfSooner(verdict.leftMs, this.#enforceLimits);
    else {
      // mark: transactions: a transaction has run out of time
      this.#abort(owner, aborted(verdict.reason, "Keep transactions short, and try again."));
    }
  };

  /** Does nothing if the transaction has ended, or is being committed. */
  #abort(owner: Owner | null, reason: TrivetError): void {
    if (owner === null || owner !== this.#owner || this.#ended.has(owner.id)) return;
    this.#ended.set(owner.id, Promise.resolve(failure(reason)));
    this.#release(owner);
  }

  #release(owner: Owner): void {
    owner.recording.close();
    this.#owner = null;
    this.#options.lock.release();
  }

  async #whyEnded({ id }: Ticket): Promise<TrivetError> {
    const [result] = (await this.#ended.get(id)) ?? failure(leaderChanged());
    return new TrivetError(
      "transaction-aborted",
      result?.kind === "error" ? result.message : "The transaction has already ended.",
    );
  }
}

/** Returns the result of a batch's only write, or the batch's own error. Null if the batch has applied no write. */
function resultOf({ result }: Applied): CommandResult | null {
  const [batch] = result;
  return batch?.kind === "batch" ? (batch.results[0] ?? null) : result;
}

/** False if the log is certain to have no commit of this transaction. */
function mayBeInLog(log: ReadLog, { id, index }: Ticket): boolean {
  if (index + 1 < log.firstIndex) return true;
  const seed = Buffer.from(id, "hex");
  for (let next = index + 1; next <= log.commitIndex;) {
    for (const entry of log.entries(next, log.commitIndex, SEARCHED_BYTES)) {
      if (entry.kind === "command" && Buffer.from(entry.command).includes(seed)) return true;
      next += 1;
    }
  }
  return false;
}

function failure({ code, message }: TrivetError): CommandResult {
  return [errorResult(code, message)];
}

function sentBefore(): TrivetError {
  return new TrivetError(
    "outcome-unknown",
    "The transaction may have been committed by an earlier request. Check before you run it again.",
  );
}

function tooManyWaiting(): TrivetError {
  return new TrivetError(
    "store-busy",
    `The transaction did not begin, because the limit of ${WAITING_MAX} waiting transactions is reached. Try again later.`,
  );
}
