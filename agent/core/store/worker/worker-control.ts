import { existsSync, readFileSync, readlinkSync } from "node:fs";
import { basename } from "node:path";
import { systemErrorCode } from "../../../platform/files/directory.ts";
import { CALLS_IN_FLIGHT_MAX, QUERY_STAY_MS } from "../data/limits.ts";
import { rowBytes } from "../data/result-budget.ts";
import type { QueryResponse, StateResponse } from "../data/types.ts";

const RUNNING_CALL = 0;
const RUNNING_SINCE = 1;
const UNREAD_BYTES = 2;
const THREAD_ID = 3;
const LAST_CALL = 4;
const FIRST_FLAG = 5;
const THREAD_SELF = "/proc/thread-self";

/**
 * Memory that both threads share, so that they can communicate while the worker is busy.
 *
 * - The ID of the running call (0 for none), and a cancellation flag for each call in flight. The worker stores the ID, then reads the
 *   flag. The main thread sets the flag, then reads the ID. So either the worker skips the call, or the main thread sees that it runs.
 * - The ID of the last call that was sent, by which a slow query sees that it holds up another call.
 * - The size of the results in transit. The worker is faster than the main thread, so without a limit they would pile up in memory.
 */
export class WorkerControl {
  readonly buffer: SharedArrayBuffer;
  readonly #cells: Int32Array;

  constructor(buffer: SharedArrayBuffer = new SharedArrayBuffer(4 * (FIRST_FLAG + CALLS_IN_FLIGHT_MAX))) {
    this.buffer = buffer;
    this.#cells = new Int32Array(buffer);
  }

  /** Called by the worker. Records the kernel's ID of its thread, unless the system has no /proc. */
  registerThread(): void {
    if (process.platform === "linux" && existsSync(THREAD_SELF))
      Atomics.store(this.#cells, THREAD_ID, Number(basename(readlinkSync(THREAD_SELF))));
  }

  /**
   * Returns the worker thread's CPU time and context switches (proc(5)) as a string, which changes whenever the thread runs. A slow disk
   * wakes the thread occasionally, even within one system call, but a hung disk does not. Returns "" if /proc does not list the thread.
   */
  readActivity(): string {
    const id = Atomics.load(this.#cells, THREAD_ID);
    const read = (name: string): string => readFileSync(`/proc/self/task/${id}/${name}`, "latin1");
    try {
      // The CPU times are fields 14 and 15. Split only the text after field 2, the thread's name, which may contain spaces.
      const ticks = read("stat").split(") ").at(-1)?.split(" ").slice(11, 13);
      return `${id} ${ticks} ${read("status").match(/ctxt_switches.*/g)}`;
    } catch (error) {
      if (systemErrorCode(error) === undefined) throw error;
      return "";
    }
  }

  get runningCall(): number {
    return Atomics.load(this.#cells, RUNNING_CALL);
  }

  get runningMs(): number {
    return (uptimeMs() - Atomics.load(this.#cells, RUNNING_SINCE)) | 0;
  }

  setRunningCall(id: number): void {
    Atomics.store(this.#cells, RUNNING_SINCE, uptimeMs());
    Atomics.store(this.#cells, RUNNING_CALL, id);
  }

  /** Called by the main thread when it sends a call. */
  setLastCall(id: number): void {
    Atomics.store(this.#cells, LAST_CALL, id);
  }

  /** True if the running query has had its time: see `QUERY_STAY_MS`. */
  get mustYield(): boolean {
    const isContended = Atomics.load(this.#cells, LAST_CALL) !== this.runningCall;
    return this.runningMs >= (isContended ? QUERY_STAY_MS.contended : QUERY_STAY_MS.alone);
  }

  isCancelled(id: number): boolean {
    return Atomics.load(this.#cells, flagIndex(id)) === id;
  }

  cancel(id: number): void {
    Atomics.store(this.#cells, flagIndex(id), id);
  }

  get unreadBytes(): number {
    return Atomics.load(this.#cells, UNREAD_BYTES);
  }

  /** Called by the worker when it sends a result. */
  send(bytes: number): void {
    Atomics.add(this.#cells, UNREAD_BYTES, bytes);
  }

  /** Called by the main thread when it receives a result. Wakes the worker if it is blocked in `waitUntilRead`. */
  take(bytes: number): void {
    Atomics.sub(this.#cells, UNREAD_BYTES, bytes);
    Atomics.notify(this.#cells, UNREAD_BYTES);
  }

  /** Blocks the worker until at most `bytesMax` bytes of results are in transit to the main thread. */
  waitUntilRead(bytesMax: number): void {
    for (let bytes = this.unreadBytes; bytes > bytesMax; bytes = this.unreadBytes) {
      Atomics.wait(this.#cells, UNREAD_BYTES, bytes);
    }
  }
}

/** The IDs of calls in flight are consecutive, so each has its own cell. */
function flagIndex(id: number): number {
  return FIRST_FLAG + (id % CALLS_IN_FLIGHT_MAX);
}

/** Reads a clock that all threads share. The value has 32 bits, so it wraps every 49 days. */
function uptimeMs(): number {
  const [seconds, nanoseconds] = process.hrtime();
  return (seconds * 1_000 + Math.floor(nanoseconds / 1_000_000)) | 0;
}

/** Returns the size of a query's response: its length if it is a string, and otherwise the sum of `rowBytes` over all results. */
export function resultBytes(results: QueryResponse | null): number {
  if (typeof results === "string") return results.length;
  return sum(results ?? [], rowBytes);
}

/** The bytes of the bodies, keys and events in a response. */
export function responseBytes(response: StateResponse): number {
  switch (response.kind) {
    case "get-object":
      return response.object?.body.byteLength ?? 0;
    case "list-objects":
      return sum(response.objects, ({ body }) => body.byteLength);
    case "kv-range":
      return response.response.byteLength;
    case "reader":
      return response.reader?.state.byteLength ?? 0;
    case "history":
    case "own":
    case "retained":
      return sum(response.changes, ({ event }) => event.byteLength);
    case "kv-leases":
      return sum(response.leases, ({ keys }) => sum(keys, (key) => key.byteLength));
    case "kv-hash":
    case "progress":
    case "agenda":
      return 0;
  }
}

function sum<Part>(parts: readonly Part[], measure: (part: Part) => number): number {
  let bytes = 0;
  for (const part of parts) bytes += measure(part);
  return bytes;
}
