import { setTimeout as delay } from "node:timers/promises";
import type { Bus } from "../../core/bus/bus.ts";
import type { KubernetesMode, Settings } from "../../core/config/settings.ts";
import { ObjectMirror } from "../../core/datastore/object-mirror.ts";
import type { ObjectsService } from "../../core/datastore/objects-service.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import { onBox } from "../../core/status/node-problems.ts";
import type { Problem } from "../../core/status/problems.ts";
import type { Service } from "../../core/status/service.ts";
import type { Context } from "../../platform/async/context.ts";
import type { Timeout } from "../../platform/async/scope.ts";
import { pauseAtMost } from "../../platform/clock.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import { findAddressOwner, hasAddress } from "./address-probe.ts";
import {
  FAILOVER_STATUS,
  type FailoverStatus,
  FailureDetector,
  type Observation,
  probeKubelet,
  ReconnectGrace,
} from "./failure-detector.ts";
import { type Fence, failing, systemFence } from "./fence.ts";
import { FENCE_MS, LAST_LEASE, LEASE_MS, Lease, type LocalPods, RENEWAL, Takeovers } from "./lease.ts";
import {
  parseRecord,
  RECORD_KIND,
  type RecordChange,
  type Records,
  type StoredRecord,
  writeRecords,
} from "./records.ts";

/** The failover part of `/status` and `/overview`. Moved pods are listed in `KubernetesReport`. */
export interface FailoverReport {
  /** The name of the box that holds the site address; null if none does. */
  readonly holder: string | null;
  /** Status messages that say which box has the site address, and which boxes serve only as voters. */
  readonly notes: readonly string[];
}

interface FailoverOptions extends Context {
  readonly nodeId: string;
  readonly settings: Pick<Settings, "name" | "siteAddress" | "electionTimeoutMs">;
  readonly kubernetesMode: KubernetesMode;
  /** Null if this box does not run Kubernetes, or has not started it yet. */
  readonly kubernetes: () => LocalKubernetes | null;
  readonly clusterId: () => string | null;
  readonly status: () => AgentStatus;
  readonly objects: ObjectsService;
  readonly bus: Pick<Bus, "peers">;
}

/** The part of this box's Kubernetes service that failover uses. */
interface LocalKubernetes {
  readonly pods: LocalPods | null;
  presence(): { readonly isReady: boolean };
  /** Called when a box is marked as out of service, or its mark is removed. */
  reconcileSoon(): void;
}

const BOXES_MAX = 1_000;
const RETRY_MS = 300;
const FENCE_POLL_MS = 50;
/** How many rounds of failure detection run per election timeout. */
const ROUNDS = 4;
/** Problems with the site address are not reported for this long after startup, because the fence starts only with the first lease file. */
const REPORT_DELAY_MS = 10_000;
/** A box that failed to add the site address is avoided for this long. The limit exists because only a retry can reveal a repair. */
const FAILED_MS = 300_000;
const VOTES: Partial<Record<KubernetesMode, string>> = {
  vote: "it is configured with `kubernetes: vote`.",
  small: "less than 1 GiB of memory was available. To override, set `kubernetes: on`.",
};

/**
 * Moves work away from a box that has died or is cut off. It runs on boxes with Kubernetes or a site address, and on those that vote for
 * boxes with Kubernetes.
 *
 * - Every box renews its `Lease`, which its fence enforces.
 * - The leader runs the `FailureDetector`, which marks boxes as out and chooses the holder of the site address.
 * - The box with the controllers passes the marks on to Kubernetes, through `Takeovers`.
 *
 * The site address moves immediately, whereas exclusive pods wait for the fence. Two boxes may therefore have the address until the former
 * holder's lease ends. Requests may fail meanwhile, but no data is lost, since every write goes through consensus.
 */
export class Failover implements Service {
  readonly takeovers: Takeovers;
  readonly lease: Lease;
  readonly #options: FailoverOptions;
  readonly #fence: Fence;
  readonly #records: ObjectMirror<StoredRecord>;
  /** The timer for the next round of failure detection. It is set only while this box is the detector. */
  readonly #nextRound: Timeout;
  readonly #startMs: number;
  readonly #grace = new ReconnectGrace();
  #wake = new AbortController();
  #ownRevision = 0;
  #addressProblem: Problem | null = null;
  #fault: string | null = null;
  #addressState: FailoverStatus["addressState"] = null;
  #failedMs = 0;
  #isWriting = false;

