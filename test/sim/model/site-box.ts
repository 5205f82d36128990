import type { Bus } from "../../../agent/core/bus/bus.ts";
import type { Peer } from "../../../agent/core/bus/mesh/peer-table.ts";
import type { PresenceBody } from "../../../agent/core/bus/presence.ts";
import type { ObjectsService } from "../../../agent/core/datastore/objects-service.ts";
import { clusterObjects, clusterSql } from "../../../agent/core/datastore/services/services.ts";
import type { SqlService } from "../../../agent/core/datastore/sql-service.ts";
import { DurableLog } from "../../../agent/core/log/durable-log.ts";
import type { DataDirectory } from "../../../agent/core/membership/data/data-directory.ts";
import { logLost } from "../../../agent/core/membership/data/data-directory-errors.ts";
import type { MemberStorage, Storage, StoreOwner } from "../../../agent/core/membership/data/open-storage.ts";
import { Membership } from "../../../agent/core/membership/lifecycle/membership.ts";
import { NO_NOTE, type ScoreNote } from "../../../agent/core/placement/score-note.ts";
import { assertOneHistory, isBlank, logUnproven } from "../../../agent/core/replica/consensus/log-startup.ts";
import { DiskWatch } from "../../../agent/core/replica/disk-state.ts";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { Services } from "../../../agent/core/status/service.ts";
import { StallTimer } from "../../../agent/core/store/worker/stall-timer.ts";
import { Scope } from "../../../agent/platform/async/scope.ts";
import type { Clock } from "../../../agent/platform/clock.ts";
import { isTrivetError, TrivetError } from "../../../agent/platform/trivet-error.ts";
import { PROVISIONAL_KEYS } from "../../harness/provisional-keys.ts";
import { BusRefusals } from "../faults/bus-refusals.ts";
import { diskFaults } from "../faults/disk-faults.ts";
import type { FaultMix } from "../faults/fault-mix.ts";
import { WrongResults } from "../faults/wrong-results.ts";
import { ModelStore } from "./model-store.ts";
import { ModelWork } from "./model-work.ts";
import { OBJECT_KIND } from "./object-kind.ts";
import { SimClock } from "./sim-clock.ts";
import { SimDiskSpace } from "./sim-disk-space.ts";
import type { SimNetwork } from "./sim-network.ts";
import { ProcessDied } from "./sim-process.ts";
import type { SimRandom } from "./sim-random.ts";
import { SimTransport } from "./sim-transport.ts";
import { SiteDirectory, SiteDisk } from "./site-directory.ts";
import type { World } from "./world.ts";

const TIMING = {
  heartbeatMs: 150,
  electionMs: 900,
  electionMaxMs: 10_000,
  idleHeartbeatMs: 1_000,
  firstElectionMs: 150,
};
/** How often a box polls the presence of the others. */
const HEAR_MS = 200;
/** How long a broker keeps the presence of a box that hangs or has lost power. */
const KEEPALIVE_MS = 5_000;
const SERVICE_RESTART_MS = 2_000;
const SALE = { kind: OBJECT_KIND, namespace: "", name: "sale" };

/** What all boxes of a run share. */
export interface Site {
  readonly world: World;
  readonly random: SimRandom;
  readonly network: SimNetwork;
  readonly disk: FaultMix["disk"];
  readonly boxes: readonly SiteBox[];
  readonly nodeIds: readonly string[];
  readonly isFaultPhase: () => boolean;
  /** Returns how long a box takes to open its storage. The box already announces its presence meanwhile. */
  readonly openingMs: () => number;
  /** Called when a box gives up its member and that member's data. */
  readonly onDiscard: (box: SiteBox) => void;
  readonly log: (box: number, text: string) => void;
}

interface Crash {
  readonly isPowerCut?: boolean;
  /** With `disk`, the box keeps nothing but its key. */
  readonly loses?: "log" | "databases" | "disk" | null;
}

/** A box with a real `Membership`. It starts brand-new, without a cluster. */
export class SiteBox {
  readonly number: number;
  readonly expect: number;
  readonly clock: SimClock;
  /** How much longer than usual each sync of the log takes. */
  extraSyncMs = 0;
  readonly #site: Site;
  readonly #disk: SiteDisk;
  #process: SiteProcess | null = null;
  #starts = 0;
  #silentSinceMs = 0;
  /** The presence that outlives a power cut, because no socket closes. */
  #lingering: PresenceBody | null = null;
  #ineligibleUntilMs = 0;

