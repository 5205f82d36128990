import { JOBS_IN_FLIGHT_MAX } from "../data/limits.ts";

const RUNNING_JOB = 0;
const RUNNING_SINCE = 1;
const UNTAKEN_BYTES = 2;
const THREAD_ID = 3;
const FIRST_FLAG = 4;

/**
 * Memory that both threads see while the worker is busy.
 *
 * - Which job is running (0: none) and since when, and a flag for each job in flight that its caller has given up. The worker says which job it
 *   begins and then looks at the flag, the proxy sets the flag and then looks which job is running: one of them notices the other.
 * - How many bytes of answers are on their way. The worker is faster than the main thread, which makes text of them: it would make
 *   one large answer after another, and all of them would wait in memory.
 */
export class WorkerControl {
  readonly buffer: SharedArrayBuffer;
  readonly #cells: Int32Array;

  constructor(buffer: SharedArrayBuffer = new SharedArrayBuffer(4 * (FIRST_FLAG + JOBS_IN_FLIGHT_MAX))) {
    this.buffer = buffer;
    this.#cells = new Int32Array(buffer);
  }

  /** See `currentThreadId`. */
  get threadId(): number {
    return Atomics.load(this.#cells, THREAD_ID);
  }

  setThreadId(id: number): void {
    Atomics.store(this.#cells, THREAD_ID, id);
  }

  get runningJob(): number {
    return Atomics.load(this.#cells, RUNNING_JOB);
  }

  /** For how long the job that is running has been. */
  get runningMs(): number {
    return (uptimeMs() - Atomics.load(this.#cells, RUNNING_SINCE)) | 0;
  }

  setRunningJob(job: number): void {
    Atomics.store(this.#cells, RUNNING_SINCE, uptimeMs());
    Atomics.store(this.#cells, RUNNING_JOB, job);
  }

  isCancelled(job: number): boolean {
    return Atomics.load(this.#cells, cellOf(job)) === job;
  }

  cancel(job: number): void {
    Atomics.store(this.#cells, cellOf(job), job);
  }

  get untakenBytes(): number {
    return Atomics.load(this.#cells, UNTAKEN_BYTES);
  }

  /** The worker sends an answer. */
  send(bytes: number): void {
    Atomics.add(this.#cells, UNTAKEN_BYTES, bytes);
  }

  /** The proxy has got it. */
  take(bytes: number): void {
    Atomics.sub(this.#cells, UNTAKEN_BYTES, bytes);
    Atomics.notify(this.#cells, UNTAKEN_BYTES);
  }

  /** Blocks the worker's thread until at most `bytesMax` are on their way. */
  waitUntilTaken(bytesMax: number): void {
    for (let bytes = this.untakenBytes; bytes > bytesMax; bytes = this.untakenBytes) {
      Atomics.wait(this.#cells, UNTAKEN_BYTES, bytes);
    }
  }
}

/** Jobs in flight are consecutive and at most so many, so each has its own cell. */
function cellOf(job: number): number {
  return FIRST_FLAG + (job % JOBS_IN_FLIGHT_MAX);
}

/** By a clock that all threads share; in 32 bits, so that it begins anew every 49 days. */
function uptimeMs(): number {
  const [seconds, nanoseconds] = process.hrtime();
  return (seconds * 1_000 + Math.floor(nanoseconds / 1_000_000)) | 0;
}
