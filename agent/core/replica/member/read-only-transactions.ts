import { LRUCache } from "lru-cache";
import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import { isTrivetError, type TrivetError } from "../../../platform/trivet-error.ts";
import { SEED_BYTES } from "../../store/command.ts";
import { BATCH_RESULT_BYTES } from "../../store/data/limits.ts";
import { rowBytes } from "../../store/data/result-budget.ts";
import { errorResult } from "../../store/data/statement-error.ts";
import {
  type CommandResult,
  NOTHING_CHANGED,
  type SqlStatement,
  type StatementResult,
} from "../../store/data/types.ts";
import { formatStatements } from "../../store/sql/parse-statements.ts";
import { parseScopedPragma } from "../../store/sql/pragma-check.ts";
import { checkRequest } from "../../store/sql/request-check.ts";
import { isSavepointSql } from "../../store/sql/transaction-sql.ts";
import { isStoreEnded, type ReadView, type Store } from "../../store/store.ts";
import type { Deadline } from "../deadline.ts";
import { notLeader, readTimeout, stopping } from "../sql-errors.ts";
import type { Ticket, TransactionRequest, TransactionResponse } from "../transaction-request.ts";
import type { IndexReads } from "./index-reads.ts";
import type { Proposer } from "./proposer.ts";
import { OPEN_MS_MAX } from "./time-limits.ts";
import { aborted, leaderChanged, lockTimeout, outOfOrder } from "./transaction-errors.ts";

/** Further transactions wait for one of these to end. */
const OPEN_MAX = 32;
/** While they wait, a transaction whose client has been silent for this long must make room. */
const SILENCE_MS_MAX = 1_000;
const ROOM_POLL_MS = 10;
/** For this many transactions, the leader remembers why they ended. */
const ENDED_KEPT = 256;

interface ReadOnlyTransactionsOptions extends Pick<Context, "scope" | "clock" | "random"> {
  readonly proposer: Pick<Proposer, "leads" | "term">;
  readonly reads: Pick<IndexReads, "readIndex" | "waitApplied">;
  readonly store: Pick<Store, "openReadView">;
}

interface Reader {
  readonly id: string;
  readonly term: number;
  readonly view: ReadView;
  readonly timeout: Timeout;
  /** The request that is running, in case it is sent again. */
  running: { readonly key: string; readonly response: Promise<TransactionResponse> } | null;
  respondedMs: number;
}

type Step = TransactionRequest & { readonly kind: "begin" | "run" };

/**
 * Runs the transactions that cannot write. Each reads the data as a linearizable read would have at its first statement. So it is strictly
 * serializable, needs no lock, and holds up nobody. It lives on the leader only so that its client can continue at any node.
 */
export class ReadOnlyTransactions {
  readonly #options: ReadOnlyTransactionsOptions;
  readonly #open = new Map<string, Reader>();
  readonly #ended = new LRUCache<string, TrivetError>({ max: ENDED_KEPT });

