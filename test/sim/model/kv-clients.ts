import type { KvService } from "../../../agent/core/datastore/kv-service.ts";
import type { ReadLevel } from "../../../agent/core/datastore/sql-service.ts";
import { ALL_KEYS, KV_ERRORS, type KvErrorCode } from "../../../agent/core/store/data/kv.ts";
import {
  type KeyRange,
  LEASE_GRANT_RESPONSE,
  RANGE_REQUEST,
} from "../../../agent/core/store/data/kv-messages.ts";
import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import type { KvInput, KvOutput } from "../../harness/store/kv-model.ts";
import { drawKeyRange, KvRequests } from "../../harness/store/kv-requests.ts";
import { HistoryRecorder } from "../../linearizability/history-recorder.ts";
import { checkKeySpace } from "../../linearizability/key-space.ts";
import { endOfRead, endOfWrite, type RequestEnd } from "../checks/request-end.ts";
import type { Tally } from "../checks/tally.ts";
import { check, Undecided, Violation } from "../checks/violation.ts";
import type { SimEnvironment } from "./machine.ts";
import type { SimNode } from "./sim-node.ts";
import type { SimProcess } from "./sim-process.ts";
import type { SimRandom } from "./sim-random.ts";
import { NOBODY } from "./world.ts";

const RETRY_MS = 50;
/** The probability that a watcher starts a new watch when it changes nodes, at the current or an old revision. */
const NEW_WATCH_RATE = 0.15;
/** In the recovery phase, a watcher of idle keys gets a progress notification within this time. */
const PROGRESS_MS = 500;

interface Watcher {
  readonly name: string;
  readonly range: KeyRange;
  /** The first revision that it has not seen. */
  next: number;
  /** Ends its connection to the current node. */
  visit: AbortController;
}

interface Connection {
  readonly process: SimProcess;
  readonly service: KvService;
}

/** The clients and watchers of the key space. Each moves from node to node, members and spares alike. */
export class KvClients {
  readonly #env: SimEnvironment;
  readonly #tally: Tally;
  readonly #random: SimRandom;
  readonly #requests: KvRequests;
  readonly #recorder: HistoryRecorder<KvInput, KvOutput>;
  readonly #watchers: readonly Watcher[];
  #nodes: () => readonly SimNode[];
  /** The newest revision in any response. */
  #acknowledged = 0;
  #isClosed = false;
  #pendingCount = 0;

