import type { RecordStore } from "../../agent/core/datastore/json-record.ts";
import type { StoredObject } from "../../agent/core/store/data/objects.ts";
import { isTrivetError, TrivetError } from "../../agent/platform/trivet-error.ts";
import type { InstallerClient } from "../../agent/services/update/installer-client.ts";
import {
  findFailure,
  parseState,
  type Release,
  type SiteState,
} from "../../agent/services/update/site-state.ts";
import {
  advance,
  begin,
  newTransaction,
  type Outcome,
  resume,
  type Transaction,
} from "../../agent/services/update/transaction.ts";
import { UpdateLocker } from "../../agent/services/update/update-locker.ts";
import { MANIFEST } from "../harness/fleet/sample-release.ts";
import { check, Stuck } from "./checks/violation.ts";
import { SimClock } from "./model/sim-clock.ts";
import { SimRandom } from "./model/sim-random.ts";
import { NOBODY, World } from "./model/world.ts";

/**
 * Simulates updates on three boxes. `UpdateLocker` and the installer's state machine are the agent's real code. The store is a model, in which a
 * leader change delays a write or loses its response. No box waits for the others to be healthy, so the lock alone must keep them apart.
 */

const FAULT_PHASE_MS = 600_000;
const HOUR_MS = 3_600_000;
const DONE: Outcome = { kind: "done", needsReboot: false };

class Site {
  readonly world = new World();
  readonly boxes: UpdatingBox[] = [];
  readonly random: SimRandom;
  readonly log: (text: string) => void;
  /** The hashes of the releases that fail their verification. */
  readonly broken = new Set<string>();
  /** The box that has tried each broken release. */
  readonly tried = new Map<string, UpdatingBox>();
  /** Until then, the hooks exit with 21. */
  readonly busyUntilMs: number;
  wanted: Release = { name: "app", version: "0", number: 0, sha256: "", from: "", bytes: 1 };
  object: StoredObject | null = null;
  leaderlessUntilMs = 0;
  revision = 0;

  constructor(seed: number, log: ((line: string) => void) | null) {
    this.random = SimRandom.forPurpose(seed, "turn");
    this.log = (text) => log?.(`${this.world.nowMs.toFixed(0).padStart(8)} update lock: ${text}`);
    this.busyUntilMs = this.random.isTrue(0.05) ? 3 * HOUR_MS : 0;
  }

  get isFaultPhase(): boolean {
    return this.world.nowMs < FAULT_PHASE_MS;
  }

  get record(): SiteState {
    return parseState(this.object?.body);
  }

  /** The one-way delay of a request. */
  delayMs(): number {
    return this.isFaultPhase && this.random.isTrue(0.15)
      ? this.random.between(1_000, 20_000)
      : this.random.magnitude(1, 50);
  }

  publish(isBroken: boolean): void {
    const number = this.wanted.number + 1;
    this.wanted = { ...this.wanted, number, version: `${number}`, sha256: `${number}` };
    if (isBroken) this.broken.add(this.wanted.sha256);
  }
}

class UpdatingBox {
  readonly number: number;
  readonly #site: Site;
  readonly #clock: SimClock;
  /** The installer's record, which survives a power cut. */
  transaction: Transaction | null = null;
  isRemoved = false;
  #isOn = false;
  #boots = 0;
  #agents = 0;
  #cutUntilMs = 0;
  /** The installer serves the agent's requests in order. */
  #installerFreeMs = 0;

  constructor(site: Site, number: number) {
    this.#site = site;
    this.number = number;
    this.#clock = new SimClock(site.world, { rate: site.random.pick([0.9, 1, 1.1]), offsetMs: 0 });
  }

  get isInstalling(): boolean {
    return !this.isRemoved && this.transaction !== null && this.transaction.step !== "end";
  }

  boot(): void {
    if (this.isRemoved) return;
    this.#isOn = true;
    if (this.isInstalling && this.transaction) this.transaction = resume(this.transaction, `${this.#boots}`);
    this.#runStep();
    this.#startAgent();
  }

  cutPower(): void {
    this.#isOn = false;
    this.#boots = this.#boots + 1;
    this.#agents = this.#agents + 1;
  }

