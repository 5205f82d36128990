import type { Context } from "../../../platform/async/context.ts";
import type { Directory } from "../../../platform/files/directory.ts";
import { DiskProbe, type SyncTimes } from "./disk-latency.ts";
import { MachineWatch, type MachineWatchOptions } from "./machine-watch.ts";
import { type Measures, movingAverage } from "./measures.ts";
import { UptimeRecord } from "./uptime-record.ts";

const ROUND_MS = 60_000;
/** The first round is delayed so that it does not compete with the agent's startup. */
const FIRST_MS = 2_000;
/** The first rounds of measurements use this shorter interval, to collect a baseline and to ping other nodes as they are discovered. */
const EARLY_ROUND_MS = 5_000;
const EARLY_ROUNDS = 6;
/** After startup, only every Nth round of measurements pings the other nodes. Pings cost traffic, and their times rarely change. */
const ROUND_TRIP_ROUNDS = 5;
/** Detecting the model may time out on a busy box. It is then tried again in every Nth round. */
const NAMING_ROUNDS = 60;
/** The weight of the newest round trip in the moving average. */
const ROUND_TRIP_SHARE = 0.3;

interface Neighbour {
  readonly nodeId: string;
  /** Changes each time the node starts. */
  readonly epoch: number;
}

export interface Neighbours {
  reachable(): readonly Neighbour[];
  /** Calls `listener` when a node becomes reachable or unreachable. Returns a function that unsubscribes. */
  onChange(listener: () => void): () => void;
  /** Pings a node. Resolves with false on timeout or if `signal` aborts first. */
  echo(nodeId: string, signal: AbortSignal): Promise<boolean>;
}

interface MeterOptions extends MachineWatchOptions, Context {
  /** Opens a directory on the data disk for the meter's own files. After a failure, the meter calls this again later. */
  readonly directory: () => Promise<Directory>;
  /** Returns the last known free space, or null if it is unknown. */
  readonly freeBytes: () => number | null;
  readonly neighbours: Neighbours;
  /** The sync latencies that the log records. */
  readonly syncTimes: SyncTimes;
  /** True if the agent is stopping because of a crash, which lowers the box's score. A failed start (e.g. a busy port) does not count. */
  readonly hasCrashed: () => boolean;
}

/**
 * Measures the machine continuously and cheaply, from four sources:
 * - `SyncTimes` times the log's own syncs;
 * - `DiskProbe` writes 4 KiB when the log is idle;
 * - `MachineWatch` samples the kernel's statistics;
 * - `UptimeRecord` tracks running time, crashes and lost connections.
 */
export class Meter {
  readonly #options: MeterOptions;
  readonly #machine: MachineWatch;
  readonly #probe: DiskProbe;
  readonly #lostLinks = new LostLinks();
  #record: UptimeRecord | null = null;
  #machineName: string | null = null;
  #naming: Promise<void> = Promise.resolve();
  #roundTripMs: number | null = null;
  #rounds = 0;

  constructor(options: MeterOptions) {
    this.#options = options;
    this.#machine = new MachineWatch(options);
    this.#probe = new DiskProbe({ ...options, times: options.syncTimes });
  }

