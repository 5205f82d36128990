import { Readable } from "node:stream";
import { text } from "node:stream/consumers";
import t from "tap";
import { type ProgramOptions, runProgram } from "../../../agent/platform/process/run-program.ts";

function runShell(script: string, options: Partial<ProgramOptions> = {}): Promise<string> {
  return runProgram("/bin/sh", ["-c", script], { timeoutMs: 60_000, ...options });
}

t.test("runProgram() passes the input, the directory and the environment", async (t) => {
  const options = { input: "é\n", cwd: "/", env: { WORD: "tea" } };
  t.equal(await runShell('read line; echo "$line $PWD $WORD"', options), "é / tea\n");
  t.equal(await runShell("cat", { input: Readable.from(["a", "b"]) }), "ab");
  t.equal(await runShell("cat"), "");
});

t.test("runProgram() accepts a program that leaves its input unread", async (t) => {
  t.equal(await runShell("echo done", { input: "x".repeat(4_000_000) }), "done\n");
});

t.test("runProgram() says which program has failed and why, without its arguments", async (t) => {
  await t.rejects(runShell("echo out; echo bad >&2; exit 3"), {
    code: "failed",
    message: /^sh failed: bad$/,
    exitCode: 3,
    stdout: "out\n",
  });
  await t.rejects(runShell("exit 4"), { message: /^sh failed: exit code 4$/ });
  await t.rejects(runShell("kill -9 $$"), { message: /^sh failed: SIGKILL$/ });
  await t.rejects(runShell("secret\0"), { message: /^sh failed: it cannot be started \(\w+\)$/ });
  await t.rejects(runProgram("trivet-none", [], { timeoutMs: null }), {
    kind: "missing",
    message: "trivet-none failed: it is not installed",
  });
  await t.rejects(runShell("true", { cwd: "/trivet-none" }), {
    kind: "failed",
    message: "sh failed: its directory /trivet-none does not exist",
  });
});

t.test("runProgram() keeps its deadline although a grandchild holds the output open", async (t) => {
  const script = "while echo waiting; do sleep 1; done & wait";
  await t.rejects(runShell(script, { timeoutMs: 100 }), { kind: "timeout", message: /after 0.1 s$/ });
});

t.test("runProgram() bounds both outputs", async (t) => {
  await t.rejects(runShell("exec cat /dev/zero"), { message: /exceeds the limit of 32 MiB$/ });
  const error = await runShell("seq 100000 >&2; exit 1").catch((error) => error);
  t.equal(error.stderr.length, 64 * 1024);
  t.match(error.stderr, /\n100000\n$/);
});

t.test("runProgram() blames the input if that breaks off and the program fails", async (t) => {
  const input = new Readable({ read: () => input.destroy(new Error("the upload broke")) });
  await t.rejects(runShell("cat; echo truncated >&2; exit 1", { input }), {
    message: "sh failed: the upload broke",
  });
});

t.test("runProgram() lets an aborted program clean up, and rejects with the signal's reason", async (t) => {
  const stop = new AbortController();
  let printed = "";
  const consume = async (output: Readable): Promise<void> => {
    for await (const piece of output) {
      printed += piece;
      stop.abort(new Error("enough"));
    }
  };
  const script = "trap 'echo clean; exit' TERM; echo ready; while :; do sleep 0.1; done";
  await t.rejects(runShell(script, { signal: stop.signal, consume }), {
    message: "enough",
  });
  t.equal(printed, "ready\nclean\n");
  await t.rejects(runShell("true", { signal: stop.signal }), { message: "enough" });
});

t.test("runProgram() keeps the output for a consumer that starts late", async (t) => {
  let printed = "";
  const consume = async (output: Readable): Promise<void> => {
    await runShell("sleep 0.2");
    printed = await text(output);
  };
  await runShell("echo early", { consume });
  t.equal(printed, "early\n");
});

t.test("runProgram() stops the program if the consumer rejects", async (t) => {
  const consume = (): Promise<void> => Promise.reject(new Error("the disk is full"));
  await t.rejects(runShell("exec cat /dev/zero", { consume }), { message: "the disk is full" });
});
