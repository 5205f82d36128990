import type { RecordStore } from "../../agent/core/datastore/json-record.ts";
import type { StoredObject } from "../../agent/core/store/data/objects.ts";
import { isTrivetError, TrivetError } from "../../agent/platform/trivet-error.ts";
import { FailureDetector, type Observation } from "../../agent/services/failover/failure-detector.ts";
import type { Fence, PodsLease } from "../../agent/services/failover/fence.ts";
import { LAST_LEASE, LEASE_MS, Lease, RENEWAL, Takeovers } from "../../agent/services/failover/lease.ts";
import {
  type PodId,
  parseRecord,
  type Records,
  writeRecords,
} from "../../agent/services/failover/records.ts";
import { check, Stuck } from "./checks/violation.ts";
import { SimClock } from "./model/sim-clock.ts";
import { SimRandom } from "./model/sim-random.ts";
import { NOBODY, World } from "./model/world.ts";

/**
 * Simulates one exclusive pod on three boxes. `Lease`, `Takeovers` and `FailureDetector` are the agent's real code. The store, Kubernetes
 * and `fence.sh` are models. Each box has two clocks that drift independently. Any agent may believe that it leads, at any time.
 */

/** The bounds that `lease.ts` states. */
const RATES = [0.85, 1, 1.15];
const FENCE_MS_MAX = 1_000;
const FAULT_PHASE_MS = 100_000;
const FAULT_MS_MAX = 30_000;
const SETTLED_MS = 90_000;
const ROUND_MS = 900;
const ANNOUNCED = { address: null, addressState: null, hasLease: true, vote: null, problems: [] };

interface Pod {
  readonly uid: number;
  readonly box: number;
}

class Site {
  readonly world = new World();
  readonly boxes: FenceBox[] = [];
  readonly objects = new Map<string, StoredObject>();
  readonly random: SimRandom;
  readonly log: (text: string) => void;
  readonly #slowRate: number;
  revision = 0;
  pod: Pod | null = { uid: 1, box: 0 };

  constructor(seed: number, log: ((line: string) => void) | null) {
    this.random = SimRandom.forPurpose(seed, "fence");
    this.log = (text) => log?.(`${this.world.nowMs.toFixed(0).padStart(8)} fence: ${text}`);
    this.#slowRate = this.random.pick([0.02, 0.1, 0.25]);
  }

  get isFaultPhase(): boolean {
    return this.world.nowMs < FAULT_PHASE_MS;
  }

  /** The one-way delay of a request. */
  delayMs(): number {
    const isSlow = this.isFaultPhase && this.random.isTrue(this.#slowRate);
    return isSlow ? this.random.between(1_000, 12_000) : this.random.magnitude(1, 50);
  }

  /** Marks the box as out, like a failure detector that already suspected it before its fault. */
  mark(box: number): void {
    const object = this.objects.get(`${box}`);
    if (object === undefined) return;
    const { record, revision: id } = parseRecord(object);
    const body = Buffer.from(
      JSON.stringify({ ...record, out: record.out ?? { id, reason: "", isSilent: true } }),
    );
    this.objects.set(object.name, { ...object, body, revision: ++this.revision });
  }

  /** Deletes the pod. Its controller then creates the next one. */
  delete(uid: number): void {
    if (this.pod?.uid !== uid) return;
    this.pod = null;
    this.world.at(this.random.magnitude(1, 500), NOBODY, () => {
      const fit = this.boxes.filter((box) => box.isOn && !box.isCut);
      const { number: box } = this.random.pick(fit.length > 0 ? fit : this.boxes);
      this.pod = { uid: uid + 1, box };
      this.log(`pod ${uid + 1} is scheduled on box ${box}`);
    });
  }
}

class FenceBox {
  readonly number: number;
  readonly #site: Site;
  /** Clock U serves the fence and the kubelet. Clock M serves the agent. */
  readonly #kernel: SimClock;
  readonly #agentClock: SimClock;
  isOn = false;
  /** The UID of the pod that runs here. */
  #running: number | null = null;
  #cutUntilMs = 0;
  #wakesMs = Number.NEGATIVE_INFINITY;
  #boots = 0;
  #bootedMs = 0;
  #agents = 0;
  #offered: PodsLease | null = null;
  #inForce: PodsLease | null = null;
  /** What the box's API server shows. */
  #cache: Pod | null = null;
  #cacheStallsUntilMs = 0;
  #hasKubelet = false;
  #isUpgradeDue = false;

