import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { appendFile, closeSync, openSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import type { Logger } from "../../platform/logger.ts";
import { PROGRAMS, type ProgramName } from "../../services/kubernetes/box-layout.ts";
import type { Restarts } from "../../services/kubernetes/host-client.ts";
import { directoryOf } from "./programs.ts";
import { PACKAGE_DIRECTORY, requireTool, runTool } from "./run-tool.ts";

type Environment = Readonly<Record<string, string>>;

/** Keeps programs running by restarting each one whenever it exits. No method waits until a program is ready. */
export interface Supervisor {
  /** Starts the program, unless it is already running. */
  start(name: ProgramName, args: readonly string[], environment?: Environment): Promise<void>;
  /** Resolves when the programs have exited. Pods keep running. */
  stop(names: readonly ProgramName[]): Promise<void>;
  /** Runs a program that puts itself into the background, where it must outlive this process. Nothing restarts it. */
  startDaemon(name: string, args: readonly string[]): Promise<void>;
  countRestarts(): Promise<readonly Restarts[]>;
  /** Resolves with the end of a program's log. A line with `EXITED` follows each run that has failed. */
  readLog(name: ProgramName): Promise<string>;
}

/** systemd's words, which go on like `code=exited, status=1/FAILURE` or `code=killed, status=9/KILL`. */
export const EXITED = "Main process exited, ";
/** Enough for a program's list of flags or a stack trace, and for the start of the next run. */
const LOG_LINES = "--lines=1000";

/** Each program is a unit, `trivet-kube@NAME.service`. */
export const SYSTEMD: Supervisor = {
  async start(name, args, environment) {
    const lines = Object.entries({ ...environment, FLAGS: args.join(" ") }).map(
      (pair) => `${pair.join("=")}\n`,
    );
    // Replace the file atomically: systemd may read it at any time, and a kubelet without its flags has no authentication.
    await replaceFileAt(`${directoryOf(name)}/environment`, lines.join(""));
    await runTool("systemctl", ["start", "--no-block", unitName(name)]);
  },
  async stop(names) {
    await runTool("systemctl", ["stop", ...names.map(unitName)]);
  },
  async startDaemon(name, args) {
    const unit = [`--unit=trivet-${name}`, "--service-type=forking", "--collect"];
    await runTool("systemd-run", [...unit, requireTool(name), ...args]);
  },
  async countRestarts() {
    const printed = await runTool("systemctl", ["show", "--property=NRestarts", ...PROGRAMS.map(unitName)]);
    const totals = printed.match(/\d+/g) ?? [];
    return PROGRAMS.map((name, nth) => ({ name, total: Number(totals[nth] ?? 0) }));
  },
  readLog(name) {
    return runTool("journalctl", ["--boot", "--unit", unitName(name), LOG_LINES, "--output=cat"]);
  },
};

function unitName(name: ProgramName): string {
  return `trivet-kube@${name}.service`;
}

/** These values match those in the systemd units. */
const RESTART_MS = 2_000;
const STOP_MS = 10_000;
const FENCE = fileURLToPath(new URL("./fence.sh", import.meta.url));
const ENVIRONMENT = {
  GOGC: "50",
  MALLOC_ARENA_MAX: "1",
  PATH: `${PACKAGE_DIRECTORY}:${process.env["PATH"]}`,
};

/** Runs the programs as child processes that log to `/var/log/NAME.log`. Used on boxes without systemd, such as those of `trivet dev`. */
export class Children implements Supervisor {
  readonly #logger: Logger;
  /** Each program's process, or a timer while it waits to be restarted. */
  readonly #wanted = new Map<ProgramName, ChildProcess | NodeJS.Timeout>();
  readonly #restarts = new Map<ProgramName, number>();

  constructor(logger: Logger) {
    this.#logger = logger;
  }

  async start(name: ProgramName, args: readonly string[], environment: Environment = {}): Promise<void> {
    if (this.#wanted.has(name)) return;
    if (name === "kubelet") this.#spawn(name, "bash", [FENCE, requireTool(name), ...args], environment);
    else this.#spawn(name, requireTool(name), args, environment);
  }

  async stop(names: readonly ProgramName[]): Promise<void> {
    await Promise.all(names.map((name) => this.#stop(name)));
  }

  async startDaemon(name: string, args: readonly string[]): Promise<void> {
    await runTool(name, args);
  }

  async countRestarts(): Promise<readonly Restarts[]> {
    return PROGRAMS.map((name) => ({ name, total: this.#restarts.get(name) ?? 0 }));
  }

  readLog(name: ProgramName): Promise<string> {
    return runTool("tail", [LOG_LINES, logOf(name)]);
  }

  #spawn(name: ProgramName, path: string, args: readonly string[], environment: Environment): void {
    const log = openSync(logOf(name), "a");
    const child = spawn(path, args, {
      env: { ...process.env, ...ENVIRONMENT, ...environment },
      stdio: ["ignore", log, log],
    });
    closeSync(log);
    this.#wanted.set(name, child);
    child.once("error", (reason) =>
      this.#logger.log("error", "Cannot start a Kubernetes component.", { name, reason }),
    );
    child.once("close", (code, signal) => {
      if (this.#wanted.get(name) !== child) return;
      this.#logger.log("warn", "A Kubernetes component exited. Restarting it.", { name, code, signal });
      this.#restarts.set(name, (this.#restarts.get(name) ?? 0) + 1);
      const line = `${EXITED}code=${signal ? "killed" : "exited"}, status=${signal ?? code}\n`;
      // The program must restart even if the disk is full.
      appendFile(logOf(name), line, () => undefined);
      this.#wanted.set(
        name,
        setTimeout(() => this.#spawn(name, path, args, environment), RESTART_MS),
      );
    });
  }

  async #stop(name: ProgramName): Promise<void> {
    const running = this.#wanted.get(name);
    this.#wanted.delete(name);
    if (running === undefined || !("kill" in running)) return clearTimeout(running);
    const killer = setTimeout(() => running.kill("SIGKILL"), STOP_MS);
    running.kill();
    await once(running, "close");
    clearTimeout(killer);
  }
}

function logOf(name: ProgramName): string {
  return `/var/log/${name}.log`;
}