  constructor(number: number, expect: number, site: Site) {
    this.number = number;
    this.expect = expect;
    this.#site = site;
    this.#disk = new SiteDisk(site.nodeIds[number] ?? "", () => site.onDiscard(this));
    this.clock = new SimClock(site.world, { rate: 1, offsetMs: site.random.between(0, 1e6) });
  }

  /** Null while it is down. */
  get process(): SiteProcess | null {
    return this.#process;
  }

  /** The cluster ID on its disk. */
  get clusterId(): string | null {
    return this.#disk.record.clusterId;
  }

  get memberId(): string {
    return this.#disk.data.memberId;
  }

  /** True while its agent runs, and has opened its storage. */
  get isUp(): boolean {
    return this.#process?.isOpen === true && !this.clock.isPaused;
  }

  get note(): ScoreNote {
    const isOnBattery = this.#site.world.nowMs < this.#ineligibleUntilMs;
    return { ...NO_NOTE, score: 50, ineligible: isOnBattery ? ["on-battery"] : [] };
  }

  toString(): string {
    return `box ${this.number}: ${this.#process?.status.cluster.health ?? "off"}`;
  }

  get starts(): number {
    return this.#starts;
  }

  /** The presence that other boxes see. Null once they know that this box is gone. */
  get announced(): PresenceBody | null {
    const isSilent = this.#process === null || this.clock.isPaused;
    if (isSilent && this.#site.world.nowMs - this.#silentSinceMs > KEEPALIVE_MS) return null;
    return this.#process === null ? this.#lingering : this.#process.announced;
  }

  start(): void {
    if (this.#process !== null) return;
    this.#starts += 1;
    this.#site.log(this.number, "starts");
    this.#process = new SiteProcess(this, this.#site, this.#disk);
    this.#process.run();
  }

  /** Cuts the power or kills the process. The box returns after `awayMs`. */
  crash(awayMs: number, { isPowerCut = true, loses = null }: Crash = {}): void {
    if (this.#process === null) return;
    const { network, random, world, log } = this.#site;
    log(
      this.number,
      `${isPowerCut ? "loses power" : "ends"} for ${Math.round(awayMs)} ms${loses ? `, and its ${loses}` : ""}`,
    );
    this.#lingering = isPowerCut ? this.announced : null;
    this.#silentSinceMs = world.nowMs;
    this.#process.died();
    this.#process = null;
    network.attach(this.number, null);
    this.clock.wake();
    this.#disk.data.crash(random, isPowerCut);
    if (loses === "log") this.#disk.data.loseLog();
    if (loses === "databases") this.#disk.data.files.isDamaged = true;
    if (loses === "disk") this.#disk.wipe();
    world.at(awayMs, this.number, () => this.start());
  }

  /** See `NodeData.remember`. */
  remember(): () => void {
    return this.#disk.data.remember();
  }

  hang(ms: number): void {
    this.#site.log(this.number, `hangs for ${Math.round(ms)} ms`);
    if (this.#process !== null && !this.clock.isPaused) this.#silentSinceMs = this.#site.world.nowMs;
    this.clock.pause(ms);
  }

  becomeIneligible(ms: number): void {
    this.#site.log(this.number, `runs on battery for ${Math.round(ms)} ms`);
    this.#ineligibleUntilMs = this.#site.world.nowMs + ms;
  }

  /** Called just before and just after a write becomes durable, where a fault may strike. */
  step(): void {
    const { random, disk, isFaultPhase, world } = this.#site;
    if (!isFaultPhase() || !random.isTrue(disk.diesInCallRate)) return;
    const process = this.#process;
    world.at(0, this.number, () => {
      if (this.#process === process) this.strike();
    });
  }

  /** Injects a random hang or crash. */
  strike(msMin = 50): void {
    const { random } = this.#site;
    const ms = random.magnitude(msMin, 60_000);
    if (random.isTrue(0.4)) this.hang(ms);
    else this.crash(ms, { isPowerCut: random.isTrue(0.8), loses: random.isTrue(0.1) ? "disk" : null });
  }

  failed(process: SiteProcess, error: unknown): void {
    if (this.#process !== process) return;
    this.#site.log(this.number, `fails: ${error}`);
    // The service manager restarts the agent.
    if (isTrivetError(error, "founding-late")) this.crash(SERVICE_RESTART_MS, { isPowerCut: false });
    else this.#site.world.end({ kind: "violation", error });
  }
}

/** The part of the bus that `Membership` uses without encryption. */
class SiteBus
  extends SimTransport
  implements
    Pick<
      Bus,
      | "duplicate"
      | "announce"
      | "awayMs"
      | "links"
      | "keyMismatches"
      | "nodesWithOtherKey"
      | "onUnauthenticatedRequest"
    >
{
  announced: PresenceBody | null = null;

  announce(presence: PresenceBody): void {
    // Keep the same object while its content is unchanged.
    if (JSON.stringify(presence) !== JSON.stringify(this.announced)) this.announced = presence;
  }

  awayMs(): null {
    return null;
  }

  links(): readonly [] {
    return [];
  }

  nodesWithOtherKey(): readonly [] {
    return [];
  }

  onUnauthenticatedRequest(): () => void {
    return () => undefined;
  }

  keyMismatches(): readonly [] {
    return [];
  }
}

class SiteProcess implements MemberStorage {
  readonly #box: SiteBox;
  readonly #site: Site;
  readonly #disk: SiteDisk;
  readonly #directory: SiteDirectory;
  readonly #clock: Clock;
  readonly #bus: SiteBus;
  readonly #membership: Membership;
  readonly #objects: ObjectsService;
  readonly #heard = new Map<string, Peer>();
  readonly #callers = new Set<(error: Error) => void>();
  #isAlive = true;
  #opened: { readonly log: DurableLog; readonly store: ModelStore } | null = null;

  constructor(box: SiteBox, site: Site, disk: SiteDisk) {
    const { number, starts, expect } = box;
    const { nodeIds, random, network, boxes, world, log } = site;
    this.#box = box;
    this.#site = site;
    this.#disk = disk;
    this.#clock = box.clock.forProcess(number, this.#alive, () => 0.1);
    const nodeId = nodeIds[number] ?? "";
    this.#directory = new SiteDirectory(disk, nodeId, starts, async () => {
      box.step();
      await this.#wait(2 * site.disk.syncMs);
      box.step();
    });
    const clock = this.#clock;
    const bad = { noRouteRate: 0, tooManyRate: 0, busyRate: 0 };
    this.#bus = new SiteBus({
      epoch: starts,
      nodeIds,
      clock,
      isAlive: this.#alive,
      send: (to, packet) => network.send(number, to, packet),
      epochOf: (other) => boxes[other]?.starts ?? 0,
      peers: () => this.#heard,
      refusals: new BusRefusals(random, bad, site.isFaultPhase),
      onProgramError: (error) => world.end({ kind: "violation", error }),
    });
    network.attach(number, (from, packet) => {
      box.clock.after(0, number, this.#alive, () => this.#bus.receive(from, packet));
    });
    const logger = {
      log: (_level: string, message: string, fields?: unknown) => {
        if (this.#isAlive) log(number, `${message} ${JSON.stringify(fields ?? {})}`);
      },
    };
    const onFailed = (error: unknown): void => box.failed(this, error);
    const space = new SimDiskSpace(random, () => false);
    const scope = new Scope(clock, onFailed);
    this.#membership = new Membership({
      scope,
      upgradeDelayMs: () => 3_600_000,
      node: { version: "1", name: `n${number}`, broker: null },
      services: new Services(),
      clusterName: "shop",
      token: null,
      expect,
      hasSeeds: true,
      timing: TIMING,
      logRetainBytes: 100_000,
      storage: this,
      clock,
      random,
      logger,
      onFailed,
      keys: PROVISIONAL_KEYS,
      // `Membership` uses nothing else of these two here.
      data: this.#directory as unknown as DataDirectory,
      bus: this.#bus as unknown as Bus,
      diskWatch: new DiskWatch({ space, watermarkBytes: 0, scope, clock, logger }),
      scoreCard: {
        get note() {
          return box.note;
        },
        report: { score: 50, legs: [], mayVote: true, obstacles: [], labels: {} } as never,
      },
      isClockSynchronized: async () => false,
      brokers: () => [],
      names: () => new Map(),
      onLeft: () => undefined,
    });
    this.#objects = clusterObjects(this.#membership.datastore, clock);
  }

  get announced(): PresenceBody | null {
    return this.#bus.announced;
  }

  get status(): AgentStatus {
    return this.#membership.status();
  }

  get fullStatus(): AgentStatus {
    return this.#membership.fullStatus();
  }

  dismiss(node: string): Promise<void> {
    return this.#membership.dismiss(node);
  }

  get isOpen(): boolean {
    return this.#opened !== null;
  }

  /** Resolves once a write through this process is acknowledged. Rejects like `ObjectsService.write`. */
  async write(timeoutMs: number, body: Uint8Array = Uint8Array.of(1)): Promise<void> {
    await this.#objects.write([{ kind: "put", key: SALE, body, revision: null }], { timeoutMs });
  }

  /** Resolves with the body of the last write. Rejects like `ObjectsService.get`. */
  async read(timeoutMs: number): Promise<Uint8Array | undefined> {
    return (await this.#objects.get(SALE, { level: "linearizable", timeoutMs })).object?.body;
  }

  /** Settles like `use`, or rejects with `ProcessDied` if this process ends first. */
  withSql<T>(use: (sql: SqlService, clock: Clock) => Promise<T>): Promise<T> {
    return new Promise<T>((resolve, reject) => {
      this.#callers.add(reject);
      use(clusterSql(this.#membership.datastore, this.#clock), this.#clock)
        .finally(() => this.#callers.delete(reject))
        .then(resolve, reject);
    });
  }

  run(): void {
    this.#hear();
    this.#membership.start().catch((error: unknown) => this.#box.failed(this, error));
  }

  died(): void {
    this.#isAlive = false;
    for (const reject of this.#callers) reject(new ProcessDied());
  }

  async open({ onFailed = () => undefined }: StoreOwner): Promise<Storage> {
    const { data } = this.#disk;
    const { random, isFaultPhase, openingMs, disk: mix } = this.#site;
    await this.#wait(openingMs());
    data.disk.onCall = diskFaults({
      random,
      isFaultPhase,
      isFull: () => false,
      wait: (ms) => this.#wait(ms + this.#box.extraSyncMs),
      mix: { ...mix, failedSyncRate: 0, failedWriteRate: 0, diesInCallRate: 0 },
      onDeath: () => undefined,
      onFault: () => undefined,
    });
    const logger = { log: () => undefined };
    const { content, wasClosed, open } = await DurableLog.read({
      directory: data.disk,
      logger,
      segmentBytes: 4096,
    });
    if (isBlank(content) && !this.#directory.mayBeBlank) throw logLost(data.disk.path, "the log is blank");
    if (data.files.isDamaged) {
      const damage = new TrivetError("store-damaged", "The databases of the model are damaged.");
      throw wasClosed ? damage : logUnproven(damage);
    }
    const store = this.#openStore(onFailed);
    assertOneHistory(store, content);
    const { log, recovered } = await open();
    this.#opened = { log, store };
    const append = async (...batch: Parameters<DurableLog["append"]>): Promise<void> => {
      this.#box.step();
      await log.append(...batch);
      this.#box.step();
    };
    return { log: { append, compact: (base) => log.compact(base) }, recovered, store };
  }

  async close(): Promise<void> {
    await this.#opened?.store.close();
    await this.#opened?.log.close();
    this.#opened = null;
  }

  salvage(): never {
    throw new Error("The model keeps no quarantined data.");
  }

  readonly #alive = (): boolean => this.#isAlive;

  #wait(ms: number): Promise<void> {
    const { clock, number } = this.#box;
    return new Promise((resolve) => clock.after(ms, number, this.#alive, resolve));
  }

  /** Updates the peers and their presence. A peer that goes down keeps its last presence. */
  #hear(): void {
    const { boxes, network, nodeIds } = this.#site;
    for (const { number, starts: epoch, announced } of boxes) {
      if (number === this.#box.number) continue;
      const nodeId = nodeIds[number] ?? "";
      const known = this.#heard.get(nodeId);
      const isHere = announced !== null && !network.isCut(number, this.#box.number);
      if (!isHere && known?.up !== true) continue;
      const presence = isHere ? announced : (known?.presence ?? null);
      if (known?.up === isHere && known.presence === presence) continue;
      const peer = { nodeId, epoch, presence, up: isHere, suspect: false };
      this.#heard.set(nodeId, peer);
      if (isHere) this.#bus.heard({ kind: known?.up === true ? "changed" : "up", nodeId, peer });
      else this.#bus.peerDown(number);
    }
    this.#clock.setTimer(HEAR_MS, () => this.#hear());
  }

  #openStore(onFailed: NonNullable<StoreOwner["onFailed"]>): ModelStore {
    const { clock, number } = this.#box;
    const { random } = this.#site;
    const { files } = this.#disk.data;
    files.recoverInstall();
    const nothing = (): void => undefined;
    return new ModelStore({
      files,
      snapshotBytesMin: 0,
      plainTables: [],
      onInstalled: nothing,
      onApplied: nothing,
      space: { stage: nothing, unstage: nothing },
      results: new WrongResults({ number, random, rate: 0, mayErr: () => false }),
      readOver: async () => undefined,
      work: new ModelWork({
        later: (act) => clock.after(0.5, number, this.#alive, act),
        after: (ms, act) => clock.after(ms, number, this.#alive, act),
        silence: new StallTimer(this.#clock),
        transferred: async () => undefined,
        goesWrong: () => false,
        onFailed,
      }),
    });
  }
}