  constructor(options: FailoverOptions) {
    this.#options = options;
    const { settings, objects: store, scope, clock } = options;
    const leaseMs = Math.max(LEASE_MS, 3 * settings.electionTimeoutMs);
    const hasKubernetes = options.kubernetesMode === "on";
    this.#nextRound = scope.timeout();
    this.#startMs = clock.nowMs();
    this.#fence = systemFence(settings.siteAddress, () =>
      options.status().members.flatMap(({ host }) => host ?? []),
    );
    this.takeovers = new Takeovers(store, clock);
    this.lease = new Lease({
      ...options,
      hasKubernetes,
      store,
      fence: this.#fence,
      siteAddress: this.#address,
      pods: () => this.#options.kubernetes()?.pods ?? null,
    });
    this.#records = new ObjectMirror({ ...options, kind: RECORD_KIND, limit: BOXES_MAX, read: parseRecord });
    this.#records.onChanged(() => this.#follow());
    if (!hasKubernetes && this.#address === null) return;
    const renewing = this.#renewUntilClosed(leaseMs);
    scope.defer(() => {
      this.renewSoon();
      return renewing;
    });
  }

  presence(): FailoverStatus {
    const { kubernetesMode, clock } = this.#options;
    const problem = clock.nowMs() >= this.#startMs + REPORT_DELAY_MS ? this.#addressProblem : null;
    const problems = [
      this.#fault && failing(this.#fault, "Run the agent as trivet.service."),
      this.lease.isIgnored &&
        failing(
          "The fence service is not working, so this box's exclusive pods cannot fail over.",
          "See: systemctl status trivet-fence.path trivet-fence",
        ),
      problem && failing(`Cannot hold the site address ${this.#address}. ${problem.text}`, problem.remedy),
      this.#addressState === "failed" &&
        failing("The fence service failed to add the site address.", "See: systemctl status trivet-fence"),
    ];
    const address = this.#addressProblem === null && this.#fault === null ? this.#address : null;
    return {
      address,
      addressState: this.#addressState,
      hasLease: this.lease.isHeld,
      vote: VOTES[kubernetesMode] ?? null,
      problems: problems.flatMap((problem) => problem || []),
    };
  }

  /** The node id of the box that was last chosen to hold the site address. */
  get holder(): string | null {
    return this.#allRecords.entries().find(([, { record }]) => record.holdsAddress)?.[0] ?? null;
  }

  status(): FailoverReport {
    const { boxes, holder } = this.#survey();
    return {
      holder: holder?.name ?? null,
      notes: [
        ...(holder ? [`The site address ${holder.address} is held by ${holder.name}.`] : []),
        ...boxes.flatMap(({ name, vote }) =>
          vote ? [`${name} votes but does not run Kubernetes: ${vote}`] : [],
        ),
      ],
    };
  }

