import { createPublicKey } from "node:crypto";
import type { StreamService } from "../../../core/datastore/stream-service.ts";
import { createProblem, needsAttention, type Problem } from "../../../core/status/problems.ts";
import type { Context } from "../../../platform/async/context.ts";
import type { Scope, Task, Timeout } from "../../../platform/async/scope.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { desiredBroker, desiredState } from "../../../protocol/documents/desired-state.ts";
import { type Enrolment, parseEnrolment } from "../../../protocol/documents/enrolment.ts";
import { type DocumentName, TOO_LARGE } from "../../../protocol/documents/fleet-document.ts";
import { signJson } from "../../../protocol/keys/signature.ts";
import { changeProblem } from "../../../protocol/reports/change-problems.ts";
import {
  BOXES_MAX,
  type FleetReport,
  hashDocument,
  openReport,
  shortId,
} from "../../../protocol/reports/report-format.ts";
import type { AppMessage, AppsLink } from "../apps-link.ts";
import { DataSender } from "../data/data-sender.ts";
import type { AccessStatus, NodeFleetStatus, SiteHealth } from "../fleet-report.ts";
import {
  type Admission,
  admit,
  type Documents,
  documentContents,
  type StoredFleet,
} from "../store/admission.ts";
import { DuplicateClusterDetector } from "./duplicate-cluster-detector.ts";
import { PartitionedBoxes } from "./partitioned-boxes.ts";
import { type QuorumState, Uplink } from "./uplink.ts";

/** The fallback interval for tasks that are normally woken as soon as they have work. */
export const IDLE_MS = 60_000;
/** The retry interval while the cluster does not accept writes. */
const RETRY_MS = 1_000;
/** The minimum interval between reports, unless the operator requests one. */
const REPORT_MS = 10_000;
/** How long the site must be without a leader before its boxes choose a holder themselves. An election or a restart is usually faster. */
const OUTAGE_GRACE_MS = 15_000;
/** A box without a quorum speaks for the site once it has kept the uplink for this long. A side with a quorum would have taken it back. */
const UNCONTESTED_MS = 15_000;
/** A fault is truncated because each node announces it to all others. */
const FAULT_LENGTH_MAX = 300;

type BrokerPlace = Pick<Enrolment, "broker" | "authorities">;

export interface LinkOptions extends Context {
  readonly nodeName: string;
  readonly clusterId: () => string | null;
  readonly stream: StreamService;
  /** The clock that dates the stream's messages. If omitted, that is this box's own. */
  readonly clusterClock?: Context["clock"];
  /** Returns the current value of the `fleet-keepalive` setting. If omitted, the default is used. */
  readonly keepaliveS?: () => number;
}

interface Site {
  readonly report: FleetReport | null;
  /** Returns the stored enrolment and documents, or null if the site is not enrolled. */
  readStore(): StoredFleet | null;
  /** Stores `changes`. Rejects like `ObjectsService.write`, with `conflict` if an object has changed since `known` was read. */
  store(known: StoredFleet, changes: Omit<Admission, "faults">): Promise<void>;
  /** Takes a tunnel's frame. See `TunnelServer.onMessage`. */
  onFrame(frame: Buffer, mayOpen: boolean): void;
  onRevocations(list: Buffer): void;
  onAppMessage(message: AppMessage): void;
  /** Null if the fleet has no apps. */
  readonly apps: Pick<AppsLink, "reports" | "forgetOffered"> | null;
}

/**
 * Manages this node's connections to the fleet's broker. Only one node of a site holds the connection, which is called the uplink. That
 * node stores incoming documents, publishes the site's report and data, relays tunnels, and moves the site to a new broker.
 */