  /** Measures in the background. A disk or a kernel that does not respond is not an error: its measures stay unknown. */
  start(): void {
    const { neighbours, scope, clock, hasCrashed } = this.#options;
    const checkLinks = (): void => {
      if (this.#lostLinks.update(neighbours.reachable(), clock.nowMs())) this.#record?.lostLink();
    };
    checkLinks();
    const begun = this.#begin();
    scope.spawn(begun);
    scope.defer(async () => {
      await Promise.allSettled([begun, this.#naming]);
      await this.#record?.close(!hasCrashed());
    });
    scope.defer(neighbours.onChange(checkLinks));
  }

  get measures(): Measures {
    const { syncTimes, freeBytes } = this.#options;
    return {
      ...this.#machine.measures,
      machine: this.#machineName,
      ...(this.#probe.fault !== null && { fileSystem: this.#probe.fault }),
      ...this.#record?.summary,
      syncMs: syncTimes.p95Ms,
      freeBytes: freeBytes(),
      roundTripMs: this.#roundTripMs,
    };
  }

  async #begin(): Promise<void> {
    const { directory, scope, clock } = this.#options;
    this.#record = await UptimeRecord.open(directory, clock);
    this.#probe.start();
    const task = scope.every(ROUND_MS, () => this.#measure(), FIRST_MS);
    scope.defer(task.idle);
  }

  async #nameMachine(): Promise<void> {
    const { hardware, scope, logger } = this.#options;
    try {
      this.#machineName = await hardware.name(scope.signal);
    } catch (reason) {
      if (!scope.signal.aborted) logger.log("info", "Could not detect the hardware model.", { reason });
    }
  }

  /** Resolves with the time until the next round. */
  async #measure(): Promise<number> {
    const { scope } = this.#options;
    const { signal } = scope;
    if (this.#machineName === null && this.#rounds % NAMING_ROUNDS === 0) {
      this.#naming = this.#nameMachine();
      scope.spawn(this.#naming);
    }
    await this.#machine.sample();
    const isDue =
      this.#rounds <= EARLY_ROUNDS || this.#rounds % ROUND_TRIP_ROUNDS === 0 || this.#roundTripMs === null;
    if (isDue && !signal.aborted) {
      const sample = await measureRoundTrip(this.#options);
      this.#roundTripMs = movingAverage(this.#roundTripMs, sample, ROUND_TRIP_SHARE);
    }
    await this.#record?.saveIfDue();
    this.#rounds += 1;
    return this.#rounds <= EARLY_ROUNDS ? EARLY_ROUND_MS : ROUND_MS;
  }
}

/** The most nodes to ping in one round. In a large cluster, a small sample is enough. */
const SAMPLED_MAX = 5;
/** Each node is pinged twice and the faster time is used, since the first ping may have waited behind other traffic. */
const PINGS = 2;

/** Returns the median round-trip time to a random sample of other nodes in milliseconds, or null if none responds. */
async function measureRoundTrip({ neighbours, clock, random, scope }: MeterOptions): Promise<number | null> {
  const ping = async ({ nodeId }: { readonly nodeId: string }): Promise<number> => {
    let bestMs = Number.POSITIVE_INFINITY;
    for (let nth = 0; nth < PINGS; nth += 1) {
      const sinceMs = clock.nowMs();
      if (!(await neighbours.echo(nodeId, scope.signal))) break;
      bestMs = Math.min(bestMs, clock.nowMs() - sinceMs);
    }
    return bestMs;
  };
  const shuffled = neighbours.reachable().map(({ nodeId }) => ({ nodeId, order: random.float() }));
  shuffled.sort((a, b) => a.order - b.order);
  const times = await Promise.all(shuffled.slice(0, SAMPLED_MAX).map(ping));
  const known = times.filter(Number.isFinite).sort((a, b) => a - b);
  return known[Math.floor((known.length - 1) / 2)] ?? null;
}

/** Nodes that are lost within this window count as lost together. The window is needed because each connection times out separately. */
const TOGETHER_MS = 30_000;
/** This node counts as cut off only if it lost at least this many nodes. If it lost just one, the fault could be on either side. */
const OTHERS_MIN = 2;

/**
 * Distinguishes a failure of this node's network link from an outage of the other nodes. This node was cut off if it lost all other nodes,
 * several of them at once, and one of them later returns without having restarted. A site-wide power cut would have restarted them all.
 */
export class LostLinks {
  #up: readonly Neighbour[] = [];
  #went: readonly { readonly neighbour: Neighbour; readonly atMs: number }[] = [];
  /** The nodes that were lost together in the current outage. */
  #lost: readonly Neighbour[] = [];

  /** Takes the currently reachable nodes. Returns true if this node has just reconnected after being cut off. */
  update(up: readonly Neighbour[], nowMs: number): boolean {
    const gone = this.#up.filter((neighbour) => !isAmong(up, neighbour));
    this.#up = up;
    this.#went = [
      ...this.#went.filter(({ neighbour, atMs }) => nowMs - atMs <= TOGETHER_MS && !isAmong(gone, neighbour)),
      ...gone.map((neighbour) => ({ neighbour, atMs: nowMs })),
    ];
    if (up.length === 0) {
      const together = new Set(this.#went.map(({ neighbour }) => neighbour.nodeId));
      if (gone.length > 0 && together.size >= OTHERS_MIN)
        this.#lost = this.#went.map(({ neighbour }) => neighbour);
      return false;
    }
    if (!up.some((neighbour) => isAmong(this.#lost, neighbour))) return false;
    this.#lost = [];
    return true;
  }
}

function isAmong(neighbours: readonly Neighbour[], { nodeId, epoch }: Neighbour): boolean {
  return neighbours.some((each) => each.nodeId === nodeId && each.epoch === epoch);
}
