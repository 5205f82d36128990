import asyncHooks from "node:async_hooks";
import { syncBuiltinESMExports } from "node:module";
import { isDeepStrictEqual } from "node:util";

/**
 * Loaded first in the process of each test file. It switches off what tap does at a high cost and no test needs, runs
 * teardowns before a test's directory is removed, and makes a late error fail the file.
 *
 * tap tracks which test each promise belongs to, which takes most of the time of a test with many promises. An uncaught error fails its
 * file without that, too.
 */
const disabledHook = { enable: () => disabledHook, disable: () => disabledHook };
Object.assign(asyncHooks, { createHook: () => disabledHook });
syncBuiltinESMExports();

// Threads and child processes must not load this file.
delete process.env["NODE_OPTIONS"];
// `t.spawn()` would record the coverage of its child and all descendants, which slows the start of every agent.
process.env["_TAPJS_PROCESSINFO_COVERAGE_"] = "0";

// tap compares buffers byte by byte in JavaScript. Let Node compare first, and give tap only values that differ, for its diff.
// This must be the copy that tap uses, so package.json does not name a version of its own.
const { Assertions } = await import("@tapjs/asserts");
const { strictSame } = Assertions.prototype;
Object.assign(Assertions.prototype, {
  strictSame(this: InstanceType<typeof Assertions>, found: unknown, wanted: unknown, ...message: []) {
    const isSame = isDeepStrictEqual(found, wanted);
    return strictSame.call(this, isSame || found, isSame || wanted, ...message);
  },
});

// tap cleans up in the order in which a test first calls `t.testdir()` and `t.teardown()`, so it may remove the directory of an agent that
// is still writing. An empty first teardown puts all teardowns first. Unlike `teardown`, its alias `after` does not end the root test early.
const { t } = await import("tap");
t.after(() => undefined);
t.beforeEach((t) => t.after(() => undefined));

// tap only prints an error that comes after the end of its report, and exits with 0.
process.on("exit", () => {
  if (t.results?.ok === false) process.exitCode ||= 1;
});