export class SiteLink {
  readonly partitionedBoxes: PartitionedBoxes;
  readonly #options: LinkOptions;
  readonly #site: Site;
  readonly #holder: LinkHolder;
  readonly #duplicateCluster: DuplicateClusterDetector;
  readonly #storing: Task;
  readonly #requestedReport: Timeout;
  #uplink: Uplink | null = null;
  /** The running `DataSender`, and the etag of the documents that configured it. */
  #sending: { readonly etag: string; readonly scope: Scope; readonly sender: DataSender } | null = null;
  /** The connection to the broker that will replace the current one. */
  #nextUplink: Uplink | null = null;
  /** The time since which this node has had no leader, or null while it has one. */
  #leaderlessSinceMs: number | null = null;
  #quorumState: QuorumState = "whole";
  /** True if this node chooses the holder of the uplink. */
  #isChooser = false;
  /** The documents that have arrived and are not stored yet. */
  #offered: Documents = {};
  /** The refusal of the latest document, by document name. */
  readonly #refused = new Map<string, Problem>();
  #lastReport = "";
  #reportedMs = Number.NEGATIVE_INFINITY;
  /** The ids of the reachable nodes, including this one. */
  #reachable: readonly string[] = [];

  constructor(options: LinkOptions, site: Site) {
    const { scope } = options;
    this.#options = options;
    this.#site = site;
    this.#holder = new LinkHolder(options);
    this.#duplicateCluster = new DuplicateClusterDetector(options.clock);
    this.partitionedBoxes = new PartitionedBoxes(options.clock);
    this.#storing = scope.every(IDLE_MS, () => this.#storeOffered());
    this.#requestedReport = scope.timeout();
    scope.defer(() => this.drop(this.#reachable.length === 1));
  }

  /** Returns the link's part of this node's status. */
  status({ enrolment }: StoredFleet): Omit<NodeFleetStatus, "etag" | keyof AccessStatus> {
    const node = this.#options.nodeName;
    const uplink = this.#uplink;
    const officeProblem = this.#sending?.sender.problem;
    const problems = [
      ...this.#duplicateCluster.problems,
      ...this.#refused.values(),
      ...Object.entries({ broker: uplink, "next broker": this.#nextUplink }).flatMap(([subject, link]) =>
        link?.fault ? [changeProblem("head-office-is-unreachable", subject, link.fault, node)] : [],
      ),
      ...(officeProblem ? [createProblem("head-office-lacks-data", "head office", officeProblem)] : []),
    ];
    const tried = uplink?.isServed || uplink?.fault ? (enrolment.joinId ?? null) : null;
    return {
      problems,
      isLinked: uplink?.isReaching === true,
      tried,
      holder: this.#isChooser ? this.#holder.nodeId : null,
      ...this.#sending?.sender.status,
      ...(uplink?.fault && { linkFault: uplink.fault.slice(0, FAULT_LENGTH_MAX) }),
    };
  }

  /**
   * Opens and closes the connections, and publishes the report if it has changed. `isStray` means that at least as many boxes nearby have
   * another cluster key. Those may be the real site, so this box then yields like one without a quorum.
   */
  reconcile(health: SiteHealth, known: StoredFleet | null, isStray: boolean): void {
    this.#reachable = [...health.statuses.keys()];
    this.#duplicateCluster.reconcile(this.#reachable);
    this.partitionedBoxes.reconcile(this.#reachable);
    this.#leaderlessSinceMs =
      health.leader === null ? (this.#leaderlessSinceMs ?? this.#options.clock.nowMs()) : null;
    const hasQuorum = health.leader !== null && !isStray;
    this.#quorumState = !hasQuorum
      ? "no quorum"
      : health.problems.some(needsAttention)
        ? "degraded"
        : "whole";
    if (hasQuorum && this.#uplink?.isYielding) void this.drop(false);
    if (this.#isHolder(health) && known !== null) this.#holdUplinks(known);
    else void this.drop(false);
    this.#publishReport();
    this.publishAppReports();
  }

  get hasUplink(): boolean {
    return this.#uplink !== null;
  }

  publishAppReports(): void {
    if (this.#uplink && this.#site.apps && this.#speaksForSite)
      this.#uplink.followApps(this.#site.apps.reports);
  }

  /** Sends a tunnel's frame to the broker. Returns false if this node is not connected to it. */
  publishFrame(frame: Uint8Array): boolean {
    this.#uplink?.send("tunnelOut", frame);
    return this.#uplink?.isConnected === true;
  }

  /** Closes the uplinks, and discards any received documents that are not stored yet. For `markOffline`, see `Uplink.close`. */
  async drop(markOffline: boolean): Promise<void> {
    const uplinks = [this.#uplink, this.#nextUplink];
    this.#uplink = null;
    this.#nextUplink = null;
    this.#stopSending();
    this.#lastReport = "";
    this.#offered = {};
    this.#refused.clear();
    if (uplinks[0] !== null) this.#site.apps?.forgetOffered();
    await Promise.all(uplinks.map((uplink) => uplink?.close(markOffline)));
  }

  /** True if this node should hold the uplink. The leader chooses the holder. During an outage, the node with the lowest id does. */
  #isHolder({ nodeId, leader, statuses }: SiteHealth): boolean {
    const reaching = new Map(
      [...statuses].flatMap(([id, status]) => (status ? [[id, status.isLinked] as const] : [])),
    );
    // A node that has left its cluster has no leader either, but the site has no outage.
    const isOutage =
      this.#msSince(this.#leaderlessSinceMs) >= OUTAGE_GRACE_MS && this.#options.clusterId() !== null;
    const chooser = isOutage ? [...reaching.keys()].sort()[0] : leader;
    const chosen = statuses.get(chooser ?? "")?.holder ?? null;
    this.#isChooser = chooser === nodeId;
    if (this.#isChooser) this.#holder.choose(reaching, nodeId);
    else if (chosen !== null) this.#holder.follow(chosen);
    return this.#holder.nodeId === nodeId;
  }

  /** False while another side of the site may have a quorum. This node must then not report an outage, or let an operator recover. */
  get #speaksForSite(): boolean {
    const connectedMs = this.#uplink?.connectedMs ?? null;
    const since = [this.#leaderlessSinceMs ?? connectedMs, connectedMs];
    return this.#quorumState !== "no quorum" || since.every((ms) => this.#msSince(ms) >= UNCONTESTED_MS);
  }

  #msSince(sinceMs: number | null): number {
    return sinceMs === null ? 0 : this.#options.clock.nowMs() - sinceMs;
  }

  #holdUplinks(known: StoredFleet): void {
    // Reconnect if the keepalive setting has changed, since MQTT cannot change it on an open connection.
    const keepaliveS = this.#options.keepaliveS?.();
    if (keepaliveS !== undefined && this.#uplink && this.#uplink.keepalive.configuredS !== keepaliveS)
      void this.drop(false);
    if (this.#uplink?.enrolment.identity.equals(known.enrolment.identity) === false) void this.drop(false);
    this.#uplink ??= this.#connect(known, null);
    this.#keepSending(known);
    const next = findNextBroker(known);
    const { broker, authorities } = this.#nextUplink?.enrolment ?? {};
    // The operator may have changed or withdrawn the next broker.
    if (broker !== next?.broker || authorities !== next?.authorities) this.#dropNextUplink();
    if (next !== null) this.#nextUplink ??= this.#connect(known, next);
  }

  #keepSending(known: StoredFleet): void {
    const { etag, enrolment, fault, revokedSends } = known;
    if (this.#sending?.etag === etag || fault !== null) return;
    this.#stopSending();
    // Without a sender, the messages wait in the stream. A sender would skip all that its `send` does not name, and lose them for good.
    if (revokedSends.length > 0) return;
    const { send } = desiredState(documentContents(known), { ...enrolment, node: null });
    const scope = this.#options.scope.child();
    const publish = (packet: Buffer): void => this.#uplink?.send("data", packet);
    const clock = this.#options.clusterClock ?? this.#options.clock;
    this.#sending = {
      etag,
      scope,
      sender: new DataSender({ ...this.#options, scope, clock, enrolment, send, publish }),
    };
  }

  #stopSending(): void {
    void this.#sending?.scope.close();
    this.#sending = null;
  }

  #dropNextUplink(): void {
    void this.#nextUplink?.close(true);
    this.#nextUplink = null;
  }

  #connect({ enrolment }: StoredFleet, next: BrokerPlace | null): Uplink {
    return new Uplink({
      ...this.#options,
      enrolment: { ...enrolment, ...next },
      keepaliveS: this.#options.keepaliveS?.(),
      onDocuments: (documents) => {
        this.#offered = { ...this.#offered, ...documents };
        this.#storing.wake();
        // The new broker has delivered a document, so it is safe to switch.
        if (next !== null) void this.#moveTo(next);
      },
      onDeleted: (name) => this.#noteFault(name, null),
      // If only the CA certificates change, switch as soon as the new connection is up, without waiting for a document. The old and the new
      // connection share a broker and a client id, so they would keep displacing each other.
      onConnected: () => {
        if (next?.broker === enrolment.broker) void this.#moveTo(next);
      },
      onSubscribed: () => this.#sending?.sender.sendNow(),
      onReceipt: (receipt) => this.#sending?.sender.onReceipt(receipt),
      onFrame: (frame) => this.#site.onFrame(frame, this.#speaksForSite),
      onRevocations: (list) => this.#site.onRevocations(list),
      onAppMessage: (message) => this.#site.onAppMessage(message),
      onRetainedReport: (bytes, hadReported) => this.#onRetainedReport(bytes, hadReported, enrolment),
      quorumState: () => this.#quorumState,
      // A refusal without a digest would count against every document that head office sends.
      onTooLarge: (name) => this.#noteFault(name, TOO_LARGE, Buffer.of()),
      onReportRequested: (withinMs) =>
        this.#requestedReport.set(this.#options.random.float() * withinMs, () => this.#publishReport(true)),
    });
  }

  #onRetainedReport(bytes: Buffer, hadReported: boolean, { identity }: Enrolment): void {
    const report = openReport(bytes, createPublicKey(identity));
    if (report === null) return;
    if (hadReported) this.#duplicateCluster.onReport(report, this.#options.clusterId() ?? "");
    if (this.#quorumState === "no quorum") {
      // A report of this side's own would show head office an outage that the site may not have.
      if (!this.#speaksForSite)
        this.#uplink?.amendReport(signJson("report", this.#marked(report), [identity]));
      return;
    }
    const { cutOff = [] } = report;
    // A list with a box of this side is from an outage that has ended.
    if (cutOff.length === 0 || cutOff.some((id) => this.#reachable.includes(id))) return;
    this.partitionedBoxes.note(cutOff);
    this.#options.logger.log("warn", "A box is cut off from the site, but reaches the fleet broker.", {
      ids: cutOff.map(shortId).join(),
    });
  }

  /** Adds this side's boxes to the report if they have no quorum. See `PartitionedBoxes`. */
  #marked(report: FleetReport): FleetReport {
    if (this.#quorumState !== "no quorum") return report;
    return { ...report, cutOff: this.#reachable.slice(0, BOXES_MAX) };
  }

  async #moveTo({ broker, authorities }: BrokerPlace): Promise<void> {
    const { logger } = this.#options;
    try {
      const known = this.#site.readStore();
      if (known === null) return;
      const { isFromFile: _, ...rest } = JSON.parse(known.enrolmentText);
      const backups = followServer(parseEnrolment(known.enrolmentText), { broker, authorities });
      const enrolmentText = JSON.stringify({ ...rest, broker, authorities, backups });
      await this.#site.store(known, { documents: {}, enrolmentText });
      logger.log("info", "Switched to a new fleet broker.", { broker });
    } catch (reason) {
      logger.log("warn", "Cannot switch to the new fleet broker yet.", { reason });
      // Drop the connection to the new broker. `reconcile` opens another one, which retries the switch.
      this.#dropNextUplink();
    }
  }

  /** Stores the documents from the broker, and returns the delay until the next run. Failures are retried until the uplink closes. */
  async #storeOffered(): Promise<number> {
    const offered = this.#offered;
    if (Object.keys(offered).length === 0 || this.#uplink === null) return IDLE_MS;
    this.#offered = {};
    try {
      await this.#admit(offered);
    } catch (reason) {
      const level = isTrivetError(reason) ? "warn" : "error";
      this.#options.logger.log(level, "Cannot store a fleet document yet.", { reason });
      this.#offered = { ...offered, ...this.#offered };
      return RETRY_MS;
    }
    this.#publishReport();
    return IDLE_MS;
  }

  async #admit(offered: Documents): Promise<void> {
    // Read the store afresh. The state passed to `reconcile` is stale while this node is still applying earlier documents.
    const known = this.#site.readStore();
    if (known === null) return;
    const admission = admit(offered, known);
    // A new document ends all earlier refusals, because a refused message may never be replaced. If it was a real document, head office
    // sees that the site lacks it, and sends it again.
    if (Object.keys(admission.documents).length > 0) this.#refused.clear();
    for (const [name, fault] of admission.faults) this.#noteFault(name, fault, offered[name]);
    await this.#site.store(known, admission);
  }

  #noteFault(name: DocumentName, fault: string | null, body?: Uint8Array): void {
    if (fault === null) this.#refused.delete(name);
    else {
      this.#refused.set(name, {
        ...changeProblem("a-document-is-refused", name, fault),
        ...(body && { digest: hashDocument(body) }),
      });
      this.#options.logger.log("warn", "Rejected a fleet document.", { name, reason: fault });
    }
  }

  /** Signs and publishes the report if it was requested, or if it has changed and `REPORT_MS` has passed since the last one. */
  #publishReport(isRequested = false): void {
    const uplink = this.#uplink;
    const report = uplink && this.#site.report;
    if (uplink === null || report === null || !this.#speaksForSite) return;
    const { at: _, ...lasting } = report;
    const text = JSON.stringify(lasting);
    const nowMs = this.#options.clock.nowMs();
    if (!isRequested && (text === this.#lastReport || nowMs - this.#reportedMs < REPORT_MS)) return;
    this.#lastReport = text;
    this.#reportedMs = nowMs;
    uplink.publishReport(signJson("report", this.#marked(report), [uplink.enrolment.identity]));
  }
}

/** Returns the broker that the site should move to, or null if its broker and CA certificates are already right. */
export function findNextBroker(known: StoredFleet): BrokerPlace | null {
  const present = known.enrolment;
  const { url = present.broker, authorities = present.authorities } =
    desiredBroker(documentContents(known)) ?? {};
  return url === present.broker && authorities === present.authorities ? null : { broker: url, authorities };
}

/**
 * A node that cannot reach the broker keeps trying for a random time, from `TRIED_MS` to twice that, before another node takes over. The
 * jitter keeps all sites from reconnecting at once if the broker itself was down.
 */
const TRIED_MS = 60_000;

/** Selects the node that holds the site's uplink. It tries the nodes in turn, since perhaps only one has internet access. */
export class LinkHolder {
  readonly #context: Pick<Context, "clock" | "random">;
  #nodeId: string | null = null;
  /** The time at which the holder was chosen or last reached the broker. */
  #sinceMs = 0;
  #timeoutMs = TRIED_MS;

  constructor(context: Pick<Context, "clock" | "random">) {
    this.#context = context;
  }

  /** Null until a holder has been chosen. */
  get nodeId(): string | null {
    return this.#nodeId;
  }

  /**
   * Keeps the current holder, or picks the next node if the holder has not reached the broker within the timeout. `reaching` says for each
   * node whether it reaches the broker. `own` is this node's id, and is tried first unless another node already reaches the broker.
   */
  choose(reaching: ReadonlyMap<string, boolean>, own: string): void {
    const [linked = own] = [...reaching].find(([, isReaching]) => isReaching) ?? [];
    const holder = this.#nodeId !== null && reaching.has(this.#nodeId) ? this.#nodeId : linked;
    if (holder !== this.#nodeId || reaching.get(holder) === true) this.follow(holder);
    if (this.#context.clock.nowMs() - this.#sinceMs < this.#timeoutMs) return;
    const ids = [...reaching.keys()].sort();
    this.follow(ids[(ids.indexOf(holder) + 1) % ids.length] ?? own);
  }

  /** Makes `nodeId` the holder of the uplink, and restarts its timeout. */
  follow(nodeId: string): void {
    if (nodeId !== this.#nodeId) this.#timeoutMs = TRIED_MS * (1 + this.#context.random.float());
    this.#nodeId = nodeId;
    this.#sinceMs = this.#context.clock.nowMs();
  }
}

/** A broker that has a new host name but the same CA is the fleet's server under another name, so the backups move with it. */
function followServer({ backups, ...before }: Enrolment, after: BrokerPlace): Enrolment["backups"] {
  const url = backups.url === null ? null : new URL(backups.url);
  if (url?.hostname !== new URL(before.broker).hostname || before.authorities !== after.authorities)
    return backups;
  url.hostname = new URL(after.broker).hostname;
  return { ...backups, url: url.href };
}
