import type { DurableLog, UnopenedLog } from "../../../agent/core/log/durable-log.ts";
import { findLog } from "../../../agent/core/log/log-recovery.ts";
import type { LogContent } from "../../../agent/core/log/log-types.ts";
import { logLost } from "../../../agent/core/membership/data/data-directory-errors.ts";
import type { DamagedData, Storage } from "../../../agent/core/membership/data/open-storage.ts";
import { assertOneHistory, isBlank, logUnproven } from "../../../agent/core/replica/consensus/log-startup.ts";
import type { LogPosition } from "../../../agent/core/store/data/types.ts";
import { StallTimer } from "../../../agent/core/store/worker/stall-timer.ts";
import type { Logger } from "../../../agent/platform/logger.ts";
import { isTrivetError, TrivetError } from "../../../agent/platform/trivet-error.ts";
import { check } from "../checks/violation.ts";
import type { Machine } from "./machine.ts";
import { ModelStore } from "./model-store.ts";
import { ModelWork } from "./model-work.ts";
import { readSimLog, watchLog } from "./sim-log.ts";

/** How long it takes to write a small file. */
const RECORD_MS = 5;

/** The number of steps in a pass over the files. */
const OPENING_STEPS = 10;

/** The probability that a store is slow, in runs that have slow stores. */
const SLOW_RATE = 0.4;

/** Errors that a bad disk explains. */
const DISK_ERRORS = ["log-failed", "log-full"];

export interface SimStorageOptions {
  readonly machine: Machine;
  readonly clusterId: string;
  readonly isAlive: () => boolean;
  readonly logger: Logger;
  readonly onStoreFailed: (error: unknown) => void;
}

/** Opens one process's log and databases as `NodeStorage` does, and manages their data as `DataDirectory` does. */
export class SimStorage implements DamagedData {
  readonly #options: SimStorageOptions;
  #hadDiskFault = false;
  #hadStoreFault = false;
  #isLogWhole = false;
  #log: DurableLog | null = null;
  #store: ModelStore | null = null;

  constructor(options: SimStorageOptions) {
    this.#options = options;
  }

  get clusterId(): string | null {
    return this.#data.hasJoined ? this.#options.clusterId : null;
  }

  /** Always true, because the faults never damage what could be the last replica. */
  readonly hasOtherMembers = true;

  get memberId(): string {
    return this.#data.memberId;
  }

  get identity(): { readonly nodeId: string } {
    const { env, number } = this.#options.machine;
    return { nodeId: env.nodeIds[number] ?? "" };
  }

  get store(): ModelStore | null {
    return this.#store;
  }

  async open(): Promise<Storage> {
    const { machine, isAlive } = this.#options;
    const data = this.#data;
    if (data.rejoin === "emptying") this.#empty();
    const { content, wasClosed, open } = await this.#readLog();
    if (isBlank(content) && !data.mayBeBlank) {
      // If a log has only a few batches, damage may destroy all of them.
      const mayBeGone = data.isLogLost || data.mediumFault !== null;
      check(mayBeGone, () => `node ${machine.number} finds its log empty`);
      throw logLost(data.disk.path, "the log is blank");
    }
    this.#isLogWhole = content.base.index === 0;
    if (data.files.isDamaged) {
      const damage = new TrivetError("store-damaged", "The databases of the model are damaged.");
      if (!wasClosed && this.clusterId !== null) throw logUnproven(damage);
      if (!this.#isLogWhole) throw damage;
      this.#renewFiles();
    }
    const store = this.#openStore();
    try {
      this.#assertOneHistory(store, content);
      const { log, recovered } = await open();
      if (recovered.tornBytes > 0) await this.#checkWiped();
      machine.env.watch.logOf(data.memberId).opened(recovered);
      this.#log = log;
      this.#store = store;
      return { log: watchLog(log, machine, isAlive), recovered, store };
    } catch (error) {
      await store.close();
      throw error;
    }
  }

  async close(): Promise<void> {
    await this.#store?.close();
    await this.#log?.close();
  }

  /** See `DataDirectory`. The identity record is written first, and the next start completes the job after a crash. */
  async beginIncarnation(): Promise<string> {
    this.#checkExpendable();
    await this.#recordWritten();
    this.#data.renew();
    this.#data.rejoin = "emptying";
    await this.#recordWritten();
    this.#empty();
    return "elsewhere";
  }

  async quarantineDatabases(): Promise<string> {
    await this.#recordWritten();
    if (this.#isLogWhole) this.#renewFiles();
    else this.#data.renewFiles();
    return "elsewhere";
  }

  hasReasonToFail(error: unknown): boolean {
    if (!isTrivetError(error)) return false;
    if (error.code === "store-failed") return this.#hadStoreFault;
    return this.#hadDiskFault && DISK_ERRORS.includes(error.code);
  }

  get #data(): Machine["data"] {
    return this.#options.machine.data;
  }

  #assertOneHistory(store: ModelStore, content: LogContent): void {
    try {
      assertOneHistory(store, content);
    } catch (error) {
      const { number } = this.#options.machine;
      check(this.#data.mediumFault !== null, () => `node ${number} finds its log cut short without a fault`);
      throw error;
    }
  }

  async #readLog(): Promise<UnopenedLog> {
    const { machine } = this.#options;
    const onFault = () => {
      this.#hadDiskFault = true;
    };
    try {
      return await readSimLog({ ...this.#options, onFault });
    } catch (error) {
      const isCorrupt = isTrivetError(error, "log-corrupt");
      check(
        !isCorrupt || this.#data.mediumFault !== null,
        () => `node ${machine.number} finds its log corrupt without a fault`,
      );
      throw error;
    }
  }

  /** Checks W4 of `FoundLog`. The remains of a torn batch do harm only after a rare series of writes and crashes, so look for them now. */
  async #checkWiped(): Promise<void> {
    // Read a copy, which has no faults and takes no time.
    const { torn } = await findLog(this.#data.disk.copy());
    check(torn === undefined, () => `node ${this.#options.machine.number} has kept a torn batch in its log`);
  }

  #empty(): void {
    this.#data.clear();
    this.#data.rejoin = "empty";
  }

  /** Rebuilds the databases from the local log, without help from other nodes. */
  #renewFiles(): void {
    const { env } = this.#options.machine;
    this.#data.renewFiles();
    if (this.#data.mediumFault === null) env.lost.delete(this.#data.memberId);
  }

  /** The old member's data may be discarded only if a quorum of others holds everything that it might hold. */
  #checkExpendable(): void {
    const { machine } = this.#options;
    machine.env.watch.givenUp(this.#data.memberId);
    machine.env.log(machine.number, "discards its data");
  }

  #recordWritten(): Promise<void> {
    const { machine, isAlive } = this.#options;
    return new Promise((resolve) => machine.clock.after(RECORD_MS, machine.number, isAlive, resolve));
  }

