import type { Context } from "../../platform/async/context.ts";
import { RateLimiter } from "../../platform/limits/rate-limiter.ts";

/** Logs at most one line a minute about each subject, because a site repeats whatever has failed. */
export class Warnings {
  readonly #logger: Context["logger"];
  readonly #limiter: RateLimiter;

  constructor({ clock, logger }: Pick<Context, "clock" | "logger">) {
    this.#logger = logger;
    this.#limiter = new RateLimiter(clock, { burst: 1, intervalMs: 60_000 });
  }

  /** Returns true at most once a minute for each subject. */
  allows(subject: string): boolean {
    return this.#limiter.allows(subject);
  }

  warn(subject: string, message: string, fields: Readonly<Record<string, unknown>>): void {
    if (this.allows(subject)) this.#logger.log("warn", message, fields);
  }
}
