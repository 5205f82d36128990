import { once } from "node:events";
import type { Server } from "node:net";
import { promisify } from "node:util";
import { pauseAtMost, systemClock } from "../platform/clock.ts";
import { listenOnPath } from "../platform/listen.ts";
import { createLineLogger, type Logger } from "../platform/logger.ts";
import { passedFd } from "../platform/service-manager.ts";
import { UsageError } from "./command.ts";

/** The agent is unprivileged. Work that needs root is done by helpers, which systemd starts on the first connection to their socket. */

/** Returns the helper's logger, and a signal that aborts when the helper is told to stop. */
export function startHelper(): { readonly logger: Logger; readonly signal: AbortSignal } {
  const stop = new AbortController();
  for (const signal of ["SIGTERM", "SIGINT"] as const) process.once(signal, () => stop.abort());
  const journal = process.env["JOURNAL_STREAM"] !== undefined;
  const write = (line: string) => process.stderr.write(`${line}\n`);
  return { logger: createLineLogger({ level: () => "info", journal, write }), signal: stop.signal };
}

interface HelperSocket {
  /** The `FileDescriptorName` in the socket unit. */
  readonly fdName: string;
  /** If set, the helper listens here instead of on systemd's socket. It then keeps running when idle, since nothing would restart it. */
  readonly path: string | undefined;
  /** The flag that sets `path`, for the error message. */
  readonly flag: string;
  readonly idleMs: number;
  readonly isBusy: () => boolean;
}

/** Serves until `signal` aborts or the helper is idle. After an idle exit, systemd starts the helper again on the next connection. */
export async function serveUntilIdle(
  server: Server,
  signal: AbortSignal,
  socket: HelperSocket,
): Promise<void> {
  const { fdName, path, flag, idleMs, isBusy } = socket;
  const fd = passedFd(process.env, process.pid, fdName);
  if (path !== undefined) await listenOnPath(server, path);
  else if (fd !== null) await once(server.listen({ fd }), "listening");
  else throw new UsageError(`No socket to listen on. Start this command through systemd, or pass ${flag}`);
  const connections = promisify(server.getConnections.bind(server));
  do await pauseAtMost(systemClock, idleMs, signal);
  while (!signal.aborted && (path !== undefined || (await connections()) > 0 || isBusy()));
}
