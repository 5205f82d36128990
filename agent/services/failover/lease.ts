import { isDeepStrictEqual } from "node:util";
import type { RecordStore } from "../../core/datastore/json-record.ts";
import type { Clock } from "../../platform/clock.ts";
import { type Fence, type PodsLease, TICK_MS } from "./fence.ts";
import {
  BOX_RECORD,
  type Mark,
  type PodId,
  type Records,
  readRecord,
  type StoredRecord,
  writeRecords,
} from "./records.ts";

/**
 * Why an exclusive pod never runs on two boxes at once, although a box that is cut off looks just like a dead one.
 *
 * The clocks. U is `/proc/uptime` of the box that has the pod. M is the monotonic clock of the agent that takes the pod over. No wall
 * clock is used, and no reading of one clock is compared with another's.
 *
 * The rules. L is the length of the box's lease, as stated in its record: 10 s by default. The box raises L before it takes a longer
 * lease, and lowers L only once the fence is enforcing a shorter one.
 *
 * 1. The box reads U, and then checks with a linearizable read whether it is marked `out`. If it is not, it has a lease until U + L.
 * 2. When the lease expires, the fence (`fence.sh`) kills the kubelet and the exclusive pods, and accepts no new lease until they are gone.
 *    A kubelet starts only under a lease, and no lease survives a reboot.
 * 3. Another agent sees the committed mark, and waits for 1.5 L on clock M. If that agent exits, its successor starts the wait afresh.
 * 4. That agent then lists the box's pods, and records them in the same mark as `taken`, by compare-and-swap. Only then are they deleted.
 * 5. Only the box itself removes its mark, by compare-and-swap, and it first deletes the `taken` pods. If the old lease has already expired
 *    when rule 1 grants a new one, the box waits for its API server to catch up before it passes the new lease to the fence.
 *
 * The argument. A read that found no mark was linearized before the mark was committed, so it also began before the commit. Every lease
 * therefore ends at most L (on clock U) after the commit. The wait begins after the commit, and no lease is granted while the mark exists.
 * So when the write of rule 4 succeeds, the pods have been killed. By rule 5 they are deleted before the box gets another lease, and its
 * next kubelet sees the deletion, so they never run again. A delete names the pod's UID, so a late one cannot hit another pod. If the box
 * removes its mark before the write of rule 4, that write fails, and the box keeps its pods.
 *
 * The delays. Most are safe, however long they last: the read and its reply, the mark's commit and replication, any request to
 * Kubernetes, a pause or crash of either agent, a change of leader. One delay must be bounded: D, from the end of a lease until the fence
 * has killed the pods. D is the fence's 0.2 s sleep plus a SIGKILL. For safety, L on clock U, plus D, must be less than 1.5 L on clock M.
 * With exact clocks D may be 5 s. If D is 1 s, U may run 16 % slow while M runs 16 % fast.
 * While a lease has over 2 s left, the fence sleeps for 0.8 s instead. That sleep ends before the lease does, so it does not add to D. It
 * can delay the switch to a shorter lease, but that is safe because the box lowers L only after the switch.
 *
 * Two cases break the guarantee, and no lease can cover them. If the whole box is suspended, its pods wake up together with the fence, and
 * run for up to a second. If a hypervisor pauses the box and stops U as well, the pods run for the rest of the lease.
 */

/** The default length of a lease. It is raised to three election timeouts if that is longer. */
export const LEASE_MS = 10_000;
/** The interval between renewals, as a fraction of the lease. */
export const RENEWAL = 0.3;
/** The last lease before a clean stop is this many times the usual length, because a small board may be slow to start the next agent. */
export const LAST_LEASE = 3;
/** How long a takeover waits, as a multiple of the lease. */
const WAIT = 1.5;
/** A working fence picks up a new lease within this time. */
export const FENCE_MS = 2_000;
/** A box records this lease length (one day) while its fence is broken, so that other boxes wait 1.5 days before they take its pods. */
const UNFENCED_MS = 86_400_000;
/** A mark lists at most as many moved pods as a box can run. */
const MOVED_MAX = 110;

/** The part of the box's Kubernetes service that the lease uses. */
export interface LocalPods {
  readonly kubelet: string;
  /** Why the pods should move even though the agent is alive, or null. See `Mark.reason`. */
  readonly condition: string | null;
  /** The UIDs of the pods that the fence must not kill when the lease expires. Null until the box's pods are known. */
  readonly spared: readonly string[] | null;
  /** Resolves once the box's API server has caught up, so that a new kubelet would see everything committed before this call. */
  catchUp(): Promise<void>;
  /** Force-deletes the pods, ignoring any that are already gone. */
  delete(pods: readonly PodId[]): Promise<void>;
}

