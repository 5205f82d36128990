/** The measurements of a machine. Null means unknown, which never lowers the machine's score. */
export interface Measures {
  /** A human-readable description of the machine. */
  readonly machine: string | null;
  /** The smoothed p95 latency of writing 4 KiB to the data directory and calling fdatasync. */
  readonly syncMs: number | null;
  /** The free space for the data directory. */
  readonly freeBytes: number | null;
  /** The state of the data directory's file system. `errors` means that it works but has recorded errors that are not repaired yet. */
  readonly fileSystem: FileSystemState | null;
  /** The remaining life of the eMMC that holds the data, as reported by the device. */
  readonly lifeLeftPercent: number | null;
  /** How long the agent has run in total. Only its most recent 30 days of operation count. */
  readonly runningMs: number | null;
  /** The number of crashes, kills and power cuts during `runningMs`. */
  readonly uncleanRestarts: number | null;
  /** The number of times during `runningMs` that this node was cut off from all other nodes. See `LostLinks`. */
  readonly lostLinks: number | null;
  /** How fast one thread compresses a fixed text, MB/s. */
  readonly cpuSpeed: number | null;
  readonly cores: number | null;
  /** The smoothed fraction of all cores that other programs leave unused, from 0 to 1. */
  readonly cpuLeft: number | null;
  /** The smoothed fraction of the time that the CPU was not throttled by heat or undervoltage, from 0 to 1. */
  readonly unthrottled: number | null;
  /** The CPU temperature. */
  readonly celsius: number | null;
  /** The smoothed median of the round-trip times to other nodes. */
  readonly roundTripMs: number | null;
  /** The memory available without swapping. */
  readonly memoryBytes: number | null;
  readonly isOnBattery: boolean | null;
}

export type FileSystemState = "sound" | "errors" | "read-only" | "failing";

export const NOTHING_MEASURED: Measures = {
  machine: null,
  syncMs: null,
  freeBytes: null,
  fileSystem: null,
  lifeLeftPercent: null,
  runningMs: null,
  uncleanRestarts: null,
  lostLinks: null,
  cpuSpeed: null,
  cores: null,
  cpuLeft: null,
  unthrottled: null,
  celsius: null,
  roundTripMs: null,
  memoryBytes: null,
  isOnBattery: null,
};

/** Adds a sample to an exponentially weighted moving average. `weight` is above 0 and at most 1. A null sample is ignored. */
export function movingAverage(average: number | null, sample: number | null, weight: number): number | null {
  return average === null || sample === null ? (sample ?? average) : average + weight * (sample - average);
}
