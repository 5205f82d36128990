/** The agent's only source of time and timers. */
export interface Clock {
  /** Monotonic milliseconds since an arbitrary start. NTP steps do not affect this value. */
  nowMs(): number;
  /** Unix time in milliseconds. It may jump in either direction. */
  wallMs(): number;
  /** Calls `callback` once, after at least `delayMs` milliseconds. */
  setTimer(delayMs: number, callback: () => void): Timer;
  /** Calls `callback` once, soon: after the I/O events that are ready now, before any timer. */
  defer(callback: () => void): void;
}

export interface Timer {
  /** Prevents the callback from being called. Safe to call repeatedly. */
  cancel(): void;
}

/** The clock of the machine. Its timers do not keep the process alive. */
export const systemClock: Clock = {
  nowMs: () => performance.now(),
  wallMs: () => Date.now(),
  setTimer(delayMs, callback) {
    // Round up and add 1 ms so that the timer never fires early. Node truncates fractions, and its loop time may lag by a millisecond.
    const timer = setTimeout(callback, Math.ceil(delayMs) + 1);
    timer.unref();
    return { cancel: () => clearTimeout(timer) };
  },
  defer(callback) {
    setImmediate(callback);
  },
};

/** Returns a clock that is like `clock`, but has another source for the time of day. */
export function withWallTime(clock: Clock, wallMs: () => number): Clock {
  return {
    wallMs,
    nowMs: () => clock.nowMs(),
    setTimer: (delayMs, callback) => clock.setTimer(delayMs, callback),
    defer: (callback) => clock.defer(callback),
  };
}

/** Resolves after `ms`. Rejects with the signal's reason if `signal` is aborted first. */
export function pause(clock: Clock, ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    if (signal?.aborted) return reject(signal.reason);
    const abort = (): void => {
      timer.cancel();
      reject(signal?.reason);
    };
    const timer = clock.setTimer(ms, () => {
      signal?.removeEventListener("abort", abort);
      resolve();
    });
    signal?.addEventListener("abort", abort, { once: true });
  });
}

/** Resolves after `ms`, or as soon as `signal` is aborted. */
export function pauseAtMost(clock: Clock, ms: number, signal: AbortSignal): Promise<void> {
  // `pause` rejects only on abort.
  return pause(clock, ms, signal).catch(() => undefined);
}

/** Resolves after the event loop has served the I/O that is ready. */
export function nextTurn(clock: Pick<Clock, "defer">): Promise<void> {
  return new Promise((resolve) => clock.defer(resolve));
}

/** Formats a UTC time for file names, such as `20261219T180501Z`. Such names sort chronologically. */
export function formatTimeStamp(wallMs: number): string {
  return `${new Date(wallMs).toISOString().slice(0, 19).replaceAll(/[-:]/g, "")}Z`;
}

/** Parses the output of `formatTimeStamp` into Unix milliseconds. Returns NaN for invalid input. */
export function parseTimeStamp(stamp: string): number {
  return Date.parse(stamp.replace(/^(\d{4})(\d\d)(\d\dT\d\d)(\d\d)(\d\dZ)$/, "$1-$2-$3:$4:$5"));
}

/** A lower bound for the current time, in milliseconds since 1970, because this code did not exist before then. */
export const EARLIEST_MS = Date.UTC(2026, 0);

/** Formats a Unix time in milliseconds as the log does, such as `2027-01-08T09:14:02.511Z`. */
export function formatIsoTime(wallMs: number): string {
  return new Date(wallMs).toISOString();
}
