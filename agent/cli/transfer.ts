import { createReadStream } from "node:fs";
import { pipeline, Transform } from "node:stream";
import { printable } from "../platform/text/text.ts";
import { isTrivetError } from "../platform/trivet-error.ts";
import { type ApiResponse, isResponding, readResponse, sendRequest } from "./api-client.ts";
import type { ApiAddress } from "./api-flags.ts";

const EVERY_MS = 250;
const MIB = 2 ** 20;

/** Replaces the current line of a terminal with as much of the text as fits. Prints nothing unless stderr is a terminal. */
export function showStatus(text: string): void {
  const { isTTY, columns } = process.stderr;
  if (isTTY) process.stderr.write(`\r\u001b[K${printable(text).slice(0, (columns || 80) - 1)}`);
}

/** Shows what a command is doing, and for how long, until `work` has settled. `describe` is called again for each update. */
export async function showWhile<T>(describe: () => string, work: Promise<T>): Promise<T> {
  const startMs = performance.now();
  const show = (): void => showStatus(`[${formatClock(performance.now() - startMs)}] ${describe()}`);
  const timer = setInterval(show, EVERY_MS);
  try {
    return await work;
  } finally {
    clearInterval(timer);
    showStatus("");
  }
}

/** Formats a duration like a stopwatch: `4:05` or `1:04:05`. */
export function formatClock(ms: number): string {
  const seconds = Math.ceil(ms / 1_000);
  const hours = Math.floor(seconds / 3_600);
  const rest = new Date(1_000 * seconds).toISOString().slice(14, 19);
  return hours > 0 ? `${hours}:${rest}` : rest.replace(/^0/, "");
}

export function formatMib(bytes: number): string {
  return `${(bytes / MIB).toFixed(1)} MiB`;
}

/** Counts the bytes of a large transfer, and shows them on one line. Prints nothing unless stderr is a terminal. */
export class Progress {
  readonly #what: string;
  #isShown: boolean;
  bytes = 0;
  #shownMs = 0;

  constructor(what: string, isWanted = true) {
    this.#isShown = isWanted && process.stderr.isTTY === true;
    this.#what = what;
  }

  add(bytes: number): void {
    this.bytes += bytes;
    if (!this.#isShown || performance.now() - this.#shownMs < EVERY_MS) return;
    this.#shownMs = performance.now();
    showStatus(`${this.#what}: ${formatMib(this.bytes)}`);
  }

  /** Replaces the byte count with a status message. */
  show(what: string): void {
    if (this.#isShown) showStatus(what);
  }

  /** Erases the line for good. A transfer that the agent has refused may still report progress afterwards. */
  end(): void {
    this.show("");
    this.#isShown = false;
  }
}

/** The default `stallMs`. It is long because no bytes flow while the agent processes a large database. The agent has its own timeouts. */
const STALL_MS = 24 * 3_600_000;
/** The default for `quietMs`. After this long without data, a probe checks that the agent responds. The probe has the same timeout. */
const QUIET_MS = 5_000;

interface Timeouts {
  readonly stallMs?: number | undefined;
  readonly quietMs?: number;
}

/**
 * Runs a transfer to or from the agent at `api`, with no limit on its total duration. `transfer` must pipe its data through `meter`.
 * `signal` aborts if no data flows for `stallMs`, or if the agent stops responding.
 */
export async function withStallTimeout<T>(
  api: ApiAddress,
  { progress, stallMs = STALL_MS, quietMs = QUIET_MS }: Timeouts & { readonly progress: Progress },
  transfer: (meter: Transform, signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const controller = new AbortController();
  const abort = (reason: string): void => controller.abort(new Error(reason));
  const stall = setTimeout(abort, stallMs, `transfer stalled for ${stallMs / 60_000} minutes`);
  const quiet = setInterval(async () => {
    if (!(await isResponding(api, quietMs))) abort("the agent stopped responding");
  }, quietMs);
  const meter = new Transform({
    transform(chunk: Buffer, _encoding, done) {
      stall.refresh();
      quiet.refresh();
      progress.add(chunk.length);
      done(null, chunk);
    },
  });
  return transfer(meter, controller.signal).finally(() => {
    clearTimeout(stall);
    clearInterval(quiet);
    progress.end();
  });
}

interface Upload extends Timeouts {
  /** Path and query. */
  readonly target: string;
  readonly path: string;
  readonly size: number;
  /** The status message to show between the end of the upload and the response. */
  readonly whenSent?: string;
}

/** Posts a file and shows the progress. Rejects with the errors of `sendRequest`, or with the abort reason from `withStallTimeout`. */
export async function uploadFile(
  api: ApiAddress,
  { target, path, size, whenSent, ...timeouts }: Upload,
): Promise<ApiResponse> {
  const progress = new Progress("sent");
  return withStallTimeout(api, { progress, ...timeouts }, async (meter, signal) => {
    // An error destroys both streams, which fails the request.
    const body = pipeline(createReadStream(path), meter, (error) => {
      if (!error && whenSent) progress.show(whenSent);
    });
    const headers = { "content-type": "application/octet-stream", "content-length": String(size) };
    return sendRequest(api, { method: "POST", path: target, headers, body, signal })
      .then((incoming) => readResponse(api, incoming))
      .catch((error: unknown) => {
        throw signal.aborted && !isTrivetError(error) ? signal.reason : error;
      });
  });
}