interface LeaseOptions {
  readonly nodeId: string;
  readonly hasKubernetes: boolean;
  /** Returns null until the Kubernetes service is ready. */
  readonly pods: () => LocalPods | null;
  /** Null if there is no site address. */
  readonly siteAddress: string | null;
  readonly store: RecordStore;
  readonly fence: Fence;
}

/** Renews this box's lease on its pods and the site address. Implements rules 1 and 5 at the top of the file. */
export class Lease {
  readonly #options: LeaseOptions;
  /** The last pod lease that this agent has passed to the fence. */
  #offer: { readonly atMs: number; readonly endMs: number } | null = null;
  #isIgnored = false;

  constructor(options: LeaseOptions) {
    this.#options = options;
  }

  /** True while the pods have a lease from this agent. */
  get isHeld(): boolean {
    return this.#options.fence.uptimeMs() < (this.#offer?.endMs ?? 0);
  }

  /** True if the fence is not accepting leases, because it is not running or cannot kill a pod. */
  get isIgnored(): boolean {
    return this.#isIgnored;
  }

  /**
   * Makes one attempt to renew the lease, and passes the result to the fence. Resolves with false if it should be called again soon.
   * Rejects as `ObjectsService`, the fence and `LocalPods` do. Calls must not overlap. Only the call at shutdown may raise `leaseMs`.
   */
  async renew(leaseMs: number): Promise<boolean> {
    const { nodeId, hasKubernetes, siteAddress, store, fence } = this.#options;
    const endMs = fence.uptimeMs() + leaseMs;
    const stored = await readRecord(store, nodeId);
    const inForce = await fence.podsLease();
    const hasLapsed = fence.uptimeMs() >= inForce.endMs;
    const pods = this.#options.pods();
    const record = {
      leaseMs: this.#lengthToState(leaseMs, stored, inForce),
      kubelet: hasKubernetes ? (pods?.kubelet ?? stored?.record.kubelet ?? null) : null,
      holdsAddress: stored?.record.holdsAddress ?? false,
      out: await this.#markToKeep(stored, pods, hasLapsed),
    };
    if (!isDeepStrictEqual(record, stored?.record)) {
      await writeRecords(store, [{ nodeId, revision: stored?.revision ?? 0, record }]);
      return this.renew(leaseMs);
    }
    if (siteAddress !== null) await fence.allowAddress(record.holdsAddress && !record.out ? endMs : 0);
    if (!hasKubernetes || record.out) return true;
    if (hasLapsed) {
      if (pods === null) return false;
      await pods.catchUp();
    }
    await fence.allowPods({ endMs, spared: pods?.spared ?? inForce.spared });
    this.#offer = { atMs: fence.uptimeMs(), endMs };
    return true;
  }

  /** True once the fence is enforcing the last lease that this agent passed to it. Rejects as the fence does. */
  async isInForce(): Promise<boolean> {
    return this.#isOffer(await this.#options.fence.podsLease());
  }

  /** True once the fence would kill all these pods if the lease expired. Rejects as the fence does. */
  async wouldKill(uids: readonly string[]): Promise<boolean> {
    const inForce = await this.#options.fence.podsLease();
    return this.#isOffer(inForce) && !uids.some((uid) => inForce.spared.includes(uid));
  }

  #isOffer({ endMs }: PodsLease): boolean {
    return this.#offer !== null && Math.abs(endMs - this.#offer.endMs) <= TICK_MS;
  }

  /** Returns the lease length to store in this box's record. This is L in the rules at the top of the file. */
  #lengthToState(leaseMs: number, stored: StoredRecord | null, inForce: PodsLease): number {
    const nowMs = this.#options.fence.uptimeMs();
    const { atMs = nowMs, endMs = 0 } = this.#offer ?? {};
    const isFollowed = this.#isOffer(inForce);
    this.#isIgnored = !isFollowed && (this.#isIgnored || (atMs + FENCE_MS < nowMs && nowMs < endMs));
    if (this.#isIgnored) return UNFENCED_MS;
    if (isFollowed || !this.#options.hasKubernetes) return leaseMs;
    return Math.max(leaseMs, stored?.record.leaseMs ?? Math.ceil(inForce.endMs - nowMs));
  }

  async #markToKeep(
    stored: StoredRecord | null,
    pods: LocalPods | null,
    hasLapsed: boolean,
  ): Promise<Mark | null> {
    const mark = stored?.record.out ?? null;
    const reason = pods?.condition ?? null;
    if (reason !== null) return mark ?? { id: stored?.revision ?? 0, reason, isSilent: false };
    if (mark === null || !this.#options.hasKubernetes) return null;
    // If the agent was alive when marked, the kubelet may be hung. Keep the mark, so that the lease expires and the kubelet restarts.
    if (!mark.isSilent && !hasLapsed) return mark;
    if (!hasLapsed && !mark.taken) return null;
    // Keep the mark until this box's Kubernetes service is ready, because the two steps below need its API server.
    if (pods === null) return mark;
    await pods.delete(mark.taken ?? []);
    await pods.catchUp();
    return null;
  }
}

