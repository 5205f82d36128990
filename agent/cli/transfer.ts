import { createReadStream } from "node:fs";
import { pipeline, Transform } from "node:stream";
import { isTrivetError } from "../platform/trivet-error.ts";
import { type ApiResponse, isResponding, readResponse, sendRequest } from "./api-client.ts";
import type { ApiAddress } from "./api-flags.ts";

const EVERY_MS = 250;
const MIB = 2 ** 20;

/** Shows the progress of a large transfer on one line. Prints nothing unless stderr is a terminal. */
export class Progress {
  readonly #what: string;
  #bytes = 0;
  #shownMs = 0;

  constructor(what: string) {
    this.#what = what;
  }

  add(bytes: number): void {
    this.#bytes += bytes;
    if (!process.stderr.isTTY || performance.now() - this.#shownMs < EVERY_MS) return;
    this.#shownMs = performance.now();
    process.stderr.write(`\r${this.#what}: ${(this.#bytes / MIB).toFixed(1)} MiB`);
  }

  /** Replaces the byte count with a status message. */
  show(what: string): void {
    if (process.stderr.isTTY) process.stderr.write(`\r\u001b[K${what}`);
  }

  end(): void {
    if (process.stderr.isTTY) process.stderr.write("\r\u001b[K");
  }
}

/** No bytes flow while the agent writes, checks or installs a large database. The agent has its own timeouts, scaled to the size. */
const STALL_MS = 24 * 3_600_000;
/** After this long without data, the agent is probed, and it must respond within the same time. */
const QUIET_MS = 5_000;

/** Aborts a transfer of unlimited duration when it stalls or the agent stops responding. */
export class StallSignal {
  readonly #controller = new AbortController();
  readonly #stall: NodeJS.Timeout;
  readonly #quiet: NodeJS.Timeout;

  /** `api` is the agent at the other end. `stallMs` is the longest allowed time without data. */
  constructor(api: ApiAddress, stallMs = STALL_MS) {
    this.#stall = setTimeout(
      () => this.#controller.abort(new Error(`transfer stalled for ${stallMs / 60_000} minutes`)),
      stallMs,
    );
    this.#quiet = setInterval(async () => {
      if (!(await isResponding(api, QUIET_MS)))
        this.#controller.abort(new Error("the agent stopped responding"));
    }, QUIET_MS);
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  /** Returns a pass-through stream that resets the timers and reports each chunk's size to `onBytes`. */
  watch(onBytes: (bytes: number) => void): Transform {
    return new Transform({
      transform: (chunk: Buffer, _encoding, done) => {
        this.#stall.refresh();
        this.#quiet.refresh();
        onBytes(chunk.length);
        done(null, chunk);
      },
    });
  }

  end(): void {
    clearTimeout(this.#stall);
    clearInterval(this.#quiet);
  }
}

interface Upload {
  /** Path and query. */
  readonly target: string;
  readonly path: string;
  readonly size: number;
  readonly stallMs?: number;
  /** Shown while the response is awaited. */
  readonly whenSent?: string;
}

/** Posts a file and shows the progress. Rejects as `sendRequest` does, or with the reason why `StallSignal` has aborted. */
export async function uploadFile(
  api: ApiAddress,
  { target, path, size, stallMs, whenSent }: Upload,
): Promise<ApiResponse> {
  const stall = new StallSignal(api, stallMs);
  const { signal } = stall;
  const progress = new Progress("sent");
  try {
    const count = stall.watch((bytes) => progress.add(bytes));
    // An error destroys both streams, which fails the request.
    const body = pipeline(createReadStream(path), count, (error) => {
      if (!error && whenSent) progress.show(whenSent);
    });
    const headers = { "content-type": "application/octet-stream", "content-length": String(size) };
    return await readResponse(
      api,
      await sendRequest(api, { method: "POST", path: target, headers, body, signal }),
    );
  } catch (error) {
    throw signal.aborted && !isTrivetError(error) ? signal.reason : error;
  } finally {
    stall.end();
    progress.end();
  }
}
