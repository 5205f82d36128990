import type { Socket } from "node:net";
import type { Budget } from "../../platform/budget.ts";
import type { Clock } from "../../platform/clock.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { areReads } from "../../replica/split-script.ts";
import { READ_LEVELS, type ReadLevel, type SqlService } from "../../replica/sql-service.ts";
import { withDeadline } from "../http/answer-deadline.ts";
import { type ApiRequest, readBody } from "../http/api-request.ts";
import { QueryString } from "../http/query-string.ts";
import type { ApiLimits } from "../http/request-limits.ts";
import type { CommandResult, SqlStatement } from "../http/service-types.ts";
import type { UnsentAnswers } from "../http/unsent-answers.ts";
import { type TextPieces, writeJson } from "../http/write-json.ts";
import { encodeResults } from "./encode-results.ts";
import { parseStatements } from "./parse-statements.ts";
import type { QueuedWrites } from "./queued-writes.ts";

/** Handles the SQL routes, which are compatible with rqlite. */
export class SqlHandler {
  readonly #sql: SqlService;
  readonly #limits: ApiLimits;
  readonly #budget: Budget;
  readonly #unsent: UnsentAnswers;
  readonly #clock: Clock;
  readonly #queue: QueuedWrites;
  readonly #gone = new WeakMap<Socket, AbortSignal>();

  constructor(parts: {
    readonly sql: SqlService;
    readonly queue: QueuedWrites;
    readonly limits: ApiLimits;
    readonly budget: Budget;
    readonly unsent: UnsentAnswers;
    readonly clock: Clock;
  }) {
    this.#sql = parts.sql;
    this.#queue = parts.queue;
    this.#limits = parts.limits;
    this.#budget = parts.budget;
    this.#unsent = parts.unsent;
    this.#clock = parts.clock;
  }

  /** `POST /db/execute`, or `POST /db/request` with `mayRead`. The latter runs a read-only request as a query. */
  async execute({ incoming, target }: ApiRequest, mayRead = false): Promise<TextPieces | string> {
    const parameters = sqlParameters(target.query);
    if (parameters.flag("queue") && !mayRead) return this.#enqueue(incoming, parameters);
    const transaction = isTransaction(parameters);
    const session = parameters.session();
    const level = levelOf(parameters);
    const text = await this.#answer(parameters, this.#limits.requestTimeoutMs, async (timeoutMs, claim) => {
      const body = await readBody(incoming, this.#limits.bodyBytesMax, claim);
      const statements = parseStatements(body);
      if (mayRead && areReads(statements)) return this.#read(statements, level, timeoutMs, incoming.socket);
      const answer = this.#sql.execute(statements, { transaction, session, timeoutMs });
      return withDeadline(this.#clock, timeoutMs, answer);
    });
    this.#unsent.assertCapacityForResult(text.bytes);
    return text;
  }