  constructor(site: Site, number: number) {
    this.#site = site;
    this.number = number;
    const clock = () =>
      new SimClock(site.world, { rate: site.random.pick(RATES), offsetMs: 1e6 * site.random.float() });
    this.#kernel = clock();
    this.#agentClock = clock();
  }

  get isCut(): boolean {
    return this.#site.world.nowMs < this.#cutUntilMs;
  }

  /** Excludes the moment after a suspension, which no lease can cover (see `lease.ts`). */
  get writes(): boolean {
    return this.#running !== null && this.#site.world.nowMs > this.#wakesMs + FENCE_MS_MAX;
  }

  boot(): void {
    const boot = ++this.#boots;
    this.isOn = true;
    this.#bootedMs = this.#kernel.nowMs();
    const every = (minMs: number, maxMs: number, act: () => void): void => {
      const next = () => {
        act();
        every(minMs, maxMs, act);
      };
      this.#kernel.after(
        this.#site.random.between(minMs, maxMs),
        this.number,
        () => this.isOn && this.#boots === boot,
        next,
      );
    };
    every(200, FENCE_MS_MAX, () => this.#enforce());
    every(200, 1_000, () => this.#runKubelet());
    this.#startAgent();
  }

  cutPower(): void {
    this.isOn = false;
    this.#hasKubelet = false;
    this.#running = null;
    this.#offered = null;
    this.#inForce = null;
    this.#cache = null;
    this.#agents += 1;
  }

  strike(): void {
    const { random, world, log } = this.#site;
    const ms = random.pick([random.magnitude(100, 5_000), random.between(5_000, FAULT_MS_MAX)]);
    const fault = random.pick([
      "cut",
      "cut",
      "cut",
      "agent pauses",
      "agent dies",
      "upgrade",
      "box pauses",
      "power cut",
    ] as const);
    if (!this.isOn) return;
    log(`box ${this.number}: ${fault} for ${ms.toFixed(0)} ms`);
    if (random.isTrue(0.6)) this.#site.mark(this.number);
    if (fault === "cut") {
      this.#cutUntilMs = Math.max(this.#cutUntilMs, world.nowMs + ms);
      this.#cacheStallsUntilMs = this.#cutUntilMs + random.magnitude(10, 10_000);
    } else if (fault === "agent dies") this.#restartAgent(ms);
    else if (fault === "upgrade") this.#isUpgradeDue = true;
    else if (fault === "power cut") {
      this.cutPower();
      world.at(ms, this.number, () => this.boot());
    } else this.#agentClock.pause(ms);
    if (fault !== "box pauses") return;
    this.#kernel.pause(ms);
    this.#wakesMs = Math.max(this.#wakesMs, world.nowMs + ms);
  }

  get #uptimeMs(): number {
    return this.#kernel.nowMs() - this.#bootedMs;
  }

  /** One round of `keep_pods`. */
  #enforce(): void {
    const hasLapsed = this.#inForce !== null && this.#uptimeMs >= this.#inForce.endMs;
    if (hasLapsed && (this.#hasKubelet || this.#running !== null)) {
      this.#site.log(`box ${this.number} is fenced`);
      this.#hasKubelet = false;
      this.#running = null;
    } else if (this.#offered !== null && this.#offered.endMs > this.#uptimeMs) this.#inForce = this.#offered;
  }

  #runKubelet(): void {
    const site = this.#site;
    const isLinked = !this.isCut && site.world.nowMs >= this.#cacheStallsUntilMs;
    if (isLinked) this.#cache = site.pod;
    this.#hasKubelet ||= this.#uptimeMs < (this.#inForce?.endMs ?? 0);
    if (!this.#hasKubelet) return;
    this.#running = this.#cache?.box === this.number ? this.#cache.uid : null;
  }

  #restartAgent(afterMs: number): void {
    const agents = ++this.#agents;
    this.#site.world.at(afterMs, this.number, () => this.#agents === agents && this.#startAgent());
  }

