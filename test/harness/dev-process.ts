import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import type { Test } from "tap";
import { BUNDLE } from "./bundle.ts";
import { DEADLINE_MS } from "./until.ts";

/** `trivet dev` without a terminal, read line by line. */
export class DevProcess {
  readonly child: ChildProcess;
  readonly #lines: string[] = [];
  readonly #stderr: string[] = [];
  #wake: () => void = () => undefined;

  /** `enter` is a command prefix to run it under. `trivet` is the command itself. */
  constructor(
    t: Test,
    args: readonly string[],
    enter: readonly string[] = [],
    env = process.env,
    trivet = [process.execPath, BUNDLE],
  ) {
    const [program = "", ...rest] = [...enter, ...trivet, "dev", ...args];
    this.child = spawn(program, rest, { stdio: ["ignore", "pipe", "pipe"], env });
    const { stdout, stderr } = this.child;
    if (stdout === null || stderr === null) throw new Error("pipes were asked for");
    createInterface({ input: stdout }).on("line", (line) => {
      this.#lines.push(line);
      this.#wake();
    });
    createInterface({ input: stderr }).on("line", (line) => this.#stderr.push(line));
    this.child.once("close", () => this.#wake());
    t.teardown(async () => {
      if (this.child.exitCode === null && this.child.signalCode === null) await this.end("SIGKILL");
    });
  }

  /** Removes lines up to the first that matches, and resolves with what it captured. */
  async line(pattern: RegExp): Promise<RegExpExecArray> {
    const deadline = AbortSignal.timeout(DEADLINE_MS);
    deadline.addEventListener("abort", () => this.#wake());
    for (;;) {
      for (let line = this.#lines.shift(); line !== undefined; line = this.#lines.shift()) {
        const match = pattern.exec(line);
        if (match) return match;
      }
      if (this.child.exitCode !== null || this.child.signalCode !== null || deadline.aborted) {
        throw new Error(`no line ${pattern}; stderr: ${this.#stderr.join("\n")}`);
      }
      await new Promise<void>((resolve) => {
        this.#wake = resolve;
      });
    }
  }

  async end(signal: NodeJS.Signals): Promise<number | null> {
    this.child.kill(signal);
    await once(this.child, "close");
    return this.child.exitCode;
  }
}