  #openStore(): ModelStore {
    const { machine } = this.#options;
    const { env, data, space } = machine;
    const { mix, watch, replicas, objects, values } = env;
    const { memberId, files } = data;
    const installed = ({ index, term }: LogPosition) => {
      if (watch.hasForked) return;
      watch.installed(memberId, { index, term });
      check(!files.isFlipped, () => `${memberId} installed a snapshot with a flipped bit`);
      for (const file of [files.app, files.state]) replicas.installed(memberId, file.kind, index, file.state);
      if (data.mediumFault === null) env.lost.delete(memberId);
    };
    const recovered = files.recoverInstall();
    if (recovered !== null) installed(recovered);
    // A start removes whatever an earlier process had staged.
    space.unstage();
    return new ModelStore({
      files,
      space,
      snapshotBytesMin: mix.store.snapshotBytesMin,
      plainTables: mix.store.plainTables,
      results: machine.results,
      work: this.#openWork(),
      readOver: (onProgress) => this.#readOver(onProgress),
      onInstalled: (position) => {
        installed(position);
        this.#maybeDieBeforeLogSync();
      },
      onApplied: (entry, file, effect) => {
        if (watch.hasForked) return;
        watch.applied(memberId, entry, effect);
        replicas.applied(memberId, file.kind, entry.index, file.state);
        objects.happened(effect.events);
        if (file.kind === "state") env.kv.applied(memberId, entry, file.kv, effect);
        else env.stream.applied(memberId, file.stream);
        values.happened(entry.index, effect.written);
      },
    });
  }

  #maybeDieBeforeLogSync(): void {
    const { machine, isAlive } = this.#options;
    const { world, mix, streamOf, isFaultPhase } = machine.env;
    const random = streamOf("crashes after installs");
    if (!random.isTrue(mix.storeFaults.diesAfterInstallRate)) return;
    world.at(mix.disk.syncMs * random.float(), machine.number, () => {
      if (isAlive() && isFaultPhase()) machine.crash({ isPowerCut: random.isTrue(mix.process.powerCutRate) });
    });
  }

  async #readOver(onProgress: () => void): Promise<void> {
    const { env, clock, number } = this.#options.machine;
    const stepMs = env.mix.storeFaults.openMs / OPENING_STEPS;
    for (let step = 0; step < OPENING_STEPS && stepMs > 0 && env.isFaultPhase(); step += 1) {
      await new Promise<void>((resolve) => clock.after(stepMs, number, this.#options.isAlive, resolve));
      onProgress();
    }
  }

  #openWork(): ModelWork {
    const { machine, isAlive } = this.#options;
    const { env, clock, number, hang } = machine;
    const { world, random, mix, isFaultPhase } = env;
    const faults = env.streamOf(`store ${number}`);
    const { slowestFactor } = mix.storeFaults;
    const slowness = slowestFactor > 0 && faults.isTrue(SLOW_RATE) ? faults.magnitude(1, slowestFactor) : 1;
    let freeMs = 0;
    return new ModelWork({
      later: (act) => {
        const ms = mix.store.applyMs * random.between(0.5, 1.5) * (isFaultPhase() ? slowness : 1);
        freeMs = Math.max(freeMs, world.nowMs) + ms;
        clock.after(freeMs - world.nowMs, number, isAlive, () => {
          // Queue after the tasks that are already waiting.
          if (hang.isOn) hang.wait(() => clock.after(0, number, isAlive, act));
          else act();
        });
      },
      after: (ms, act) => clock.after(ms, number, isAlive, act),
      silence: new StallTimer(clock),
      transferred: async () => {
        const ms = mix.storeFaults.transferMs * faults.between(0.5, 1.5);
        if (ms > 0 && isFaultPhase())
          await new Promise<void>((resolve) => clock.after(ms, number, isAlive, resolve));
      },
      goesWrong: (kind) => {
        const rate = mix.storeFaults.rates[kind];
        const isWrong = rate > 0 && faults.isTrue(rate) && isFaultPhase();
        if (isWrong && kind === "change") this.#hadStoreFault = true;
        return isWrong;
      },
      onFailed: (error) => this.#options.onStoreFailed(error),
    });
  }
}
