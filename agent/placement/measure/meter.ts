import type { Clock, Timer } from "../../platform/clock.ts";
import type { Directory } from "../../platform/files/directory.ts";
import type { SystemFiles } from "../../platform/files/system-files.ts";
import type { Logger } from "../../platform/logger.ts";
import type { Random } from "../../platform/random.ts";
import { MachineWatch } from "./machine-watch.ts";
import { RunningMean, type SyncTimes } from "./measure-syncs.ts";
import { type Measures, type Neighbours, NOTHING_MEASURED } from "./measures.ts";
import { nameMachine } from "./name-machine.ts";
import { DiskProbe } from "./probe-disk.ts";
import { LostLinks, measureRoundTrip } from "./probe-network.ts";
import { ServiceRecord } from "./service-record.ts";

const LOOK_MS = 60_000;
/** The start of an agent needs the box for itself. */
const FIRST_MS = 2_000;
/** After that, until there is something to compare with and the others have been met. */
const EARLY_LOOK_MS = 5_000;
const EARLY_LOOKS = 6;
/** After the early looks, round trips are measured at one look in so many: they cost traffic, and seldom change. */
const ROUND_TRIP_LOOKS = 5;
/** Of the newest round trip in the mean. */
const ROUND_TRIP_SHARE = 0.3;

interface MeterOptions {
  /** Of the kernel. */
  readonly files: SystemFiles;
  /** Where the data is; absolute, without symbolic links. */
  readonly dataPath: string;
  /** On the same disk, for what the meter writes. Asked until it is there. */
  readonly directory: () => Promise<Directory>;
  /** As somebody else has found it lately; null if it is not known. */
  readonly freeBytes: () => number | null;
  readonly neighbours: Neighbours;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
  /** Fed by what the log writes. */
  readonly syncTimes: SyncTimes;
  /** What cannot fail did: the agent must stop. A disk or a kernel that does not answer is no failure, but unknown. */
  readonly onFailed: (error: unknown) => void;
}

/**
 * Measures the box, all the time and nearly for nothing.
 *
 *     SyncTimes      how long the log's own syncs take      DiskProbe      4 KiB where the log writes nothing
 *     MachineWatch   what the kernel tells                  ServiceRecord  how long it runs, and what befell it
 */
export class Meter {
  readonly #options: MeterOptions;
  readonly #machine: MachineWatch;
  readonly #probe: DiskProbe;
  readonly #roundTrip = new RunningMean(ROUND_TRIP_SHARE);
  readonly #lostLinks = new LostLinks();
  #record: ServiceRecord | null = null;
  #machineName: string | null = null;
  #naming: Promise<void> = Promise.resolve();
  #looks = 0;
  #timer: Timer | null = null;
  #running: Promise<unknown> = Promise.resolve();
  #stopListening: (() => void) | null = null;
  readonly #stopping = new AbortController();

  constructor(options: MeterOptions) {
    this.#options = options;
    this.#machine = new MachineWatch(options);
    this.#probe = new DiskProbe({ ...options, times: options.syncTimes });
  }

  /** Nobody has to wait for it. */
  start(): void {
    const { neighbours, clock, onFailed } = this.#options;
    const look = (): void => {
      if (this.#lostLinks.look(neighbours.reachable(), clock.nowMs())) this.#record?.lostLink();
    };
    look();
    this.#stopListening = neighbours.onChange(look);
    this.#running = this.#begin().catch(onFailed);
  }

  /** As far as is known by now. */
  get measures(): Measures {
    const { syncTimes, freeBytes } = this.#options;
    return {
      ...NOTHING_MEASURED,
      machine: this.#machineName,
      ...this.#machine.measures,
      ...(this.#probe.fault !== null && { fileSystem: this.#probe.fault }),
      ...this.#record?.summary,
      syncMs: syncTimes.p95Ms,
      freeBytes: freeBytes(),
      roundTripMs: this.#roundTrip.value,
    };
  }

  /** `isClean`: the agent was told to stop, and nothing had failed; else this end counts as a failure. */
  async stop(isClean: boolean): Promise<void> {
    this.#stopping.abort();
    this.#stopListening?.();
    this.#timer?.cancel();
    await Promise.all([this.#running, this.#naming, this.#probe.stop()]);
    await this.#record?.close(isClean);
  }

  async #begin(): Promise<void> {
    const { directory, clock } = this.#options;
    this.#record = await ServiceRecord.open(directory, clock);
    if (this.#stopping.signal.aborted) return;
    this.#probe.start();
    this.#wait(FIRST_MS);
  }

  #wait(ms: number): void {
    const { clock, onFailed } = this.#options;
    if (this.#stopping.signal.aborted) return;
    this.#timer = clock.setTimer(ms, () => {
      this.#running = this.#look().catch(onFailed);
    });
  }

  async #look(): Promise<void> {
    const { signal } = this.#stopping;
    if (this.#looks === 0)
      this.#naming = nameMachine({ ...this.#options, signal }).then((name) => {
        this.#machineName = name;
      }, this.#options.onFailed);
    await this.#machine.look();
    const isDue =
      this.#looks <= EARLY_LOOKS || this.#looks % ROUND_TRIP_LOOKS === 0 || this.#roundTrip.value === null;
    if (isDue && !signal.aborted) this.#roundTrip.add(await measureRoundTrip({ ...this.#options, signal }));
    await this.#record?.keep();
    this.#looks += 1;
    this.#wait(this.#looks <= EARLY_LOOKS ? EARLY_LOOK_MS : LOOK_MS);
  }
}