  constructor(env: SimEnvironment, nodes: readonly SimNode[], tally: Tally) {
    this.#env = env;
    this.#tally = tally;
    this.#nodes = () => nodes;
    this.#random = env.streamOf("key space");
    this.#requests = new KvRequests(this.#random, env.mix.kv.ttlMax);
    this.#recorder = new HistoryRecorder(() => env.world.nowMs);
    this.#watchers = Array.from({ length: env.mix.kv.watchers }, (_, nth) => ({
      name: `kv watcher ${nth}`,
      range: nth === 0 ? ALL_KEYS : drawKeyRange(this.#random),
      next: 1,
      visit: new AbortController(),
    }));
  }

  get operations(): number {
    return this.#recorder.history.length;
  }

  /** Clients stop when the fault phase ends, and watchers at the end of `settle`. */
  start(): void {
    const { world, mix } = this.#env;
    Promise.all([
      ...Array.from({ length: mix.kv.clients }, (_, nth) => this.#runClient(`e${nth}`)),
      ...this.#watchers.map((watcher) => this.#runWatcher(watcher)),
    ]).catch((error: unknown) => world.end({ kind: "violation", error }));
  }

  /** In the recovery phase no client renews a lease, so all leases must expire. Then every watcher must have seen everything. */
  async settle(
    members: () => readonly SimNode[],
    until: (what: string, isMet: () => boolean) => Promise<void>,
  ): Promise<void> {
    const { kv } = this.#env;
    this.#nodes = members;
    for (const { visit } of this.#watchers) visit.abort();
    // A request that is still being retried could take effect in a later drill, when events are no longer recorded.
    await until("all requests for keys have ended", () => this.#pendingCount === 0);
    await until("all leases have expired", () => kv.state.leases.length === 0);
    await until("watchers have seen all revisions", () =>
      this.#watchers.every(({ next }) => next > kv.state.revision),
    );
    this.#isClosed = true;
    for (const { visit } of this.#watchers) visit.abort();
  }

  /** Checks the history of the whole run. Returns null if it is correct. */
  historyFault(): Violation | null {
    const { kv, world, mix } = this.#env;
    // Leases expire by the leader's wall clock, so they may be short by the skew between two clocks.
    const skewMs = Number.isFinite(mix.clock.jumpEveryMs)
      ? Infinity
      : 2 * mix.clock.driftMax * world.nowMs + 1;
    const { kind, text } = checkKeySpace({
      history: this.#recorder.history,
      events: kv.events,
      endTime: world.nowMs,
      lifeOf: (ttl) => Math.max(0, 1_000 * ttl - skewMs),
    });
    if (kind === "linearizable") return null;
    return kind === "violation" ? new Violation(text) : new Undecided(text);
  }

  async #runClient(name: string): Promise<void> {
    const { mix, isFaultPhase } = this.#env;
    while (isFaultPhase()) {
      const connection = this.#connect();
      if (connection !== null) await this.#ask(name, connection, this.#requests.draw());
      await this.#pause(mix.kv.thinkMs * this.#random.between(0, 2));
    }
  }

  async #ask(name: string, connection: Connection, input: KvInput): Promise<void> {
    const sentMs = this.#env.world.nowMs;
    const operation = this.#recorder.call(name, input);
    this.#pendingCount += 1;
    const output = await this.#send(connection, input, "linearizable").catch((error: unknown) =>
      endOf(input, error),
    );
    this.#pendingCount -= 1;
    if (output === "unknown") return;
    if (output === "refused") return operation.refused();
    operation.answered(output);
    this.#requests.answered(input, output);
    if (typeof output === "string") return;
    this.#acknowledged = Math.max(this.#acknowledged, output.revision);
    if (input.method !== "lease-keep-alive") return;
    const { id, ttl } = LEASE_GRANT_RESPONSE.decode(output.response);
    if (ttl > 0) this.#env.kv.leases.keptAlive(Number(id), sentMs);
  }

  async #send(
    { process, service }: Connection,
    { method, request }: KvInput,
    level: ReadLevel,
  ): Promise<Exclude<KvOutput, string>> {
    const { timeoutMs } = this.#env.mix.kv;
    if (method !== "range")
      return this.#tally.count("kv write", process.whileAlive(service.write(method, request, { timeoutMs })));
    const reading = service.read({ kind: "kv-range", request }, { level, timeoutMs });
    const answer = await this.#tally.count("kv range", process.whileAlive(reading));
    check(answer.kind === "kv-range", () => `a range was answered with ${answer.kind}`);
    return answer;
  }

  async #runWatcher(watcher: Watcher): Promise<void> {
    const { world, mix } = this.#env;
    while (!this.#isClosed) {
      const connection = this.#connect();
      if (connection !== null) {
        const visit = new AbortController();
        watcher.visit = visit;
        const stayMs = this.#env.isFaultPhase() ? mix.kv.stayMs * this.#random.float() : 4 * PROGRESS_MS;
        world.at(stayMs, NOBODY, () => visit.abort());
        await this.#follow(watcher, connection).catch(endOfRead);
      }
      await this.#pause(RETRY_MS);
    }
  }

  async #follow(watcher: Watcher, connection: Connection): Promise<void> {
    const { kv, mix, isFaultPhase } = this.#env;
    const {
      name,
      range,
      visit: { signal },
    } = watcher;
    if (isFaultPhase() && this.#random.isTrue(NEW_WATCH_RATE))
      watcher.next = await this.#newStart(watcher, connection);
    while (!signal.aborted) {
      const waitMs = isFaultPhase() ? this.#random.pick([0, 1_000, 10_000, 10_000]) : PROGRESS_MS;
      const asked = connection.service.changes({ range, revision: watcher.next, waitMs, signal });
      const page = await this.#tally.count("page of kv changes", connection.process.whileAlive(asked));
      if (this.#isClosed) return;
      kv.received(name, range, watcher.next, page);
      const seen = page.compactedRevision === null ? page.revision : await this.#list(watcher, connection);
      watcher.next = Math.max(watcher.next, seen + 1);
      if (isFaultPhase()) await this.#pause(mix.kv.pageDelayMs * this.#random.float());
    }
  }

  async #newStart({ name, next }: Watcher, { process, service }: Connection): Promise<number> {
    if (this.#random.isTrue(0.5)) return Math.max(1, next - this.#random.below(20));
    const least = this.#acknowledged;
    const { timeoutMs } = this.#env.mix.kv;
    const present = await process.whileAlive(service.revision({ level: "linearizable", timeoutMs }));
    check(
      present >= least,
      () => `${name} got ${present} as the current revision after ${least} was acknowledged`,
    );
    return present + 1;
  }

  /** Lists again, as Kubernetes does after a compaction. Resolves with the revision of the list. */
  async #list({ name, range }: Watcher, connection: Connection): Promise<number> {
    // mark: kv clients: a watcher lists again after a compaction
    const input = { method: "range", request: RANGE_REQUEST.encode(range) } as const;
    const output = await this.#send(connection, input, "none");
    this.#env.kv.listed(name, input, output);
    return output.revision;
  }

  /** Returns null if the randomly chosen node is down. */
  #connect(): Connection | null {
    const { mix, isFaultPhase } = this.#env;
    const nodes = this.#nodes();
    const process = nodes.length > 0 ? this.#random.pick(nodes).process : null;
    const service = process?.services({
      asSpare: isFaultPhase() && this.#random.isTrue(mix.kv.spareRate),
    })?.kv;
    return process && service ? { process, service } : null;
  }

  #pause(ms: number): Promise<void> {
    return new Promise((resolve) => this.#env.world.at(ms, NOBODY, resolve));
  }
}

/** An etcd error counts as a response, which the history must explain. */
function endOf({ method }: KvInput, error: unknown): KvErrorCode | RequestEnd {
  if (isTrivetError(error) && error.code in KV_ERRORS) return error.code as KvErrorCode;
  return method === "range" ? endOfRead(error) : endOfWrite(error);
}
