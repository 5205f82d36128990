import { write } from "node:fs";
import type { Logger } from "../logger.ts";
import { messageOf } from "../trivet-error.ts";
import { runProgram } from "./run-program.ts";

/** Must match the name in `OpenFile=` in `systemd/trivet.service`. */
const FD_NAME = "notify";
const PROGRAM_MS = 10_000;

/** The variables that a service reports to systemd, such as `READY=1` (sd_notify(3)). */
export type ServiceState = Readonly<Record<string, string | number>>;

export type ServiceManager = Pick<Systemd, "watchdogMs" | "notify">;

/** Sends one datagram. */
type Send = (text: string, done: (error: Error | null) => void) => void;

/**
 * Returns the connection to systemd, or null outside a `Type=notify` unit. Node.js cannot open systemd's datagram socket, so the agent
 * writes to a descriptor that it inherits from systemd. Before systemd 253 there is no such descriptor, so the agent runs `systemd-notify`.
 */
export function findServiceManager(
  env: Readonly<Record<string, string | undefined>>,
  pid: number,
  logger: Logger,
): ServiceManager | null {
  if (!env["NOTIFY_SOCKET"]) return null;
  const fd = passedFd(env, pid, FD_NAME);
  const isWatched = Number(env["WATCHDOG_PID"] ?? pid) === pid && Number(env["WATCHDOG_USEC"]) > 0;
  const watchdogMs = isWatched ? Number(env["WATCHDOG_USEC"]) / 1_000 : null;
  return new Systemd(fd === null ? sendByProgram : (text, done) => write(fd, text, done), watchdogMs, logger);
}

class Systemd {
  /** systemd kills the service after this long without `WATCHDOG=1`. Null if the watchdog is disabled. */
  readonly watchdogMs: number | null;
  readonly #send: Send;
  readonly #logger: Logger;
  #waiting: ServiceState = {};
  #isSending = false;
  #failure = "";

  constructor(send: Send, watchdogMs: number | null, logger: Logger) {
    this.#send = send;
    this.watchdogMs = watchdogMs;
    this.#logger = logger;
  }

  /** Sends `state` to systemd without blocking. Updates that arrive during a send are merged, keeping each variable's newest value. */
  notify(state: ServiceState): void {
    this.#waiting = { ...this.#waiting, ...state };
    this.#next();
  }

  #next(): void {
    const entries = Object.entries(this.#waiting);
    if (this.#isSending || entries.length === 0) return;
    this.#isSending = true;
    this.#waiting = {};
    // A line break would start another variable.
    const lines = entries.map(([name, value]) => `${name}=${String(value).replaceAll("\n", " ")}`);
    this.#send(lines.join("\n"), (error) => {
      this.#isSending = false;
      this.#logFailure(error);
      this.#next();
    });
  }

  /** Logs a failed send, unless the previous send failed in the same way. The agent keeps running, and systemd decides how to react. */
  #logFailure(error: Error | null): void {
    const failure = error === null ? "" : messageOf(error);
    if (failure !== "" && failure !== this.#failure)
      this.#logger.log("warn", "Failed to send the service status to systemd.", { reason: failure });
    this.#failure = failure;
  }
}

/** Sends one message by running `systemd-notify`. The unit needs `NotifyAccess=all`, because the sender is a child process. */
function sendByProgram(text: string, done: (error: Error | null) => void): void {
  runProgram("systemd-notify", text.split("\n"), { timeoutMs: PROGRAM_MS }).then(() => done(null), done);
}

/** The first file descriptor that systemd passes (sd_listen_fds(3)). */
const FIRST_FD = 3;

/** Returns the descriptor that systemd passed as `name` (`OpenFile=`, `FileDescriptorName=`), or null if there is none. */
export function passedFd(
  env: Readonly<Record<string, string | undefined>>,
  pid: number,
  name: string,
): number | null {
  if (Number(env["LISTEN_PID"]) !== pid) return null;
  const at = (env["LISTEN_FDNAMES"] ?? "").split(":").indexOf(name);
  return at >= 0 && at < Number(env["LISTEN_FDS"]) ? FIRST_FD + at : null;
}
