import type { Context } from "../../../platform/async/context.ts";
import { Semaphore } from "../../../platform/async/semaphore.ts";
import type { Timer } from "../../../platform/clock.ts";
import { Budget } from "../../../platform/limits/budget.ts";
import { isTrivetError, type TrivetError } from "../../../platform/trivet-error.ts";
import type { RequestOptions } from "../../bus/requests/request-client.ts";
import type { MemberId } from "../../raft/types.ts";
import type { Deadline } from "../../replica/deadline.ts";
import type { Leader } from "../../replica/member/leadership.ts";
import { timedOut } from "../../replica/member/proposal-queue.ts";
import { APPLIED, type Applied, type Progress } from "../../replica/member/proposals.ts";
import type { Proposer } from "../../replica/member/proposer.ts";
import type { Transactions } from "../../replica/member/transactions.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import type { Transport } from "../../replica/ports.ts";
import {
  type BatchedWrite,
  isBarrier,
  isBatched,
  PROPOSE_REQUEST,
  type Proposal,
  type Submission,
} from "../../replica/proposal.ts";
import {
  afterLostResponse,
  isMisdirected,
  isResponseLost,
  noLeader,
  overloaded,
  readTimeout,
  throwIfForgotten,
  throwIfRefused,
  toSqlError,
  withAttemptWarning,
  writeTimeout,
} from "../../replica/sql-errors.ts";
import {
  TRANSACTION_REQUEST,
  TRANSACTION_RESPONSE,
  type TransactionRequest,
  type TransactionResponse,
} from "../../replica/transaction-request.ts";
import type { CommandResult, SessionGuard } from "../../store/data/types.ts";
import { openSession } from "../services/services.ts";
import { WriteBatcher } from "./write-batcher.ts";

/**
 * The bus method that asks the leader of a given term to replicate a command. A request may arrive late or more than once (see
 * `Transport.handle`). That is safe for two reasons. Every command that changes data has a session, so it is applied at most once. Also, a
 * leader rejects requests that were sent for another term.
 */
export const PROPOSE = "command/propose";
/** The bus method for a `TransactionRequest`. */
export const TRANSACT = "command/transact";

/** The delay before retrying the same leader after it rejected a request or was unreachable. */
const RETRY_MS = 25;

/**
 * Datagrams can be lost, so a request is resent if neither a response nor a progress notice arrives for this long. The timeout doubles
 * after each lost response, to allow for slow links.
 */
const SILENCE_MS_MIN = 1_000;

/** How many commands may wait on this node, for an election or for the leader. The leader has a separate limit. */
const WAITING_MAX = 4096;

/** How many sessions this node may use at once, with one command each. They count towards the cluster-wide `SESSIONS_MAX`. */
const OWN_SESSIONS_MAX = 24;

/**
 * How long a former leader may be silent about a request before the request goes to the new leader. After a leadership transfer, the former
 * leader still responds. If it is frozen or cut off, this time has usually passed by the end of the election.
 */
const RESPONSE_GRACE_MS = 500;

/** A request that was sent to a leader and has no response yet. */
interface Forward {
  readonly toNode: string;
  readonly controller: AbortController;
  /** See `RESPONSE_GRACE_MS`. Each progress notice extends this time. */
  graceEndMs: number;
  timer: Timer | null;
}

type Timeouts = Pick<RequestOptions, "timeoutMs" | "silenceMs">;

interface LeaderRequest<T> {
  /** A write must have a session, so that it applies at most once if it is resent. A read is always safe to resend. */
  readonly isWrite: boolean;
  /** Runs the request locally. Null on a node that never leads. */
  readonly local: (() => Promise<T>) | null;
  /** Sends the request to a remote leader. See `SILENCE_MS_MIN` for the timeouts. */
  readonly remote: (leader: Leader, timeouts: Timeouts) => Promise<T>;
  /** Throws if the response says that the cluster no longer has the write's session or result. An earlier attempt may have been applied. */
  readonly check?: (response: T) => void;
  readonly progress?: Progress | undefined;
}

/** A write whose caller has no session. */
interface UnguardedWrite<T> extends Pick<LeaderRequest<T>, "local" | "progress"> {
  /** Sends the write to the leader, with one of this node's own sessions. */
  readonly inSession: (session: SessionGuard) => Promise<T>;
}

