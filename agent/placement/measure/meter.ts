import { execFile } from "node:child_process";
import type { Context } from "../../platform/async/context.ts";
import type { Directory } from "../../platform/files/directory.ts";
import type { SystemFiles } from "../../platform/files/system-files.ts";
import type { Logger } from "../../platform/logger.ts";
import { DiskProbe, type SyncTimes } from "./disk-latency.ts";
import { MachineWatch, type MachineWatchOptions } from "./machine-watch.ts";
import { type Measures, movingAverage, type Neighbours } from "./measures.ts";
import { LostLinks, measureRoundTrip } from "./probe-network.ts";
import { ServiceRecord } from "./service-record.ts";

const ROUND_MS = 60_000;
/** The first round is delayed so that it does not compete with the agent's startup. */
const FIRST_MS = 2_000;
/** The first rounds come quickly, to collect a baseline and to measure other nodes as they are discovered. */
const EARLY_ROUND_MS = 5_000;
const EARLY_ROUNDS = 6;
/** After the early rounds, round trips are measured only every this many rounds. They cost traffic and rarely change. */
const ROUND_TRIP_ROUNDS = 5;
/** The weight of the newest round trip in the moving average. */
const ROUND_TRIP_SHARE = 0.3;

interface MeterOptions extends MachineWatchOptions, Context {
  /** Opens a directory on the data disk for the meter's own files. It is retried until it succeeds. */
  readonly directory: () => Promise<Directory>;
  /** Returns the last known free space, or null if it is unknown. */
  readonly freeBytes: () => number | null;
  readonly neighbours: Neighbours;
  /** The sync latencies that the log records. */
  readonly syncTimes: SyncTimes;
  /** True if the agent is stopping for an error, which counts against the box. A failed start, such as on a port that is taken, does not. */
  readonly hasCrashed: () => boolean;
}

/**
 * Measures the machine continuously and cheaply, from four sources:
 * - `SyncTimes` times the log's own syncs;
 * - `DiskProbe` writes 4 KiB when the log is idle;
 * - `MachineWatch` samples the kernel's statistics;
 * - `ServiceRecord` tracks running time, crashes and lost connections.
 */
export class Meter {
  readonly #options: MeterOptions;
  readonly #machine: MachineWatch;
  readonly #probe: DiskProbe;
  readonly #lostLinks = new LostLinks();
  #record: ServiceRecord | null = null;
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
    this.#record = await ServiceRecord.open(directory, clock);
    this.#probe.start();
    const task = scope.every(ROUND_MS, () => this.#measure(), FIRST_MS);
    scope.defer(task.idle);
  }

  /** Resolves with the time until the next round. */
  async #measure(): Promise<number> {
    const { scope } = this.#options;
    const { signal } = scope;
    if (this.#rounds === 0) {
      this.#naming = nameMachine({ ...this.#options, signal }).then((name) => {
        this.#machineName = name;
      });
      scope.spawn(this.#naming);
    }
    await this.#machine.sample();
    const isDue =
      this.#rounds <= EARLY_ROUNDS || this.#rounds % ROUND_TRIP_ROUNDS === 0 || this.#roundTripMs === null;
    if (isDue && !signal.aborted) {
      const sample = await measureRoundTrip({ ...this.#options, signal });
      this.#roundTripMs = movingAverage(this.#roundTripMs, sample, ROUND_TRIP_SHARE);
    }
    await this.#record?.saveIfDue();
    this.#rounds += 1;
    return this.#rounds <= EARLY_ROUNDS ? EARLY_ROUND_MS : ROUND_MS;
  }
}

const DEADLINE_MS = 10_000;
const DMI = "sys/class/dmi/id";

/**
 * Detects the model on systems other than Linux. It runs in a child process because `systeminformation` is large and starts other programs.
 * That package is available only in a checkout. The bundle and the npm package omit it, since production boxes run Linux.
 */
const ASK_SYSTEM = `
  import { cpus } from "node:os";
  import { system } from "systeminformation/system";
  const { manufacturer, model, version } = await system();
  console.log([manufacturer, model, version, cpus()[0]?.model].filter(Boolean).join(", "));
`;

/** Returns the hardware model, such as `Raspberry Pi 4 Model B Rev 1.4`, or null if it is unknown or detection times out. */
export async function nameMachine(options: {
  readonly files: SystemFiles;
  readonly logger: Logger;
  readonly signal: AbortSignal;
}): Promise<string | null> {
  const { files, logger, signal } = options;
  if (process.platform === "linux") return readName(files);
  const program = ["--input-type=module", "--eval", ASK_SYSTEM];
  const limits = { cwd: import.meta.dirname, timeout: DEADLINE_MS, killSignal: "SIGKILL", signal } as const;
  return new Promise((resolve) => {
    execFile(process.execPath, program, limits, (error, stdout, stderr) => {
      if (error !== null && !signal.aborted) {
        const [reason] = /^\w*Error.*$/m.exec(stderr) ?? ["no response"];
        logger.log("info", "Could not detect the hardware model.", { reason });
      }
      resolve((error === null && stdout.trim()) || null);
    });
  });
}

/** Reads the model from the device tree on ARM boards, and from the BIOS (DMI) elsewhere. */
async function readName(files: SystemFiles): Promise<string | null> {
  const board = (await files.read("proc/device-tree/model"))?.replaceAll("\0", "");
  if (board) return board;
  const [, processor] = /^model name\s*: (.+)$/m.exec((await files.read("proc/cpuinfo")) ?? "") ?? [];
  const [vendor, product] = [await files.read(`${DMI}/sys_vendor`), await files.read(`${DMI}/product_name`)];
  return [vendor, product, processor].filter(Boolean).join(", ") || null;
}