  constructor(options: ReadOnlyTransactionsOptions) {
    this.#options = options;
    options.scope.defer(() => {
      for (const reader of this.#open.values()) this.#end(reader, leaderChanged());
    });
  }

  /** True if the ticket is one of these transactions, as far as this member remembers. */
  has({ id }: Ticket): boolean {
    return this.#open.has(id) || this.#ended.has(id);
  }

  async begin(request: Step, deadline: Deadline): Promise<TransactionResponse> {
    const { proposer, reads, clock } = this.#options;
    const { term } = proposer;
    await reads.waitApplied(await deadline.race(reads.readIndex(), readTimeout), deadline.remainingMs);
    const reader = await retry({ clock }, ROOM_POLL_MS, async () => {
      if (!proposer.leads(term)) throw notLeader();
      if (deadline.remainingMs < ROOM_POLL_MS) throw lockTimeout();
      return this.#makeRoom() ? this.#openReader(term) : AGAIN;
    });
    // The client has seen nothing yet, so it can begin again with the next leader.
    return this.#step(reader, request, deadline).catch((error: unknown) => {
      throw proposer.leads(term) ? error : notLeader();
    });
  }

  async continue(
    request: Exclude<TransactionRequest, { kind: "begin" }>,
    deadline: Deadline,
  ): Promise<TransactionResponse> {
    const { ticket } = request;
    const reader = this.#open.get(ticket.id);
    if (request.kind !== "run") {
      if (reader !== undefined) this.#end(reader, aborted("its client has ended it"));
      return { ticket, results: [] };
    }
    if (reader === undefined) throw this.#ended.get(ticket.id);
    if (reader.running === null) return this.#step(reader, request, deadline);
    if (reader.running.key === request.key) return reader.running.response;
    throw outOfOrder();
  }

  /** Call this when this member may have lost leadership. */
  progressed(): void {
    for (const reader of this.#open.values())
      if (!this.#options.proposer.leads(reader.term)) this.#end(reader, leaderChanged());
  }

  #makeRoom(): boolean {
    if (this.#open.size < OPEN_MAX) return true;
    const activeSinceMs = this.#options.clock.nowMs() - SILENCE_MS_MAX;
    const silent = this.#open.values().find((each) => !each.running && each.respondedMs < activeSinceMs);
    if (silent === undefined) return false;
    const reason = `its client was silent while the limit of ${OPEN_MAX} read-only transactions was reached`;
    this.#end(silent, aborted(reason));
    return true;
  }

  #openReader(term: number): Reader {
    const { scope, clock, random, store } = this.#options;
    const id = Buffer.from(random.bytes(SEED_BYTES)).toString("hex");
    const view = store.openReadView();
    const reader = { id, term, view, timeout: scope.timeout(), running: null, respondedMs: clock.nowMs() };
    const reason = `it was open for longer than the limit of ${OPEN_MS_MAX / 1000} s`;
    reader.timeout.set(OPEN_MS_MAX, () => this.#end(reader, aborted(reason)));
    this.#open.set(id, reader);
    return reader;
  }

  #step(reader: Reader, { key, statements }: Step, deadline: Deadline): Promise<TransactionResponse> {
    const { id, view } = reader;
    const response = runStep(view, statements, deadline)
      .then((results) => ({ ticket: { id, index: 0, steps: 0 }, results }))
      .catch((cause: unknown) => {
        const error = this.#ended.get(id) ?? (isStoreEnded(cause) ? stopping(cause) : cause);
        this.#end(reader, aborted("one of its statements has failed"));
        throw error;
      })
      .finally(() => {
        reader.running = null;
        reader.respondedMs = this.#options.clock.nowMs();
      });
    reader.running = { key, response };
    return response;
  }

  #end({ id, view, timeout }: Reader, reason: TrivetError): void {
    if (!this.#open.delete(id)) return;
    this.#ended.set(id, reason);
    timeout.cancel();
    view.close();
  }
}

/** The results end as those of `Draft.run` do. */
async function runStep(
  view: ReadView,
  statements: readonly SqlStatement[],
  deadline: Deadline,
): Promise<CommandResult> {
  checkRequest(statements);
  const results: StatementResult[] = [];
  let bytes = 0;
  for (const statement of statements) {
    const result = await runStatement(view, statement, deadline);
    results.push(result);
    bytes += rowBytes(result);
    if (result.kind === "error" || bytes > BATCH_RESULT_BYTES) break;
  }
  return results;
}

async function runStatement(
  view: ReadView,
  statement: SqlStatement,
  deadline: Deadline,
): Promise<StatementResult> {
  // Savepoints and scoped PRAGMAs affect only writes.
  if (isSavepointSql(statement.sql) || parseScopedPragma(statement.sql) !== null) return NOTHING_CHANGED;
  try {
    const query = { json: formatStatements([statement]), format: null };
    const [result = NOTHING_CHANGED] = (await view.query(query, deadline.remainingMs)) as CommandResult;
    return result;
  } catch (error) {
    if (!isTrivetError(error, "result-too-large")) throw error;
    return errorResult(error.code, error.message);
  }
}
