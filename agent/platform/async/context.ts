import type { Clock } from "../clock.ts";
import type { Logger } from "../logger.ts";
import type { Random } from "../random.ts";
import type { Scope } from "./scope.ts";

/**
 * The dependencies that every long-lived component gets from its owner. A component's options extend this interface, so the owner can pass
 * `{ ...context, more }` without listing the fields. The simulator runs the real code by passing its own context.
 */
export interface Context {
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
  readonly random: Random;
}

/** Returns the context for a new part of `owner`. The part gets a child scope, so parts stop in the reverse order of these calls. */
export function childContext({ scope, clock, logger, random }: Context): Context {
  return { scope: scope.child(), clock, logger, random };
}