/** This node's view of the current leader and term. On a member, `Leadership` implements it. */
export interface LeaderTracker {
  /** Null while there is no leader that can serve requests. */
  readonly current: Leader | null;
  readonly isLeader: boolean;
  /** Resolves once `isMet` returns true. Rejects with `no-leader` after `timeoutMs`, or with `stopping`. */
  wait(isMet: () => boolean, timeoutMs: number): Promise<void>;
  /** Calls `listener` whenever a leader is elected or re-elected. Returns a function that unsubscribes. */
  onChange(listener: (leader: MemberId) => void): () => void;
}

interface LeaderClientOptions extends Pick<Context, "scope" | "clock"> {
  readonly leaders: LeaderTracker;
  /** Accepts commands while this node is the leader. Null on a node that never leads. */
  readonly proposer: Pick<Proposer, "propose"> | null;
  /** Absent on a node that never leads. */
  readonly transactions?: Pick<Transactions, "handle">;
  readonly transport: Pick<Transport, "request">;
}

/**
 * Sends requests to the current leader, locally or over the bus. During an election or a change of leader, requests wait until their
 * deadline.
 */
export class LeaderClient {
  readonly #options: LeaderClientOptions;
  readonly #forwards = new Set<Forward>();
  readonly #sessionPermits = new Semaphore(OWN_SESSIONS_MAX);
  /** This node's idle sessions, each with its last sequence number. The last one used is reused first, so that surplus ones expire. */
  #freeSessions: SessionGuard[] = [];
  readonly #waiting = new Budget({ requestsMax: WAITING_MAX, bytesMax: 0 });
  readonly #batchers: Readonly<Record<BatchedWrite["kind"], WriteBatcher>>;

  constructor(options: LeaderClientOptions) {
    this.#options = options;
    options.scope.defer(options.leaders.onChange((leader) => this.#abandonForwards(nodeIdOf(leader))));
    const propose = this.propose.bind(this);
    const notStarted = this.#notStarted.bind(this);
    const batcher = (of: BatchedWrite["kind"]): WriteBatcher =>
      new WriteBatcher({ ...options, of, propose, notStarted });
    this.#batchers = { sql: batcher("sql"), kv: batcher("kv"), stream: batcher("stream") };
  }

  /** See `Datastore.write`. */
  async write(proposal: Proposal, deadline: Deadline): Promise<CommandResult> {
    try {
      const result = isBatched(proposal)
        ? await this.#batchers[proposal.kind].write(proposal, deadline)
        : (await this.propose(proposal, deadline)).result;
      throwIfRefused(result);
      return result;
    } catch (error) {
      throw "session" in proposal && proposal.session !== null ? withAttemptWarning(error) : error;
    }
  }

  /** Replicates a command and applies it at most once, and keeps `progress` up to date. Rejects like `SqlService.execute`. */
  async propose(proposal: Submission, deadline: Deadline, progress?: Progress): Promise<Applied> {
    if (!("session" in proposal) || isBarrier(proposal)) return this.#propose(proposal, deadline, false);
    if (proposal.session !== null) return this.#propose(proposal, deadline, true, progress);
    const { proposer } = this.#options;
    return this.#writeOnce(deadline, {
      progress,
      local: proposer && (() => proposer.propose(proposal, deadline, { progress })),
      inSession: (session) => this.#propose({ ...proposal, session }, deadline, true, progress),
    });
  }

