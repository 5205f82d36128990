import { type ChildProcess, spawn } from "node:child_process";
import { appendFileSync, renameSync, statSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import type { Scope, Task, Timeout } from "../../platform/async/scope.ts";
import { readStatus } from "./dev-plan.ts";

const POLL_EVERY_MS = 250;
/** The polling interval during an election. */
const POLL_SOON_MS = 5;
const WATCH_MS = 5_000;
const RESTART_MS_MIN = 250;
const RESTART_MS_MAX = 10_000;
/** A process that ran at least this long is restarted with the minimum delay. */
const HEALTHY_MS = 10_000;
const LOG_BYTES_MAX = 1024 * 1024;
/** Matches output that may explain a failed exit: a CLI error, an error in the log or an uncaught exception. */
const ERROR_LINE = /^(?:trivet: |(?:\S+Z )?error |\w*Error: )/;

export interface DevNodeView {
  readonly name: string;
  readonly api: string;
  /** `failed` means that the agent exited before it ever served a request. A failed agent is not restarted. */
  readonly state: "new" | "starting" | "up" | "down" | "killed" | "failed" | "stopped";
  readonly pid: number | undefined;
  /** The latest status, or undefined if the node is down or not responding. */
  readonly status: AgentStatus | undefined;
  /** Why the node is not up. Empty if it is up. */
  readonly reason: string;
}

interface DevNodeOptions {
  readonly scope: Scope;
  readonly name: string;
  readonly api: string;
  /** The program followed by its arguments. */
  readonly command: readonly string[];
  /** The directory for `<name>.log`. */
  readonly directory: string;
  readonly onChange: () => void;
  /** Connects or disconnects the network link of a simulated box. */
  readonly setCable?: (state: "up" | "down") => void;
}

/**
 * Supervises one agent process as systemd would, and restarts it with exponential backoff whenever it exits. Also writes the agent's output
 * to a log file, and polls the agent's API for its status.
 */
export class DevNode {
  readonly #options: DevNodeOptions;
  readonly #restart: Timeout;
  readonly #polling: Task;
  #child: ChildProcess | undefined;
  #view: DevNodeView;
  #startedMs = 0;
  #restartMs = RESTART_MS_MIN;
  #lastError = "";
  /** True after `killOrStart` has killed the process. It is then not restarted automatically. */
  #isKilled = false;
  #hasServed = false;
  #watchEndMs = 0;

  constructor(options: DevNodeOptions) {
    const { name, api, scope } = options;
    this.#options = options;
    this.#restart = scope.timeout();
    this.#polling = scope.every(POLL_EVERY_MS, () => this.#poll());
    this.#view = { name, api, state: "new", pid: undefined, status: undefined, reason: "" };
  }

  get view(): DevNodeView {
    return this.#view;
  }

  /** Kills the process with SIGKILL to simulate a power cut, or starts it if it is down. */
  killOrStart(): void {
    this.#isKilled = true;
    if (this.#child) {
      this.#options.setCable?.("down");
      this.#child.kill("SIGKILL");
    } else this.start();
  }

  /** Polls rapidly for a few seconds, because an election is shorter than the normal polling interval. */
  watch(): void {
    this.#watchEndMs = performance.now() + WATCH_MS;
    this.#polling.wake();
  }

  start(): void {
    this.#restart.cancel();
    this.#isKilled = false;
    this.#options.setCable?.("up");
    this.#startedMs = performance.now();
    this.#lastError = "";
    // The agent gets its own process group, so Ctrl-C reaches only `trivet dev`, which then stops the nodes. The IPC channel lets the agent
    // notice if `trivet dev` dies first.
    const [program = "", ...args] = this.#options.command;
    const child = spawn(program, args, {
      detached: true,
      windowsHide: true,
      // Drop the `TRIVET_*` variables, because they are meant for a real agent on this machine, not for a dev node.
      env: Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("TRIVET_"))),
      stdio: ["ignore", "pipe", "pipe", "ipc"],
    });
    this.#child = child;
    for (const stream of [child.stdout, child.stderr]) {
      if (stream) createInterface({ input: stream }).on("line", (line) => this.#onLine(line));
    }
    child.once("error", (error) => this.#onLine(error.message));
    child.once("close", (code, signal) =>
      this.#onEnd(signal ? `killed by ${signal}` : `exited with code ${code}`, signal === null),
    );
    this.#change({ state: "starting", pid: child.pid, status: undefined, reason: "starting" });
    this.#polling.wake();
  }

  /** Asks the process to stop, and kills it after `deadlineMs`. Resolves when it has exited. The scope must already be closing. */
  async stop(deadlineMs: number): Promise<void> {
    const child = this.#child;
    if (child) {
      const killer = setTimeout(() => child.kill("SIGKILL"), deadlineMs);
      await new Promise<void>((resolve) => {
        child.once("close", () => resolve());
        if (child.pid === undefined || child.exitCode !== null || child.signalCode !== null) return;
        // Windows has no graceful signal, so send a message instead. If sending fails, the process is already ending.
        if (process.platform === "win32") child.send("stop", () => undefined);
        // Signal the whole process group, because with Kubernetes the agent runs inside a wrapper process.
        else process.kill(-child.pid, "SIGTERM");
      });
      clearTimeout(killer);
    }
    this.#exited("stopped", "");
  }

  #onLine(line: string): void {
    appendToLog(join(this.#options.directory, `${this.#view.name}.log`), `${line}\n`);
    if (ERROR_LINE.test(line)) this.#lastError = line;
  }

  /**
   * Handles the end of the process. `byItself` is false if a signal killed it. An agent that exits by itself before serving any request is
   * not restarted, because it would only fail again.
   */
  #onEnd(how: string, byItself: boolean): void {
    this.#child = undefined;
    this.#options.setCable?.("down");
    if (this.#options.scope.isClosed) return;
    const reason = this.#lastError === "" ? how : `${how}: ${this.#lastError}`;
    if (byItself && !this.#hasServed) this.#exited("failed", reason);
    else if (this.#isKilled) this.#exited("killed", "");
    else this.#restartLater(reason);
  }

  #restartLater(reason: string): void {
    const isHealthy = performance.now() - this.#startedMs >= HEALTHY_MS;
    const delayMs = isHealthy ? RESTART_MS_MIN : this.#restartMs;
    this.#restartMs = Math.min(delayMs * 2, RESTART_MS_MAX);
    this.#exited("down", `${reason}; restarting in ${delayMs} ms`);
    this.#restart.set(delayMs, () => this.start());
  }

  /** Fetches the agent's status and updates the view. Returns the delay until the next poll. */
  async #poll(): Promise<number> {
    const child = this.#child;
    const status = child && (await readStatus(this.#view.api).catch(() => undefined));
    if (!child || this.#child !== child || this.#options.scope.isClosed) return POLL_EVERY_MS;
    this.#hasServed ||= status !== undefined;
    // If the poll fails, a starting node stays "starting". A node that was up loses its old status, and is shown as not responding.
    if (status !== undefined || this.#view.state === "up")
      this.#change({ state: "up", pid: child.pid, status, reason: status ? "" : "is not responding" });
    return performance.now() < this.#watchEndMs ? POLL_SOON_MS : POLL_EVERY_MS;
  }

  #exited(state: DevNodeView["state"], reason: string): void {
    this.#change({ state, pid: undefined, status: undefined, reason });
  }

  #change(change: Omit<DevNodeView, "name" | "api">): void {
    this.#view = { ...this.#view, ...change };
    this.#options.onChange();
  }
}

/** Appends to the log. A full file is first rotated to `<path>.1`, so the log uses at most twice `LOG_BYTES_MAX` on disk. */
function appendToLog(path: string, text: string): void {
  const size = statSync(path, { throwIfNoEntry: false })?.size;
  if (size !== undefined && size + text.length > LOG_BYTES_MAX) renameSync(path, `${path}.1`);
  appendFileSync(path, text);
}
