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

/** SQL over HTTP in rqlite's forms: request in, text of the answer out. */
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

  /** `POST /db/execute`; `POST /db/request`, which `mayRead`: then a query answers what writes nothing. */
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
    this.#unsent.assertRoomForResult(text.bytes);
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
      // Before the body is read, too: it would take memory in vain.
      this.#unsent.assertRoomForRead();
      const statements = await this.#queryStatements(incoming, parameters, claim);
      return this.#read(statements, level, timeoutMs, incoming.socket);
    });
  }

  /** Waits until reads here show all that was acknowledged by now. Null, or why that did not come about in time. */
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
    this.#unsent.assertRoomForRead();
    const answer = this.#sql.query(statements, {
      level,
      timeoutMs,
      unwanted: client && this.#whenGone(client),
    });
    const results = await withDeadline(this.#clock, timeoutMs, answer);
    this.#unsent.assertRoomForRead();
    return results;
  }

  /** One signal serves all queries of a connection: it costs more than a small query. */
  #whenGone(client: Socket): AbortSignal {
    const known = this.#gone.get(client);
    if (known !== undefined) return known;
    const gone = new AbortController();
    client.once("close", () => gone.abort());
    this.#gone.set(client, gone.signal);
    return gone.signal;
  }

  /** With `wait`, answers once they were carried out, or given up; no statement at all then waits for those before it. */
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
 * Refuses the parameters of rqlite that would change the response and are not implemented. Its others cannot change a response here:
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

/** rqlite's limit for the time in the database; zero means none. Here it bounds the whole request. */
function dbTimeoutMsOf(parameters: QueryString): number {
  const none = Number.MAX_SAFE_INTEGER;
  return /^0[a-z]*$/.test(parameters.text("db_timeout") ?? "0")
    ? none
    : parameters.durationMs("db_timeout", none, none);
}

/** Linearizable unless the caller asks for less: rqlite's default is weak. */
function levelOf(parameters: QueryString): ReadLevel {
  const level = parameters.choice("level", [...READ_LEVELS, "auto"], "linearizable");
  // What the leader knows is as fresh as any client can ask for.
  const isWeak = level === "auto" || (level === "none" && parameters.text("freshness") !== undefined);
  return isWeak ? "weak" : level;
}

/** `atomic` is what rqlite called it once; its clients still do. */
function isTransaction(parameters: QueryString): boolean {
  return parameters.flag("transaction") || parameters.flag("atomic");
}
