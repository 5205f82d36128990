import { setImmediate as settle } from "node:timers/promises";
import t from "tap";
import { AGAIN, Backoff, retry } from "../../../agent/platform/async/retry.ts";
import { Scope } from "../../../agent/platform/async/scope.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

function setUp() {
  const clock = new ManualClock();
  const errors: unknown[] = [];
  const events: unknown[] = [];
  const scope = new Scope(clock, (error) => errors.push(error));
  const note = (event: unknown) => (): void => void events.push(event);
  const noteTime = (): void => void events.push(clock.nowMs());
  return { clock, errors, events, scope, note, noteTime };
}

function gate(): { readonly opened: Promise<void>; readonly open: () => void } {
  let open = (): void => undefined;
  const opened = new Promise<void>((resolve) => {
    open = resolve;
  });
  return { opened, open };
}

t.test("close() aborts, then runs cleanups and closes children, the newest first, at once", async (t) => {
  const { scope, events, note } = setUp();
  scope.defer(note("first"));
  scope.child().defer(note("child"));
  scope.defer(note("last"));
  scope.signal.addEventListener("abort", note("abort"));
  void scope.close();
  void scope.close();
  t.strictSame(events, ["abort", "last", "child", "first"]);
  t.match(scope.signal.reason, { code: "stopping" });
});

t.test("close() keeps an older child running until a newer one has closed", async (t) => {
  const { scope, clock, events, note } = setUp();
  const bus = scope.child();
  const api = scope.child();
  const drained = gate();
  bus.every(100, note("tick"));
  api.defer(() => drained.opened);
  const closed = Promise.all([scope.close(), scope.close().then(note("closed"))]);
  await settle();
  clock.advance(100);
  t.strictSame([api.isClosed, bus.isClosed, events], [true, false, ["tick"]]);
  drained.open();
  await closed;
  t.strictSame([bus.isClosed, clock.timers], [true, 0]);
});

t.test("close() waits for a child that is closing already, and skips no cleanup", async (t) => {
  const { scope, events, note } = setUp();
  scope.defer(note("parent"));
  const done = scope.child();
  const slow = scope.child();
  const ended = gate();
  slow.defer(() => ended.opened.then(note("slow")));
  void done.close();
  void slow.close();
  const closed = scope.close();
  ended.open();
  await closed;
  t.strictSame(events, ["slow", "parent"]);
});

t.test("close() reports failed cleanups and runs the others", async (t) => {
  const { scope, errors, events, note } = setUp();
  scope.defer(note("ran"));
  scope.defer(() => Promise.reject("rejected"));
  scope.defer(() => JSON.parse(""));
  await scope.close();
  t.match(errors, [SyntaxError, "rejected"]);
  t.strictSame(events, ["ran"]);
});

t.test("a closed scope starts nothing, and cleans up at once", async (t) => {
  const { scope, clock, events, note } = setUp();
  await scope.close();
  scope.timeout().set(0, note("timer"));
  scope.every(1, note("task")).wake();
  scope.defer(note("cleanup"));
  clock.advance(10);
  t.strictSame([events, scope.child().isClosed, clock.timers], [["cleanup"], true, 0]);
});

t.test("timeout() keeps one callback: the last, or with setIfSooner() the earliest", async (t) => {
  const { scope, clock, events, note } = setUp();
  const timeout = scope.timeout();
  timeout.set(10, note("replaced"));
  timeout.set(30, note("overtaken"));
  timeout.setIfSooner(20, () => events.push(clock.nowMs(), timeout.isSet));
  timeout.setIfSooner(20, note("no sooner"));
  t.ok(timeout.isSet);
  clock.advance(100);
  timeout.set(10, note("closed"));
  await scope.close();
  t.strictSame([events, timeout.isSet, clock.timers], [[20, false], false, 0]);
});

t.test("every() runs tasks that began at different times on the same tick", async (t) => {
  const { scope, clock, events, noteTime } = setUp();
  clock.advance(700);
  scope.every(1_000, noteTime);
  clock.advance(600);
  scope.every(1_000, noteTime);
  clock.advance(2_000);
  t.strictSame(events, [2_000, 2_000, 3_000, 3_000]);
});

t.test("every() waits firstMs, then as long as a run returns, or else the interval", async (t) => {
  const { scope, clock, events } = setUp();
  scope.every(100, () => (events.push(clock.nowMs()) === 1 ? 7 : undefined), 5);
  clock.advance(200);
  scope.every(100, () => void events.push("now"), "now");
  t.strictSame(events, [5, 12, 112, "now"]);
});

t.test("wake() starts one run soon, and never during another", async (t) => {
  const { scope, clock, events, noteTime } = setUp();
  const ended = gate();
  const task = scope.every(100, () => {
    noteTime();
    return ended.opened;
  });
  task.wake();
  task.wake();
  t.strictSame(events, []);
  clock.advance(500);
  task.wake();
  task.wake();
  clock.advance(100);
  ended.open();
  await task.idle();
  clock.advance(0);
  await task.idle();
  clock.advance(150);
  t.strictSame(events, [0, 600, 700]);
});

t.test("a failed task is reported and goes on; after close() its error is dropped", async (t) => {
  const { scope, clock, errors } = setUp();
  scope.every(100, () => JSON.parse(""));
  clock.advance(200);
  const own: unknown[] = [];
  scope.child((error) => own.push(error)).spawn(Promise.reject("own"));
  await settle();
  scope.spawn(Promise.reject("late"));
  await scope.close();
  t.strictSame([errors.length, own], [2, ["own"]]);
});

t.test("retry() backs off until an attempt has a result, fails, or the scope closes", async (t) => {
  const { scope, clock, events } = setUp();
  const backoff = new Backoff(10, 20, { float: () => 0, bytes: (length) => new Uint8Array(length) });
  const result = retry(scope, backoff, async () => (events.push(clock.nowMs()) < 4 ? AGAIN : "done"));
  for (let step = 0; step < 5; step++) {
    await settle();
    clock.advance(10);
  }
  t.equal(await result, "done");
  t.strictSame(events, [0, 10, 30, 50]);
  await t.rejects(
    retry(scope, 10, async () => JSON.parse("")),
    SyntaxError,
  );
  const endless = retry(scope, 10, async () => AGAIN);
  void scope.close();
  await t.rejects(endless, { code: "stopping" });
});
