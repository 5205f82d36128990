import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import { errorTraits } from "../../../platform/errors.ts";
import { isTrivetError, messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { mustRunAlone } from "../../replica/services/write-plan.ts";
import type { SqlService } from "../../replica/sql-service.ts";
import type { CommandResult, SqlStatement } from "../../store/data/types.ts";

/** The capacity of the queue, in statements and in request body bytes. */
const STATEMENTS_MAX = 65_536;
const BYTES_MAX = 16 * 1024 * 1024;
/** The limits of one batch. They are small enough that combining valid requests never exceeds the size limit of an SQL request. */
const BATCH_STATEMENTS = 1_024;
const BATCH_BYTES = 256 * 1024;

const ATTEMPT_MS = 10_000;
const RETRY_MS = 250;

interface QueuedWritesOptions extends Pick<Context, "clock" | "logger"> {
  readonly sql: SqlService;
}

interface QueuedWrite {
  readonly statements: readonly SqlStatement[];
  readonly isTransaction: boolean;
  /** True if the write must not be batched with others. */
  readonly isAlone: boolean;
  readonly bytes: number;
  readonly settle: () => void;
}

/**
 * A queue of writes whose clients do not wait for the result. The writes are executed in order, in batches, and at most once. The queue is
 * in memory, so its contents are lost if the agent dies. Errors appear only in the log.
 */
export class QueuedWrites {
  readonly #options: QueuedWritesOptions;
  readonly #waiting: QueuedWrite[] = [];
  /** The number of statements and bytes in all waiting and running writes. */
  #statements = 0;
  #bytes = 0;
  #number = 0;
  #running: Promise<void> | null = null;
  #session: { readonly id: number; sequence: number } | null = null;
  #endsMs = Number.POSITIVE_INFINITY;

  constructor(options: QueuedWritesOptions) {
    this.#options = options;
  }

  /**
   * Queues a write, or throws `overloaded`. In the result, `done` resolves once the write has been executed or dropped. `number` is the
   * write's sequence number, which keeps increasing across restarts unless the clock is set back.
   */
  add(
    statements: readonly SqlStatement[],
    bytes: number,
    { transaction }: { readonly transaction: boolean },
  ): { readonly number: number; readonly done: Promise<void> } {
    const isFull = this.#statements + statements.length > STATEMENTS_MAX || this.#bytes + bytes > BYTES_MAX;
    if (isFull) {
      throw new TrivetError(
        "overloaded",
        "Overloaded: the write queue is full. The write was not applied. Try again later.",
      );
    }
    this.#statements += statements.length;
    this.#bytes += bytes;
    this.#number = Math.max(this.#number + 1, this.#options.clock.wallMs() * 1_000);
    // A single statement is atomic anyway, so it needs no transaction and can be batched.
    const isTransaction = transaction && statements.length > 1;
    const isAlone = isTransaction || mustRunAlone(statements);
    const done = new Promise<void>((settle) => {
      this.#waiting.push({ statements, isTransaction, isAlone, bytes, settle });
    });
    this.#running ??= this.#run();
    return { number: this.#number, done };
  }

  /** Resolves once the queue is empty, or after `timeoutMs`. Any writes still queued then are dropped. */
  async close(timeoutMs: number): Promise<void> {
    if (this.#running === null) return;
    this.#endsMs = this.#options.clock.nowMs() + timeoutMs;
    await new Promise<void>((resolve) => {
      const timer = this.#options.clock.setTimer(timeoutMs, resolve);
      void this.#running?.then(resolve).finally(() => timer.cancel());
    });
    const statements = this.#statements;
    if (statements > 0) {
      this.#options.logger.log("error", "Dropped queued writes because this node is stopping.", {
        statements,
      });
    }
  }

  async #run(): Promise<void> {
    while (this.#waiting.length > 0 && !this.#isEnding()) {
      const batch = this.#take();
      await this.#execute(batch);
      for (const { settle, bytes, statements } of batch) {
        this.#statements -= statements.length;
        this.#bytes -= bytes;
        settle();
      }
    }
    // Clear this synchronously: a write added after the loop ends must start a new run.
    this.#running = null;
  }

  #isEnding(): boolean {
    return this.#options.clock.nowMs() >= this.#endsMs;
  }

  #take(): readonly QueuedWrite[] {
    let [count, statements, bytes] = [0, 0, 0];
    for (const write of this.#waiting) {
      statements += write.statements.length;
      bytes += write.bytes;
      const isTooLarge = statements > BATCH_STATEMENTS || bytes > BATCH_BYTES;
      if (count > 0 && (isTooLarge || write.isAlone)) break;
      count += 1;
      if (write.isAlone) break;
    }
    return this.#waiting.splice(0, count);
  }

  async #execute(batch: readonly QueuedWrite[]): Promise<void> {
    const statements = batch.flatMap((write) => write.statements);
    if (statements.length === 0) return;
    try {
      await this.#write(
        statements,
        batch.some(({ isTransaction }) => isTransaction),
      );
    } catch (error) {
      // A single bad write may have caused the refusal. Retry the writes one by one, so that the others are not dropped with it.
      if (batch.length > 1 && isTrivetError(error) && errorTraits(error.code).outcome === "refused") {
        for (const write of batch) await this.#execute([write]);
        return;
      }
      // mark: api: queued writes are given up
      const fields = { statements: statements.length, reason: messageOf(error) };
      this.#options.logger.log("error", "Dropped queued writes after an error.", fields);
    }
  }

  async #write(statements: readonly SqlStatement[], transaction: boolean): Promise<void> {
    const { sql, clock } = this.#options;
    let mayBeApplied = false;
    await retry({ clock }, RETRY_MS, async () => {
      const timeoutMs = Math.max(1, Math.min(ATTEMPT_MS, this.#endsMs - clock.nowMs()));
      try {
        this.#session ??= { id: await sql.openSession({ timeoutMs }), sequence: 0 };
        const { id, sequence } = this.#session;
        const session = { id, sequence: sequence + 1 };
        const results = await sql.execute(statements, { transaction, session, timeoutMs });
        this.#session.sequence += 1;
        this.#logFailures(results, transaction);
        return null;
      } catch (error) {
        const code = isTrivetError(error) ? error.code : "internal";
        const traits = errorTraits(code);
        const isExpired = code === "session-expired" && !mayBeApplied;
        if ((traits.retry === undefined && !isExpired) || this.#isEnding()) {
          // Drop the session. Otherwise the next batch would reuse this sequence number, and be mistaken for a retry.
          this.#session = null;
          throw mayBeApplied ? outcomeUnknown(error) : error;
        }
        if (isExpired) this.#session = null;
        mayBeApplied ||= this.#session !== null && traits.outcome === "unknown";
        return AGAIN;
      }
    });
  }

  #logFailures(results: CommandResult, transaction: boolean): void {
    const failures = results.filter((result) => result.kind === "error");
    const [first] = failures;
    if (first === undefined) return;
    const fields = { statements: failures.length, code: first.code };
    const message = transaction
      ? "A queued transaction failed and was rolled back."
      : "Some queued statements failed.";
    this.#options.logger.log("warn", message, fields);
  }
}

/** Wraps the last attempt's error when an earlier attempt may have been applied. Unwrapped, it could suggest that nothing was written. */
function outcomeUnknown(cause: unknown): TrivetError {
  const message = `The queued writes may or may not have been applied: ${messageOf(cause)}`;
  return new TrivetError("outcome-unknown", message, { cause });
}
