import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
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

const ROUND_MS = 60_000;
/** The start of an agent needs the box for itself. */
const FIRST_MS = 2_000;
/** After that, until there is something to compare with and the others have been met. */
const EARLY_ROUND_MS = 5_000;
const EARLY_ROUNDS = 6;
/** After the early rounds, round trips are measured in one round of so many: they cost traffic, and seldom change. */
const ROUND_TRIP_ROUNDS = 5;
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
  readonly scope: Scope;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
  /** Fed by what the log writes. */
  readonly syncTimes: SyncTimes;
  /** True if the agent is stopping for an error, which counts against the box. A failed start, such as on a port that is taken, does not. */
  readonly hasCrashed: () => boolean;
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
  #rounds = 0;

  constructor(options: MeterOptions) {
    this.#options = options;
    this.#machine = new MachineWatch(options);
    this.#probe = new DiskProbe({ ...options, times: options.syncTimes });
  }

  /** Measures in the background. A disk or a kernel that does not respond is not an error: its measures stay unknown. */
  start(): void {
    const { neighbours, scope, clock, hasCrashed } = this.#options;
    const look = (): void => {
      if (this.#lostLinks.look(neighbours.reachable(), clock.nowMs())) this.#record?.lostLink();
    };
    look();
    const begun = this.#begin();
    scope.spawn(begun);
    scope.defer(async () => {
      await Promise.allSettled([begun, this.#naming]);
      await this.#record?.close(!hasCrashed());
    });
    scope.defer(neighbours.onChange(look));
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
    await this.#machine.look();
    const isDue =
      this.#rounds <= EARLY_ROUNDS ||
      this.#rounds % ROUND_TRIP_ROUNDS === 0 ||
      this.#roundTrip.value === null;
    if (isDue && !signal.aborted) this.#roundTrip.add(await measureRoundTrip({ ...this.#options, signal }));
    await this.#record?.keep();
    this.#rounds += 1;
    return this.#rounds <= EARLY_ROUNDS ? EARLY_ROUND_MS : ROUND_MS;
  }
}
