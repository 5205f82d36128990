import type { Clock } from "../clock.ts";
import type { Logger } from "../logger.ts";
import type { Random } from "../random.ts";
import type { Scope } from "./scope.ts";

/**
 * What every long-lived part gets from its owner. A part's options extend this, so an owner passes `{ ...context, more }` and does not copy
 * the fields. The simulator runs the real code by passing its own context.
 */
export interface Context {
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
  readonly random: Random;
}
