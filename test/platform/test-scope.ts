import { Scope } from "../../agent/platform/async/scope.ts";
import { type Clock, systemClock } from "../../agent/platform/clock.ts";

/** A scope for a part under test. By default, an error of a task or a cleanup is uncaught, which fails the test. */
export function testScope(clock: Clock = systemClock, onFailed: (error: unknown) => void = raise): Scope {
  return new Scope(clock, onFailed);
}

function raise(error: unknown): void {
  void Promise.reject(error);
}
