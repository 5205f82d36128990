import { readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { type Test, t } from "tap";
import { mergedSource } from "../../run/merged-source.ts";
import { hasFailed, runFiles, summarize } from "../../run/run-files.ts";

const TAP = `import { t } from "${import.meta.resolve("tap")}";`;

/** Runs test files with these sources, by name. */
async function run(t: Test, sources: Readonly<Record<string, string>>) {
  const directory = t.testdir();
  const files = Object.entries(sources).map(([name, source]) => {
    const path = join(directory, `${name}.mjs`);
    writeFileSync(path, source);
    return { name, path };
  });
  const printed: string[] = [];
  const results = await runFiles(files, {
    jobs: 2,
    timeoutSeconds: 120,
    env: {},
    outputDirectory: directory,
    isVerbose: false,
    print: (text) => printed.push(text),
  });
  const output = [...printed, summarize(results, 0)].join("\n");
  return { hasPassed: !results.some(hasFailed), directory, output };
}

t.test("runFiles() sums up files that pass, with the reasons of skipped tests and any warning", async (t) => {
  const { hasPassed, output } = await run(t, {
    good: `${TAP}
      t.test("story", async (t) => { t.pass("quiet"); t.comment("quiet"); console.error("a warning"); });
      t.test("skipped", { skip: "needs root" }, () => {});
      t.test("gives up", async (t) => t.plan(0, "needs curl"));`,
    absent: `${TAP} t.plan(0, "needs Wine");`,
  });
  t.ok(hasPassed);
  t.match(
    output,
    "SKIP absent: needs Wine\nSKIP good: needs curl\nSKIP good: needs root\nSTDERR good: a warning",
  );
  t.match(output, "Assertions: 1 passed, 0 failed, 3 skipped\nFiles: 2 passed, 0 failed");
  t.notMatch(output, "quiet");
});

t.test("runFiles() prints a failed assertion with its test, comments, diff and place", async (t) => {
  const { hasPassed, output } = await run(t, {
    wrong: `${TAP}
      t.test("story", async (t) => { t.comment("seed 7"); t.strictSame({ rows: 1 }, { rows: 2 }, "rows"); });
      t.test("throws", async () => { throw new Error("no leader"); });`,
  });
  t.notOk(hasPassed);
  t.match(output, "FAIL wrong: 2 of 2 assertions failed");
  t.match(output, /Subtest: story\s+# seed 7\s+not ok 1 - rows.*- +"rows": 2.*wrong\.mjs:2/s);
  t.match(output, /Subtest: throws\s+not ok 1 - no leader/);
});

t.test("runFiles() fails a file that crashes or ends early", async (t) => {
  const { hasPassed, output } = await run(t, {
    unloadable: `throw new Error("cannot load");`,
    killed: `${TAP} t.test("last words", async (t) => { t.pass(); setTimeout(() => process.kill(process.pid, "SIGKILL"), 50); await new Promise(() => {}); });`,
    silent: "",
    truncated: `console.log("TAP version 14\\nok 1 - fine");`,
    late: `console.log("TAP version 14\\nok 1 - fine\\n1..1"); process.exitCode = 3;`,
  });
  t.notOk(hasPassed);
  t.match(output, /FAIL unloadable: exited with code 1.*Error: cannot load/s);
  t.match(output, /FAIL killed: killed by SIGKILL.*\s+.*Subtest: last words/);
  t.match(output, "FAIL silent: its report is incomplete");
  t.match(output, "FAIL truncated: its report is incomplete");
  t.match(output, "FAIL late: exited with code 3");
  t.match(output, "Files: 0 passed, 5 failed");
});

t.test("runFiles() fails a file that has an error after its report has ended", async (t) => {
  const ended = `${TAP} t.pass(); t.end();`;
  const { output } = await run(t, {
    lost: `${ended} t.test("never runs", async () => {});`,
    thrown: `${ended} setTimeout(() => { throw new Error("too late"); }, 50);`,
  });
  t.match(output, /FAIL lost: exited with code 1.*subtest after parent test end/s);
  t.match(output, /FAIL thrown: exited with code 1.*too late/s);
});

t.test("a test's directory outlives its teardown, even if the test made the directory first", async (t) => {
  const { output } = await run(t, {
    tidy: `${TAP} import { readdirSync } from "node:fs";
      const use = (t) => { const directory = t.testdir(); t.teardown(() => readdirSync(directory)); t.pass(); };
      use(t);
      t.test("outer", async (t) => { use(t); await t.test("inner", async (t) => use(t)); });`,
  });
  t.match(output, "Assertions: 3 passed, 0 failed, 0 skipped\nFiles: 1 passed");
});

t.test("a merged file runs the tests of a file that loads slowly, after one with a teardown", async (t) => {
  const test = `t.test("one", async (t) => t.pass());`;
  const directory = t.testdir({
    "first.mjs": `${TAP} t.teardown(() => {}); ${test}`,
    "slow.mjs": `${TAP} await new Promise((resolve) => setTimeout(resolve, 500)); ${test}`,
  });
  const merged = mergedSource(readdirSync(directory).map((name) => join(directory, name)));
  await t.test("both tests run", async (t) => {
    t.match((await run(t, { merged })).output, "Assertions: 2 passed, 0 failed, 0 skipped\nFiles: 1 passed");
  });
});

t.test("runFiles() ends a file at its own timeout, even if its event loop is blocked", async (t) => {
  const { hasPassed, output } = await run(t, {
    waiting: `${TAP} t.test("for ever", () => new Promise(() => { t.setTimeout(500); setInterval(() => {}, 1000); }));`,
    blocked: `${TAP} t.setTimeout(500); Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);`,
  });
  t.notOk(hasPassed);
  t.match(output, /FAIL waiting: .*\s+.*Subtest: for ever\s+not ok 1 - timeout!/);
  t.match(output, /FAIL blocked: timed out \(\d\d? s\)/);
});

t.test("runFiles() keeps the logs of a file only if it fails", async (t) => {
  const source = (assertion: string) =>
    `${TAP} (await import("node:fs")).mkdirSync(process.env.TEST_LOGS); t.${assertion}();`;
  const { directory, output } = await run(t, { good: source("pass"), bad: source("fail") });
  t.strictSame(
    readdirSync(directory).filter((name) => name.endsWith(".logs")),
    ["bad.logs"],
  );
  t.match(output, `logs: ${join(directory, "bad.logs")}`);
});
