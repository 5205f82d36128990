import type { Test } from "tap";
import type { Context } from "../../agent/platform/async/context.ts";
import { Scope } from "../../agent/platform/async/scope.ts";
import { type Clock, systemClock } from "../../agent/platform/clock.ts";
import { testRandom } from "./test-random.ts";

/** A scope for a part under test. By default, an error of a task or a cleanup is uncaught, which fails the test. */
export function testScope(clock: Clock = systemClock, onFailed: (error: unknown) => void = raise): Scope {
  return new Scope(clock, onFailed);
}

/** A `testScope` that closes when the test ends. */
export function scopeFor(t: Pick<Test, "teardown">, clock: Clock = systemClock): Scope {
  const scope = testScope(clock);
  t.teardown(() => scope.close());
  return scope;
}

/** A context on the clock of `scope`, with a logger that discards everything. */
export function testContext(scope: Scope = testScope()): Context {
  return { scope, clock: scope.clock, logger: { log: () => undefined }, random: testRandom };
}

function raise(error: unknown): void {
  void Promise.reject(error);
}