/** A box that is marked `out`. */
export interface Outage {
  readonly mark: Mark;
  /** The time until the box's exclusive pods are certain to have been killed. It is 0 from then on. */
  readonly waitMs: number;
  /** How long this agent has known of the mark. */
  readonly ageMs: number;
}

/** Takes over the pods of boxes that are marked `out`. Implements rules 3 and 4 at the top of the file. */
export class Takeovers {
  readonly #store: RecordStore;
  readonly #clock: Clock;
  /** The boxes that are marked `out`, by node id. `endMs` is when their exclusive pods are certain to have been killed. */
  #marks: ReadonlyMap<string, { readonly mark: Mark; readonly seenMs: number; readonly endMs: number }> =
    new Map();

  constructor(store: RecordStore, clock: Clock) {
    this.#store = store;
    this.#clock = clock;
  }

  /** Updates the marks from the committed records, which may be stale. */
  update(records: Records): void {
    const marks = [...records].flatMap(([nodeId, { record }]) => {
      if (record.out === null) return [];
      const known = this.#marks.get(nodeId);
      const seenMs = this.#clock.nowMs();
      const times =
        known?.mark.id === record.out.id ? known : { seenMs, endMs: seenMs + WAIT * record.leaseMs };
      return [[nodeId, { ...times, mark: record.out }] as const];
    });
    this.#marks = new Map(marks);
  }

  /** True while any marked box may still be running its exclusive pods. */
  get isWaiting(): boolean {
    return this.#marks.values().some(({ endMs }) => this.#clock.nowMs() < endMs);
  }

  /** Null if the box is not marked. */
  outageOf(nodeId: string): Outage | null {
    const known = this.#marks.get(nodeId);
    const nowMs = this.#clock.nowMs();
    return known
      ? { mark: known.mark, waitMs: Math.max(0, known.endMs - nowMs), ageMs: nowMs - known.seenMs }
      : null;
  }

  /**
   * Resolves with the pods of a marked box that may be deleted now. Resolves with null if its fence may not have killed them yet, or if the
   * box has come back. `list` returns the box's pods. Rejects as `list` and `ObjectsService` do.
   */
  async take(nodeId: string, list: () => Promise<readonly PodId[]>): Promise<readonly PodId[] | null> {
    const outage = this.outageOf(nodeId);
    if (outage?.waitMs !== 0) return null;
    const pods = await list();
    const mark = await this.#amend(nodeId, outage.mark.id, ({ taken = pods }) => ({ taken }));
    return mark?.taken ?? null;
  }

  /** False if the box has removed this mark. Rejects as `ObjectsService` does. */
  async isOut(nodeId: string, markId: number): Promise<boolean> {
    return (await this.#amend(nodeId, markId, () => ({}))) !== null;
  }

  /** Adds to the moved pods in the mark and sets the waiting ones, so that any box can report them. Rejects as `ObjectsService` does. */
  async note(nodeId: string, markId: number, pods: NonNullable<Mark["pods"]>): Promise<void> {
    await this.#amend(nodeId, markId, (mark) => {
      const moved = [...(mark.pods?.moved ?? []), ...pods.moved].slice(0, MOVED_MAX);
      return { pods: { moved, waiting: pods.waiting } };
    });
  }

  /** Resolves with the updated mark, or with null if the mark is gone. */
  async #amend(nodeId: string, markId: number, change: (mark: Mark) => Partial<Mark>): Promise<Mark | null> {
    const amended = await BOX_RECORD.change(this.#store, nodeId, (record) =>
      record?.out?.id === markId ? { ...record, out: { ...record.out, ...change(record.out) } } : record,
    );
    return amended?.out?.id === markId ? amended.out : null;
  }
}