  /** `POST /db/session` */
  openSession({ target }: ApiRequest): Promise<string> {
    const parameters = new QueryString(target.query);
    const { requestTimeoutMs, requestTimeoutMsMax } = this.#limits;
    const timeoutMs = parameters.durationMs("timeout", requestTimeoutMs, requestTimeoutMsMax);
    return this.#budget.run(async () => {
      const session = await withDeadline(this.#clock, timeoutMs, this.#sql.openSession({ timeoutMs }));
      return `${writeJson({ session })}\n`;
    });
  }

  /** `POST /db/query`, `GET /db/query?q=` */
  query({ incoming, target }: ApiRequest): Promise<TextPieces> {
    const parameters = sqlParameters(target.query);
    const level = levelOf(parameters);
    return this.#answer(parameters, this.#limits.queryTimeoutMs, async (timeoutMs, claim) => {
      // Check before reading the body too, so that a rejected request uses no memory.
      this.#unsent.assertCapacityForRead();
      const statements = await this.#queryStatements(incoming, parameters, claim);
      return this.#read(statements, level, timeoutMs, incoming.socket);
    });
  }

  /** Waits until local reads reflect all acknowledged writes. Returns null on success, or the reason for the failure. */
  async catchUp(parameters: QueryString): Promise<string | null> {
    const { queryTimeoutMs, requestTimeoutMsMax } = this.#limits;
    const timeoutMs = parameters.durationMs("timeout", queryTimeoutMs, requestTimeoutMsMax);
    try {
      await this.#read([{ sql: "SELECT 1", parameters: [] }], "linearizable", timeoutMs);
      return null;
    } catch (error) {
      return messageOf(error);
    }
  }

  async #read(
    statements: readonly SqlStatement[],
    level: ReadLevel,
    timeoutMs: number,
    client?: Socket,
  ): Promise<CommandResult> {
    this.#unsent.assertCapacityForRead();
    const answer = this.#sql.query(statements, {
      level,
      timeoutMs,
      unwanted: client && this.#whenGone(client),
    });
    const results = await withDeadline(this.#clock, timeoutMs, answer);
    this.#unsent.assertCapacityForRead();
    return results;
  }

  /** Returns a signal that aborts on disconnect. It is cached per connection, since creating one costs more than a small query. */
  #whenGone(client: Socket): AbortSignal {
    const known = this.#gone.get(client);
    if (known !== undefined) return known;
    const gone = new AbortController();
    client.once("close", () => gone.abort());
    this.#gone.set(client, gone.signal);
    return gone.signal;
  }

  /** Queues a write. With `wait`, responds once it has been executed or dropped. An empty request with `wait` flushes the queue. */
  #enqueue(incoming: ApiRequest["incoming"], parameters: QueryString): Promise<string> {
    const { requestTimeoutMs, requestTimeoutMsMax } = this.#limits;
    const timeoutMs = parameters.durationMs("timeout", requestTimeoutMs, requestTimeoutMsMax);
    parameters.refuse("session", "sessions cannot be combined with the queue parameter");
    const mustWait = parameters.flag("wait");
    const transaction = isTransaction(parameters);
    return this.#budget.run(async (claim) => {
      const body = await readBody(incoming, this.#limits.bodyBytesMax, claim);
      const statements = parseStatements(body, mustWait ? 0 : 1);
      if (statements.some(({ expect }) => expect !== undefined)) {
        const message =
          'A queued write reports no errors, so it cannot use "expect". Remove the queue parameter.';
        throw new TrivetError("bad-parameter", message);
      }
      const { number, done } = this.#queue.add(statements, body.byteLength, { transaction });
      if (mustWait) await withDeadline(this.#clock, timeoutMs, done);
      return writeJson({ results: [], sequence_number: number });
    });
  }

  async #queryStatements(
    incoming: ApiRequest["incoming"],
    parameters: QueryString,
    claim: (bytes: number) => void,
  ): Promise<readonly SqlStatement[]> {
    if (incoming.method === "POST")
      return parseStatements(await readBody(incoming, this.#limits.bodyBytesMax, claim));
    const sql = parameters.text("q");
    if (!sql) {
      throw new TrivetError(
        "bad-parameter",
        "A GET query requires the SQL in the q parameter, for example ?q=SELECT+1",
      );
    }
    return [{ sql, parameters: [] }];
  }

  #answer(
    parameters: QueryString,
    otherwiseMs: number,
    run: (timeoutMs: number, claim: (bytes: number) => void) => Promise<CommandResult>,
  ): Promise<TextPieces> {
    const startMs = this.#clock.nowMs();
    const timeoutMs = Math.min(
      parameters.durationMs("timeout", otherwiseMs, this.#limits.requestTimeoutMsMax),
      dbTimeoutMsOf(parameters),
    );
    const format = {
      associative: parameters.flag("associative"),
      blobArray: parameters.flag("blob_array"),
      pretty: parameters.flag("pretty"),
    };
    const timings = parameters.flag("timings");
    return this.#budget.run(async (claim) => {
      const results = await run(timeoutMs, claim);
      const seconds = timings ? (this.#clock.nowMs() - startMs) / 1000 : undefined;
      return encodeResults(results, { seconds, ...format }, this.#clock);
    });
  }
}

/**
 * Rejects the unimplemented rqlite parameters that would change the response. The remaining ones have no effect here and are ignored:
 * `noparse`, `norwrandom`, `norwtime`, `retries`, `freshness_strict` and `linearizable_timeout`.
 */
function sqlParameters(query: string): QueryString {
  const parameters = new QueryString(query);
  parameters.refuse("qualify_columns", "name the columns with AS");
  parameters.refuse("raft_index", "use a session, or the default read level, to see your own writes");
  parameters.refuse("vtypes", "use typeof(column) to get the type of each value");
  parameters.choice("errors", ["v1"], "v1");
  return parameters;
}

/** Parses `db_timeout`, where zero means no limit. rqlite applies it to the time in the database; here it bounds the whole request. */
function dbTimeoutMsOf(parameters: QueryString): number {
  const none = Number.MAX_SAFE_INTEGER;
  return /^0[a-z]*$/.test(parameters.text("db_timeout") ?? "0")
    ? none
    : parameters.durationMs("db_timeout", none, none);
}

/** The default is linearizable, unlike in rqlite, where it is weak. */
function levelOf(parameters: QueryString): ReadLevel {
  const level = parameters.choice("level", [...READ_LEVELS, "auto"], "linearizable");
  // A weak read goes to the leader, so it satisfies any `freshness` bound.
  const isWeak = level === "auto" || (level === "none" && parameters.text("freshness") !== undefined);
  return isWeak ? "weak" : level;
}

/** `atomic` is rqlite's old name for `transaction`, and some clients still send it. */
function isTransaction(parameters: QueryString): boolean {
  return parameters.flag("transaction") || parameters.flag("atomic");
}
