import { once } from "node:events";
import type { Server } from "node:net";
import { promisify } from "node:util";
import { pauseAtMost, systemClock } from "../platform/clock.ts";
import { listenOnPath } from "../platform/listen.ts";
import { createLineLogger, type Logger } from "../platform/logger.ts";
import { passedFd } from "../platform/process/service-manager.ts";
import { UsageError } from "./command.ts";

/** The agent is unprivileged. Work that needs root is done by helpers, which systemd starts on the first connection to their socket. */

/** Returns the helper's logger, and a signal that aborts on SIGTERM or SIGINT. */
export function startHelper(): { readonly logger: Logger; readonly signal: AbortSignal } {
  const stop = new AbortController();
  for (const signal of ["SIGTERM", "SIGINT"] as const) process.once(signal, () => stop.abort());
  const journal = process.env["JOURNAL_STREAM"] !== undefined;
  const write = (line: string) => process.stderr.write(`${line}\n`);
  return { logger: createLineLogger({ level: () => "info", journal, write }), signal: stop.signal };
}

interface HelperSocket {
  readonly server: Server;
  /** The `FileDescriptorName` in the socket unit. */
  readonly fdName: string;
  /** If set, the helper listens on this path instead of systemd's socket. It then stays up when idle, because nothing would restart it. */
  readonly path: string | undefined;
}

interface Helper {
  /** At least one socket must have a `path` or be passed in by systemd. */
  readonly sockets: readonly HelperSocket[];
  /** The flag that sets a socket's `path`, for the error message. */
  readonly flag: string;
  readonly idleMs: number;
  readonly isBusy: () => boolean;
}

/** Serves until `signal` aborts or the helper is idle. After an idle exit, systemd starts the helper again on the next connection. */
export async function serveUntilIdle(
  { sockets, flag, idleMs, isBusy }: Helper,
  signal: AbortSignal,
): Promise<void> {
  for (const { server, fdName, path } of sockets) {
    const fd = passedFd(process.env, process.pid, fdName);
    if (path !== undefined) await listenOnPath(server, path);
    else if (fd !== null) await once(server.listen({ fd }), "listening");
  }
  if (!sockets.some(({ server }) => server.listening))
    throw new UsageError(`No socket to listen on. Start this command through systemd, or pass ${flag}`);
  const isInUse = async ({ server, path }: HelperSocket): Promise<boolean> =>
    path !== undefined || (await promisify(server.getConnections.bind(server))()) > 0;
  do await pauseAtMost(systemClock, idleMs, signal);
  while (!signal.aborted && ((await Promise.all(sockets.map(isInUse))).includes(true) || isBusy()));
}