  problems(): readonly Problem[] {
    const { boxes, holder } = this.#survey();
    const addresses = new Set(
      [this.#address, ...boxes.map(({ address }) => address)].flatMap((each) => each ?? []),
    );
    const differing = `The boxes have different site addresses: ${[...addresses].join(", ")}.`;
    return [
      ...(addresses.size > 0 && !holder ? [failing("No box currently holds the site address.")] : []),
      ...(addresses.size > 1 ? [failing(differing, "Set the same address on every box.")] : []),
      ...boxes.flatMap(({ name, problems }) => problems.map((problem) => onBox(name, problem))),
    ];
  }

  /** Returns what the reachable boxes announce, and the box that has the site address, if any. */
  #survey() {
    const { nodeId: self, bus, status } = this.#options;
    const now = status();
    const boxes = [self, ...bus.peers().keys()].flatMap((nodeId) => {
      const { agent, announced } = this.#observe(nodeId, now);
      return agent !== "silent" && announced ? [{ nodeId, name: this.#nameOf(nodeId), ...announced }] : [];
    });
    const holder = boxes.find(({ nodeId }) => this.#allRecords.get(nodeId)?.record.holdsAddress);
    const isHeld = holder?.address && holder.addressState === "held" && now.raft.leader !== null;
    return { boxes, holder: isHeld ? holder : null };
  }

  onStatus(status: AgentStatus): void {
    const { leader, electionTimeoutMs } = status.raft;
    const { nodeId, clock } = this.#options;
    const address = this.#allRecords.get(nodeId)?.record.kubelet;
    // Start a grace period if this box has lost its IP address. `note` below may miss this case: when all boxes get new addresses, two of
    // them may find each other as quickly as in an ordinary election.
    if (leader === null && address && !hasAddress(address)) this.#grace.start(clock.nowMs());
    this.#grace.note(leader?.nodeId ?? null, electionTimeoutMs, clock.nowMs());
    if (!this.#nextRound.isSet && this.#isDetector(status)) this.#detect(new FailureDetector(probeKubelet));
  }

  /** Pods outlive their agent, and a firewall or a bad route may hide a box. But its kernel still responds to ARP. */
  async lookFor(nodeId: string): Promise<string | null> {
    const { bus, clock, scope } = this.#options;
    const address = this.#allRecords.get(nodeId)?.record.kubelet;
    if (!address || hasAddress(address)) return null;
    // The box's successor may have got the same address.
    const isTaken = [...this.#allRecords].some(
      ([other, { record }]) => record.kubelet === address && bus.peers().get(other)?.up,
    );
    const owner = isTaken ? null : await findAddressOwner(address, clock, scope.signal);
    return owner && `a machine responds at its address ${address} (${owner})`;
  }

  /** Renews the lease early. Call this when `LocalPods.spared` changes, because the fence receives that list only with a renewal. */
  renewSoon(): void {
    this.#wake.abort();
  }

  get #address(): string | null {
    return this.#options.settings.siteAddress?.address ?? null;
  }

  get #allRecords(): Records {
    return this.#records.all ?? new Map();
  }

  /** Renews the lease until the scope closes. Then takes a longer lease to cover the agent's restart, and releases the site address. */
  async #renewUntilClosed(leaseMs: number): Promise<void> {
    const { scope, clock, logger } = this.#options;
    while (!scope.isClosed) {
      this.#wake = new AbortController();
      const dueMs = clock.nowMs() + RENEWAL * leaseMs;
      const isRenewed = await this.#renew(leaseMs);
      await this.#readAddressBack(isRenewed);
      await pauseAtMost(clock, isRenewed ? dueMs - clock.nowMs() : RETRY_MS, this.#wake.signal);
    }
    if (this.lease.isHeld && (await this.#renew(LAST_LEASE * leaseMs))) {
      // Wait for the fence to read the lease, since systemd deletes the file when the agent exits.
      const endMs = clock.nowMs() + FENCE_MS;
      while (!(await this.lease.isInForce()) && clock.nowMs() < endMs) await delay(FENCE_POLL_MS);
    }
    if (this.#address !== null)
      await this.#fence.allowAddress(0).catch((reason: unknown) =>
        logger.log("warn", "Could not release the site address. It will expire with the lease.", {
          reason,
        }),
      );
  }

  async #renew(leaseMs: number): Promise<boolean> {
    try {
      if (this.#address !== null) this.#addressProblem = this.#fence.addressProblem();
      const isRenewed = await this.lease.renew(leaseMs);
      this.#fault = null;
      return isRenewed;
    } catch (reason) {
      // Warn only about a broken fence. The status already reports the other causes, such as a missing leader or API server.
      const fault = isTrivetError(reason, "no-fence") ? messageOf(reason) : null;
      const level = fault && fault !== this.#fault ? "warn" : "debug";
      this.#options.logger.log(level, "Cannot renew the failover lease.", { reason });
      this.#fault = fault ?? this.#fault;
      return false;
    }
  }

  /** Checks whether the site address is really on this box. A missing address is a failure only if the lease was just renewed. */
  async #readAddressBack(isRenewed: boolean): Promise<void> {
    const { nodeId, clock } = this.#options;
    const address = this.#address;
    const record = this.#allRecords.get(nodeId)?.record;
    if (address === null) return;
    const isHolder = record?.holdsAddress === true && record.out === null;
    const isDue = isHolder && isRenewed && this.#addressProblem === null;
    const endMs = clock.nowMs() + FENCE_MS;
    // If this box's failover record changes, stop waiting and report no failure: the last renewal may not have included the address.
    const { signal } = this.#wake;
    while (isDue && !hasAddress(address) && !signal.aborted && clock.nowMs() < endMs)
      await delay(FENCE_POLL_MS);
    if (isHolder && hasAddress(address)) this.#addressState = "held";
    else if (isDue && !signal.aborted) {
      this.#addressState = "failed";
      this.#failedMs = clock.nowMs();
    } else if (this.#addressState === "held" || clock.nowMs() > this.#failedMs + FAILED_MS)
      this.#addressState = null;
  }

  #follow(): void {
    const { nodeId } = this.#options;
    this.takeovers.update(this.#allRecords);
    this.#options.kubernetes()?.reconcileSoon();
    const revision = this.#allRecords.get(nodeId)?.revision ?? 0;
    if (revision !== this.#ownRevision) this.#wake.abort();
    this.#ownRevision = revision;
  }

  /**
   * True if this box should run failure detection. Normally the leader does. If failover is off on the leader, the job goes to the box with
   * the lowest node id among those that run failover. That box notices failures a few seconds later than the leader would.
   */
  #isDetector(status: AgentStatus): boolean {
    const { nodeId: self, bus } = this.#options;
    const leader = status.raft.leader?.nodeId;
    if (leader === undefined || this.#options.scope.isClosed) return false;
    if (this.#statusOf(leader) !== null) return leader === self;
    return [...bus.peers().values()].every(
      ({ nodeId, up }) => nodeId > self || !up || !this.#statusOf(nodeId),
    );
  }

  #detect(detector: FailureDetector): void {
    const { clock } = this.#options;
    const status = this.#options.status();
    if (!this.#isDetector(status)) return;
    const intervalMs = status.raft.electionTimeoutMs / ROUNDS;
    const observe = (nodeId: string): Observation => this.#observe(nodeId, status);
    const isAwaited = (nodeId: string): boolean => this.#grace.awaits(nodeId, clock.nowMs());
    // Skip the round without a quorum. To an isolated leader, all other boxes seem silent. Its wrong decisions would wait in its log, and
    // would take effect if it were elected again.
    const voters = status.members.filter(({ role }) => role === "voter" || role === "outgoing");
    const hasQuorum =
      2 * voters.filter(({ nodeId }) => observe(nodeId).agent === "heard").length > voters.length;
    const changes = hasQuorum ? detector.round(this.#allRecords, observe, intervalMs, isAwaited) : [];
    if (changes.length > 0 && !this.#isWriting) void this.#write(changes);
    this.#nextRound.set(intervalMs, () => this.#detect(detector));
  }

  async #write(changes: readonly RecordChange[]): Promise<void> {
    const { objects, logger } = this.#options;
    const before = new Map(this.#allRecords);
    this.#isWriting = true;
    try {
      await writeRecords(objects, changes);
      for (const { nodeId, record } of changes) {
        const box = this.#nameOf(nodeId);
        const was = before.get(nodeId)?.record;
        if (record?.out && !was?.out)
          logger.log("warn", "Marked a box as out of service.", { box, reason: record.out.reason });
        if (record?.holdsAddress && !was?.holdsAddress)
          logger.log("info", "Moving the site address.", { to: box });
      }
    } catch (reason) {
      logger.log("debug", "Cannot save a failover decision. Retrying.", { reason });
    }
    this.#isWriting = false;
  }

  #observe(nodeId: string, { members }: AgentStatus): Observation {
    const { nodeId: self, bus } = this.#options;
    // Prefer Raft's replication state, because it shows a silent box long before the box's connections time out. But only the leader has
    // that state, and only for boxes with a replica.
    const replication = members.flatMap((member) => (member.nodeId === nodeId && member.replication) || []);
    const isUp = nodeId === self || bus.peers().get(nodeId)?.up === true;
    const isSilent = !isUp || (replication.length > 0 && !replication.some(({ isActive }) => isActive));
    const isLate = replication.length > 0 && replication.every(({ isLate }) => isLate);
    const agent = isSilent ? "silent" : isLate ? "late" : "heard";
    const kubernetes =
      nodeId === self ? this.#options.kubernetes()?.presence() : this.#peerPresence(nodeId, "kubernetes");
    return { nodeId, agent, announced: this.#statusOf(nodeId), isReady: kubernetes?.["isReady"] === true };
  }

  #statusOf(nodeId: string): FailoverStatus | null {
    if (nodeId === this.#options.nodeId) return this.presence();
    const announced = this.#peerPresence(nodeId, "failover");
    return announced && FAILOVER_STATUS.read(announced);
  }

  #peerPresence(nodeId: string, name: string): Readonly<Record<string, unknown>> | null {
    const { presence } = this.#options.bus.peers().get(nodeId) ?? {};
    const announced = presence?.clusterId === this.#options.clusterId() ? presence.extra?.[name] : null;
    return typeof announced === "object" && announced !== null ? { ...announced } : null;
  }

  #nameOf(nodeId: string): string {
    const { nodeId: self, settings, bus } = this.#options;
    return nodeId === self ? settings.name : (bus.peers().get(nodeId)?.presence?.name ?? nodeId);
  }
}