  strike(): void {
    const { random, world, log } = this.#site;
    const fault = random.pick([
      "cut",
      "agent pauses",
      "agent dies",
      "agent dies",
      "power cut",
      "leader change",
    ] as const);
    const ms = random.magnitude(100, 30_000);
    if (!this.#isOn) return;
    log(`box ${this.number}: ${fault} for ${ms.toFixed(0)} ms`);
    if (fault === "cut") this.#cutUntilMs = world.nowMs + ms;
    else if (fault === "agent pauses") this.#clock.pause(ms);
    else if (fault === "agent dies") this.#restartAgent(ms);
    else if (fault === "leader change") this.#site.leaderlessUntilMs = world.nowMs + ms / 10;
    else this.#reboot(ms);
  }

  #reboot(afterMs: number): void {
    this.cutPower();
    this.#site.world.at(afterMs, this.number, () => this.boot());
  }

  #runStep(): void {
    const site = this.#site;
    if (!this.isInstalling || this.transaction === null) return;
    const boot = this.#boots;
    const started = begin(this.transaction);
    const { step, sha256 } = started;
    this.transaction = started;
    if (step === "install" && site.broken.has(sha256)) {
      check(
        (site.tried.get(sha256) ?? this) === this,
        () => `a second box installs the broken release ${sha256}`,
      );
      site.tried.set(sha256, this);
    }
    site.world.at(site.random.magnitude(10, 5_000), this.number, () => {
      if (this.#boots !== boot) return;
      if (step === "reboot" || step === "reboot-back")
        return this.#reboot(site.random.magnitude(1_000, 30_000));
      if (step === "install" || step === "rollback") this.#restartAgent(site.random.magnitude(500, 5_000));
      this.transaction = advance(started, this.#outcomeOf(started));
      this.#runStep();
    });
  }

  #outcomeOf({ step, sha256 }: Transaction): Outcome {
    const { world, random, busyUntilMs, broken, isFaultPhase } = this.#site;
    if (step === "check" && (world.nowMs < busyUntilMs || (isFaultPhase && random.isTrue(0.1))))
      return { kind: "later", reason: "busy" };
    if (step === "verify" && broken.has(sha256)) return { kind: "failed", reason: "broken" };
    return step === "install" ? { kind: "done", needsReboot: random.isTrue(0.2) } : DONE;
  }

  #restartAgent(afterMs: number): void {
    const agents = ++this.#agents;
    this.#site.world.at(afterMs, this.number, () => this.#agents === agents && this.#startAgent());
  }

  #startAgent(): void {
    const site = this.#site;
    const { world, random } = site;
    const agent = ++this.#agents;
    const isAlive = (): boolean => this.#agents === agent;
    const clock = this.#clock.forProcess(this.number, isAlive, () => 0);
    /** A request takes effect after `delayMs`, whatever happens to the agent. The agent may time out before that. */
    const ask = <T>(delayMs: number, act: () => T): Promise<T> =>
      new Promise((resolve, reject) => {
        const answer = (settle: () => void) =>
          this.#clock.after(site.delayMs(), this.number, isAlive, settle);
        if (site.isFaultPhase && random.isTrue(0.15))
          answer(() => reject(new TrivetError("outcome-unknown", "No response.")));
        world.at(delayMs, NOBODY, () => {
          try {
            const result = act();
            answer(() => resolve(result));
          } catch (error) {
            if (!isTrivetError(error)) throw error;
            answer(() => reject(error));
          }
        });
      });
    const askStore = <T>(act: () => T): Promise<T> =>
      world.nowMs < Math.max(this.#cutUntilMs, site.leaderlessUntilMs)
        ? Promise.reject(new TrivetError("no-leader", "No leader."))
        : ask(site.delayMs(), act);
    const askInstaller = <T>(act: () => T): Promise<T> => {
      const boot = this.#boots;
      this.#installerFreeMs = Math.max(this.#installerFreeMs + 1, world.nowMs + site.delayMs());
      return ask(this.#installerFreeMs - world.nowMs, () => (this.#boots === boot ? act() : (null as T)));
    };
    const installer: InstallerClient = {
      transaction: () => askInstaller(() => this.transaction),
      install: (_path, request) => askInstaller(() => this.#install(request.id, request.sha256)),
    };
    const locker = new UpdateLocker({
      clock,
      random,
      logger: { log: () => undefined },
      nodeId: `${this.number}`,
      nodeName: `${this.number}`,
      objects: storeOf(site, askStore),
      installer,
      isOwn: () => true,
      candidates: () => [{ release: site.wanted, drain: false, path: "" }],
      isNext: () => true,
      obstacle: () => (site.isFaultPhase && random.isTrue(0.2) ? "the window is closed" : null),
      prepare: () => ask(site.delayMs(), () => undefined),
      isMember: (nodeId) => askStore(() => site.boxes[Number(nodeId)]?.isRemoved === false),
    });
    const loop = async (): Promise<void> => {
      await locker.advance().catch((error: unknown) => isTrivetError(error) || Promise.reject(error));
      clock.setTimer(site.isFaultPhase ? 2_000 : 30_000, () => void loop());
    };
    void loop();
  }

  #install(id: string, sha256: string): void {
    if (this.isInstalling) throw new TrivetError("installation-running", "Busy.");
    const manifest = { ...MANIFEST, version: sha256, number: Number(sha256) };
    this.transaction = newTransaction(
      { id, sha256, isUnattended: true },
      manifest,
      this.transaction?.installed ?? {},
      `${this.#boots}`,
    );
    this.#site.log(`box ${this.number} installs release ${sha256}`);
    this.#runStep();
  }
}