  /** See `SqlService.transact`. */
  transact(request: TransactionRequest, deadline: Deadline): Promise<TransactionResponse> {
    const { transactions } = this.#options;
    const local = (sent: TransactionRequest) =>
      transactions ? () => transactions.handle(sent, deadline) : null;
    const send = (sent: TransactionRequest): Promise<TransactionResponse> =>
      this.call(deadline, {
        isWrite: sent.kind === "commit",
        local: local(sent),
        remote: async (leader, timeouts) =>
          TRANSACTION_RESPONSE.decode(
            await this.request(leader, TRANSACT, TRANSACTION_REQUEST.encode(sent), timeouts),
          ),
        check: ({ results }) => throwIfForgotten(results),
      });
    if (request.kind !== "commit") return send(request);
    return this.#writeOnce(deadline, {
      local: local(request),
      inSession: (session) => send({ ...request, session }),
    });
  }

  /** Sends a request to the leader, and retries it safely until the deadline. An error's code says whether the outcome is unknown. */
  async call<T>(deadline: Deadline, request: LeaderRequest<T>): Promise<T> {
    const { isWrite, local, remote, check, progress = { mayBeApplied: false } } = request;
    const { leaders } = this.#options;
    const onTimeout = isWrite ? writeTimeout : readTimeout;
    /** True once a response was lost. The write may have been applied, so no later error, not even a session error, proves otherwise. */
    let isInDoubt = false;
    let refused: Leader | null = null;
    let silenceMs = SILENCE_MS_MIN;
    try {
      for (;;) {
        const leader = await this.#nextLeader(refused, deadline);
        refused = leader;
        const timeoutMs = deadline.remainingMs;
        progress.mayBeApplied = true;
        try {
          const attempt =
            leaders.isLeader && local !== null ? local() : remote(leader, { timeoutMs, silenceMs });
          const response = await deadline.race(attempt, onTimeout);
          check?.(response);
          return response;
        } catch (error) {
          const isLost = isResponseLost(error);
          if (isLost && isWrite) isInDoubt = true;
          // Double the timeout only after a lost response. Rejections must not double it, because there can be a hundred in a row.
          if (isLost) silenceMs *= 2;
          if (isLost && deadline.hasPassed) throw onTimeout();
          if (!(isLost || isMisdirected(error)) || deadline.hasPassed) throw error;
          progress.mayBeApplied = isInDoubt;
          if (isInDoubt) {
            // mark: leader-client: a write is resent after a lost response
          }
        }
      }
    } catch (error) {
      if (!isInDoubt || !isTrivetError(error)) throw toSqlError(error);
      throw deadline.hasPassed ? onTimeout() : afterLostResponse(error);
    }
  }

  #propose(
    proposal: Submission,
    deadline: Deadline,
    isWrite: boolean,
    progress?: Progress,
  ): Promise<Applied> {
    const { proposer } = this.#options;
    return this.call(deadline, {
      isWrite,
      progress,
      local: proposer && (() => proposer.propose(proposal, deadline)),
      remote: async (leader, timeouts) => {
        const timeoutsMs =
          "deadlines" in proposal
            ? proposal.deadlines?.map(({ remainingMs }) => Math.floor(remainingMs))
            : undefined;
        const body = PROPOSE_REQUEST.encode({ term: leader.term, proposal, timeoutsMs });
        return APPLIED.decode(await this.request(leader, PROPOSE, body, timeouts));
      },
      check: ({ result }) => throwIfForgotten(result),
    });
  }

  async #writeOnce<T>(deadline: Deadline, write: UnguardedWrite<T>): Promise<T> {
    // Wait for the election first. If this node wins, the write needs no session, which saves the log entry that would open one.
    if (this.#options.leaders.current === null) await this.#waiting.run(() => this.#waitElection(deadline));
    const done = await this.#writeLocally(deadline, write);
    if (done !== null) return done;
    return this.#waiting.run(() =>
      this.#withPermit(deadline, () => this.#writeInOwnSession(deadline, write)),
    );
  }

  /**
   * Proposes a write on this node. Returns null, with nothing applied, if the node is not the leader or loses leadership first. The write
   * needs no session, because a leader learns the outcome of its own proposals. If its process exits first, the caller is gone too.
   */
  async #writeLocally<T>(deadline: Deadline, { local, progress }: UnguardedWrite<T>): Promise<T | null> {
    if (!this.#options.leaders.isLeader || local === null) return null;
    try {
      return await deadline.race(local(), writeTimeout);
    } catch (error) {
      if (!isMisdirected(error) || deadline.hasPassed) throw toSqlError(error);
      if (progress !== undefined) progress.mayBeApplied = false;
      return null;
    }
  }

  /** Runs `propose` once fewer than `OWN_SESSIONS_MAX` sessions are in use. Rejects with `overloaded` if the deadline comes first. */
  #withPermit<T>(deadline: Deadline, propose: () => Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      const timer = this.#options.clock.setTimer(deadline.remainingMs, () => reject(overloaded()));
      const start = (): Promise<T> => {
        timer.cancel();
        return deadline.hasPassed ? Promise.reject(overloaded()) : propose();
      };
      this.#sessionPermits.run(start).then(resolve, reject);
    });
  }

  /**
   * Proposes a command in one of this node's own sessions. If the leader's response is lost, the command can be resent and still applies
   * once (Ongaro's dissertation, 6.3). Sessions are opened on demand and never closed, because idle ones expire. At the deadline, rejects
   * with `timeout` if the command was sent, and otherwise with `store-busy` or `no-leader`.
   */
  async #writeInOwnSession<T>(deadline: Deadline, { inSession }: UnguardedWrite<T>): Promise<T> {
    for (;;) {
      const free = this.#freeSessions.pop() ?? { id: await this.#openSession(deadline), sequence: 0 };
      const session = { id: free.id, sequence: free.sequence + 1 };
      let isUnusable = false;
      try {
        if (deadline.hasPassed) throw this.#notStarted();
        return await inSession(session);
      } catch (error) {
        isUnusable = isTrivetError(error, "session-expired");
        if (!isUnusable) throw error;
        // mark: own-sessions: a session of this node had expired
        // The session had expired, so the command was not applied. Drop the free sessions too, because they have been idle even longer.
        this.#freeSessions = [];
      } finally {
        if (!isUnusable) this.#freeSessions.push(session);
      }
    }
  }

  #openSession(deadline: Deadline): Promise<number> {
    return openSession(this, "node", deadline).catch((error: unknown) => {
      throw isTrivetError(error, "timeout") ? this.#notStarted() : error;
    });
  }

  #notStarted(): TrivetError {
    return this.#options.leaders.current === null ? noLeader() : timedOut(null);
  }

  async #waitElection(deadline: Deadline): Promise<void> {
    await this.#nextLeader(null, deadline).catch((error: unknown) => {
      throw toSqlError(error);
    });
  }

  /** Waits for a leader. If an attempt just failed at the leader `refused`, first waits up to `RETRY_MS` for a different leader. */
  async #nextLeader(refused: Leader | null, deadline: Deadline): Promise<Leader> {
    const { leaders } = this.#options;
    if (refused !== null) await this.#waitOtherLeader(refused, deadline);
    for (;;) {
      await leaders.wait(() => leaders.current !== null, deadline.remainingMs);
      const { current } = leaders;
      if (current !== null) return current;
    }
  }

  async #waitOtherLeader(refused: Leader, deadline: Deadline): Promise<void> {
    const { leaders } = this.#options;
    const isOther = (): boolean => {
      const { current } = leaders;
      return current !== null && (current.member !== refused.member || current.term !== refused.term);
    };
    try {
      await leaders.wait(isOther, Math.min(RETRY_MS, deadline.remainingMs));
    } catch (error) {
      if (!isTrivetError(error, "no-leader")) throw error;
    }
  }

  /** Makes one attempt, which is aborted when another node becomes the leader. */
  async request(leader: Leader, method: string, body: Uint8Array, timeouts: Timeouts): Promise<Uint8Array> {
    const { transport, clock } = this.#options;
    // A request that has already lost a response gets no new grace until the leader shows a sign of life.
    const isResent = (timeouts.silenceMs ?? 0) > SILENCE_MS_MIN;
    const forward: Forward = {
      toNode: nodeIdOf(leader.member),
      controller: new AbortController(),
      graceEndMs: clock.nowMs() + (isResent ? 0 : RESPONSE_GRACE_MS),
      timer: null,
    };
    const onWorking = (): void => {
      forward.graceEndMs = clock.nowMs() + RESPONSE_GRACE_MS;
    };
    const { signal } = forward.controller;
    this.#forwards.add(forward);
    try {
      return await transport.request(forward.toNode, method, body, { signal, onWorking, ...timeouts });
    } finally {
      this.#forwards.delete(forward);
      forward.timer?.cancel();
    }
  }

  /** Aborts requests to former leaders after a grace period. The network would take much longer to detect that a former leader is gone. */
  #abandonForwards(leaderNode: string): void {
    const { clock } = this.#options;
    for (const forward of this.#forwards) {
      if (forward.toNode === leaderNode) continue;
      const graceMs = Math.max(0, forward.graceEndMs - clock.nowMs());
      forward.timer ??= clock.setTimer(graceMs, () => forward.controller.abort());
    }
  }
}
