import type { Scope, Task } from "../../platform/async/scope.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { type Clock, pause } from "../../platform/clock.ts";
import { RateLimiter } from "../../platform/limits/rate-limiter.ts";
import {
  type LogFields,
  type Logger,
  type LogLevel,
  REFUSED_REQUEST,
  REJECTED_LOGIN,
} from "../../platform/logger.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import type { StreamService } from "../datastore/stream-service.ts";
import { AUDIT_TOPIC } from "../store/data/stream.ts";

/** The number of events that wait in memory while the cluster cannot store them. Later ones are only logged and counted. */
const WAITING_MAX = 1_000;
const BATCH_MAX = 50;
const FIELD_LENGTH_MAX = 500;
const REJECTED_RATE = { burst: 5, intervalMs: 60_000 };
const RETRY_MS = 2_000;
const TIMEOUT_MS = 10_000;
/** How long a stopping agent tries to store its last events. */
const STOP_MS = 500;

/** A logger that also appends each audit line to the stream, as JSON on `AUDIT_TOPIC`. From there it reaches head office. */
export class AuditTrail implements Logger {
  readonly #logger: Logger;
  readonly #clock: Clock;
  readonly #node: string;
  readonly #limiter: RateLimiter;
  readonly #waiting: Buffer[] = [];
  #dropped = 0;
  /**
   * The rejections that are not reported yet: their number, and the fields of the last one. They are kept apart by message and by verified
   * caller, so that nobody's attempts hide another's.
   */
  readonly #rejected = new Map<
    string,
    { readonly message: string; readonly fields: LogFields; readonly count: number }
  >();
  #task: Task | null = null;

  constructor(logger: Logger, clock: Clock, node: string) {
    this.#logger = logger;
    this.#clock = clock;
    this.#node = node;
    this.#limiter = new RateLimiter(clock, REJECTED_RATE);
  }

  log(level: LogLevel, message: string, fields: LogFields = {}): void {
    if (level !== "audit") this.#logger.log(level, message, fields);
    else if (message !== REJECTED_LOGIN && message !== REFUSED_REQUEST) this.#record(message, fields);
    else {
      const key = `${message} ${fields["who"]}`;
      this.#rejected.set(key, { message, fields, count: (this.#rejected.get(key)?.count ?? 0) + 1 });
      this.#reportRejected();
    }
  }

  /** Appends the events to `stream` until `scope` closes. An event may be appended twice if the response to a write is lost. */
  start(scope: Scope, stream: Pick<StreamService, "step">): void {
    const turns = new Semaphore(1);
    const append = () => turns.run(() => this.#append(stream));
    this.#task = scope.every(REJECTED_RATE.intervalMs, append, RETRY_MS);
    scope.defer(() => Promise.race([append(), pause(this.#clock, STOP_MS)]));
  }

  #reportRejected(): void {
    for (const [key, { message, fields, count }] of this.#rejected) {
      if (!this.#limiter.allows(key)) continue;
      this.#record(message, { ...fields, count });
      this.#rejected.delete(key);
    }
  }

  #record(message: string, fields: LogFields): void {
    this.#logger.log("audit", message, fields);
    const event = { event: message.replace(/^Audit: |\.$/g, ""), node: this.#node, at: this.#clock.wallMs() };
    if (this.#waiting.length >= WAITING_MAX) this.#dropped++;
    else this.#waiting.push(Buffer.from(JSON.stringify({ ...event, ...fields }, shorten)));
    this.#task?.wake();
  }

  /** Resolves with the delay until the next attempt if this one has failed. */
  async #append(stream: Pick<StreamService, "step">): Promise<number | undefined> {
    this.#reportRejected();
    try {
      while (this.#waiting.length > 0) {
        const messages = this.#waiting
          .slice(0, BATCH_MAX)
          .map((payload) => ({ topic: AUDIT_TOPIC, payload, details: new Uint8Array(), isRetained: false }));
        await stream.step({ kind: "commit", reader: null, messages }, { timeoutMs: TIMEOUT_MS });
        this.#waiting.splice(0, messages.length);
        if (this.#dropped > 0) this.#record("Audit: events left out.", { count: this.#dropped });
        this.#dropped = 0;
      }
      return undefined;
    } catch (reason) {
      this.#logger.log(isTrivetError(reason) ? "debug" : "error", "Cannot store audit events yet.", {
        reason,
      });
      return RETRY_MS;
    }
  }
}

function shorten(_name: string, value: unknown): unknown {
  return typeof value === "string" || value instanceof Error
    ? messageOf(value).slice(0, FIELD_LENGTH_MAX)
    : value;
}