function storeOf(site: Site, ask: <T>(act: () => T) => Promise<T>): RecordStore {
  return {
    get: () => ask(() => ({ revision: site.revision, object: site.object })),
    write: ([write]) =>
      ask(() => {
        if (write?.kind !== "put") throw new Error("the lock's record is never deleted");
        if (write.revision !== null && write.revision !== site.revision)
          throw new TrivetError("conflict", "It has changed.");
        site.object = {
          ...write.key,
          body: write.body,
          revision: ++site.revision,
          uid: "",
          createdRevision: 0,
        };
        site.log(`${Buffer.from(write.body)}`);
        return { revision: site.revision, uids: [] };
      }),
  };
}

/**
 * Good and broken releases are published while boxes are cut off, pause and die. No two boxes may install at once, and only one may try a
 * broken release. At the end, every box must get a good release. Resolves with the failure, or null.
 */
export async function runUpdateLock(seed: number, log: ((line: string) => void) | null): Promise<unknown> {
  const site = new Site(seed, log);
  const { world, random, boxes } = site;
  boxes.push(...[0, 1, 2].map((number) => new UpdatingBox(site, number)));
  const holder = (): UpdatingBox => boxes[Number(site.record.turn?.nodeId)] ?? random.pick(boxes);
  const whileFaulty = (maxMs: number, act: () => void): void => {
    if (!site.isFaultPhase) return;
    act();
    world.at(random.magnitude(maxMs / 30, maxMs), NOBODY, () => whileFaulty(maxMs, act));
  };
  whileFaulty(300_000, () => site.publish(random.isTrue(0.3)));
  for (const box of boxes) world.at(0, box.number, () => box.boot());
  whileFaulty(60_000, () => (random.isTrue(0.7) ? holder() : random.pick(boxes)).strike());
  if (random.isTrue(0.2))
    world.at(random.between(0, FAULT_PHASE_MS / 2), NOBODY, () => {
      const box = holder();
      box.cutPower();
      box.isRemoved = true;
    });
  const installing = (): readonly number[] =>
    boxes.filter((box) => box.isInstalling).map(({ number }) => number);
  world.onStep = () =>
    check(installing().length <= 1, () => `boxes ${installing()} install at once, at ${world.nowMs} ms`);
  const untilInstalled = (): void => {
    const { wanted, record } = site;
    check(
      !findFailure(record, wanted),
      () => `the good release has failed: ${findFailure(record, wanted)?.why}`,
    );
    const isDone = boxes.every(
      (box) => box.isRemoved || box.transaction?.installed["app"]?.sha256 === wanted.sha256,
    );
    if (isDone && record.turn === null) world.end({ kind: "done", error: null });
    else if (world.nowMs > site.busyUntilMs + HOUR_MS)
      throw new Stuck(`the update has not ended at ${world.nowMs} ms`);
    else world.at(30_000, NOBODY, untilInstalled);
  };
  world.at(FAULT_PHASE_MS + 60_000, NOBODY, () => {
    site.publish(false);
    untilInstalled();
  });
  return (await world.run()).error;
}