  #startAgent(): void {
    const site = this.#site;
    const agent = ++this.#agents;
    const isAlive = (): boolean => this.#agents === agent;
    const clock = this.#agentClock.forProcess(this.number, isAlive, () => 0);
    /** A request that has left the box takes effect, whatever happens to the agent. Its response may be lost. */
    const ask = <T>(act: () => T): Promise<T> =>
      new Promise((resolve, reject) => {
        const answerMs = site.delayMs();
        const answer = (settle: () => void) => this.#agentClock.after(answerMs, this.number, isAlive, settle);
        const fail = (error: unknown = new TrivetError("no-leader", "No answer.")) =>
          answer(() => reject(error));
        if (this.isCut) return void fail();
        site.world.at(site.delayMs(), NOBODY, () => {
          try {
            const result = act();
            // Strike at the worst moment: while a slow response is in flight.
            if (answerMs > 6_000 && this.writes && site.random.isTrue(0.1)) this.strike();
            if (site.isFaultPhase && site.random.isTrue(0.02)) fail();
            else answer(() => resolve(result));
          } catch (error) {
            fail(error);
          }
        });
      });
    const loop = async (ms: number, act: () => Promise<unknown>): Promise<void> => {
      const isDone = await act().then(
        () => true,
        (error: unknown) => (isTrivetError(error) ? false : Promise.reject(error)),
      );
      clock.setTimer(isDone ? ms : 300, () => void loop(ms, act));
    };
    let copy = new Map(site.objects);
    const store = storeOf(site, ask, () => copy);
    const fence: Fence = {
      uptimeMs: () => this.#uptimeMs,
      podsLease: async () => this.#inForce ?? { endMs: 0, spared: [] },
      allowPods: async (lease) => {
        this.#offered = lease;
      },
      allowAddress: async () => undefined,
      addressProblem: () => null,
    };
    const catchUp = () => ask(() => void (isAlive() && this.#takeCache(site.pod)));
    const deletePods = async (pods: readonly PodId[]): Promise<void> => {
      for (const { uid } of pods) await ask(() => site.delete(Number(uid)));
    };
    const pods = () => ({
      kubelet: `${this.number}`,
      condition: null,
      spared: [],
      catchUp,
      delete: deletePods,
    });
    const lease = new Lease({
      nodeId: `${this.number}`,
      hasKubernetes: true,
      siteAddress: null,
      pods,
      store,
      fence,
    });
    void loop(RENEWAL * LEASE_MS, async () => {
      if (!this.#isUpgradeDue) return lease.renew(LEASE_MS);
      this.#isUpgradeDue = false;
      return lease
        .renew(LAST_LEASE * LEASE_MS)
        .finally(() => this.#restartAgent(site.random.magnitude(500, 10_000)));
    });

    const takeovers = new Takeovers(store, clock);
    const recordsOf = (): Records => new Map([...copy].map(([name, object]) => [name, parseRecord(object)]));
    void loop(ROUND_MS, async () => {
      copy = await ask(() => new Map(site.objects));
      takeovers.update(recordsOf());
    });
    const detector = new FailureDetector(
      (address, onResult) => (site.boxes[Number(address)] as FenceBox).#answers && onResult("responded"),
    );
    const observationOf = (nodeId: string): Observation => {
      const box = site.boxes[Number(nodeId)] as FenceBox;
      const agent = box.#answers && !box.#agentClock.isPaused ? "heard" : "silent";
      return { nodeId, agent, announced: ANNOUNCED, isReady: true };
    };
    void loop(ROUND_MS, async () => {
      const changes = detector.round(recordsOf(), observationOf, ROUND_MS);
      if (changes.length > 0) await writeRecords(store, changes);
    });
    void loop(ROUND_MS, async () => {
      for (const { number } of site.boxes) {
        const list = () =>
          ask(() => (site.pod?.box === number ? [{ namespace: "", name: "", uid: `${site.pod.uid}` }] : []));
        const taken = (await takeovers.take(`${number}`, list)) ?? [];
        if (taken.length > 0 && site.pod?.box === number && site.isFaultPhase && site.random.isTrue(0.3)) {
          // The box returns at this very moment, and this agent pauses.
          (site.boxes[number] as FenceBox).#cutUntilMs = 0;
          await new Promise<void>((resolve) => clock.setTimer(15_000, resolve));
        }
        await deletePods(taken);
      }
    });
  }

  get #answers(): boolean {
    return this.isOn && !this.isCut && !this.#kernel.isPaused;
  }

  #takeCache(pod: Pod | null): void {
    this.#cache = pod;
  }
}

type Ask = <T>(act: () => T) => Promise<T>;

/** A read that is not linearizable is served from the box's own replica. */
function storeOf(site: Site, ask: Ask, copy: () => ReadonlyMap<string, StoredObject>): RecordStore {
  return {
    async get({ name }, { level }) {
      const object = level === "linearizable" ? await ask(() => site.objects.get(name)) : copy().get(name);
      return { revision: 0, object: object ?? null };
    },
    write: (writes) =>
      ask(() => {
        const puts = writes.filter((write) => write.kind === "put");
        if (puts.some(({ key, revision }) => revision !== (site.objects.get(key.name)?.revision ?? 0)))
          throw new TrivetError("conflict", "It has changed.");
        const revision = ++site.revision;
        for (const { key, body } of puts) {
          site.objects.set(key.name, { ...key, body, revision, uid: "", createdRevision: 0 });
          site.log(`record of box ${key.name}: ${Buffer.from(body)}`);
        }
        return { revision, uids: [] };
      }),
  };
}

/**
 * Boxes are cut off, pause, die and return, and the pod must never run twice. At the end its box dies for good, and it must run on another
 * one. Resolves with the failure, or null.
 */
export async function runFence(seed: number, log: ((line: string) => void) | null): Promise<unknown> {
  const site = new Site(seed, log);
  const { world, random, boxes } = site;
  boxes.push(...[0, 1, 2].map((number) => new FenceBox(site, number)));
  for (const box of boxes) world.at(0, box.number, () => box.boot());
  const withPod = (): FenceBox => boxes[site.pod?.box ?? 0] as FenceBox;
  const strike = (): void => {
    if (!site.isFaultPhase) return;
    (random.isTrue(0.7) ? withPod() : random.pick(boxes)).strike();
    world.at(random.magnitude(1_000, 25_000), NOBODY, strike);
  };
  world.at(5_000, NOBODY, strike);
  const writers = (): readonly number[] => boxes.filter((box) => box.writes).map(({ number }) => number);
  world.onStep = () =>
    check(writers().length <= 1, () => `the exclusive pod runs on boxes ${writers()} at ${world.nowMs} ms`);
  const untilItRuns = (endMs: number, then: () => void): void => {
    if (withPod().writes) then();
    else if (world.nowMs > endMs) throw new Stuck(`the exclusive pod runs nowhere at ${world.nowMs} ms`);
    else world.at(ROUND_MS, NOBODY, () => untilItRuns(endMs, then));
  };
  world.at(FAULT_PHASE_MS + FAULT_MS_MAX, NOBODY, () =>
    untilItRuns(FAULT_PHASE_MS + SETTLED_MS, () => {
      withPod().cutPower();
      untilItRuns(world.nowMs + SETTLED_MS, () => world.end({ kind: "done", error: null }));
    }),
  );
  return (await world.run()).error;
}
