import { readFile } from "node:fs/promises";
import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { invariant } from "../../platform/invariant.ts";
import type { Logger } from "../../platform/logger.ts";
import type { Random } from "../../platform/random.ts";
import { parseJsonObject } from "../../platform/text.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import { ObjectMirror } from "../../replica/object-mirror.ts";
import type { ObjectsService } from "../../replica/objects-service.ts";
import {
  type DesiredState,
  desiredBroker,
  desiredState,
  type SiteDocuments,
} from "../document/desired-state.ts";
import { DOCUMENT_BYTES_MAX, type JsonObject } from "../document/fleet-document.ts";
import { idOfKey, signJson } from "../signature.ts";
import { admit, type DocumentName, type Documents, type Known, knownFrom } from "./admission.ts";
import { AppHealth, appTexts, type OutdatedHealth, storeApps, unsealApp, writeAppFiles } from "./apps.ts";
import { type Enrolment, parseEnrolment } from "./enrolment.ts";
import { ENROLMENT, FLEET_KIND, FLEET_OBJECTS_MAX } from "./fleet-objects.ts";
import {
  digestOf,
  type FleetNote,
  type FleetReport,
  type NodeFleetStatus,
  reportFor,
  type SiteHealth,
  type SiteView,
  siteHealthOf,
} from "./fleet-report.ts";
import { LinkHolder } from "./link-holder.ts";
import { QuorumAlarm } from "./quorum-alarm.ts";
import { Uplink } from "./uplink.ts";

/** `fleet//outdated-health` holds an `OutdatedHealth`, and is written together with the documents. */
const OUTDATED = "outdated-health";
const JOIN_ID_BYTES = 8;
const TIMEOUT_MS = 10_000;
/** The retry interval while the cluster does not accept writes. */
const RETRY_MS = 1_000;
/** How long `join` waits for the broker, and how often it checks. */
const [LINK_TIMEOUT_MS, LINK_POLL_MS] = [15_000, 100];
/** The minimum interval between reports, unless the operator requests one. */
const REPORT_MS = 10_000;
/** Notes are truncated because each node sends them to all others. */
const FAULT_LENGTH_MAX = 300;
/** The name under which an oversized document is reported. It was never read, so its real name is unknown. */
const SOME_DOCUMENT = "document";
const RESTART = "takes effect when the agent restarts";

type BrokerPlace = Pick<Enrolment, "broker" | "authorities">;

export interface FleetSiteOptions {
  readonly objects: Pick<ObjectsService, "list" | "changes" | "write">;
  readonly clusterId: () => string | null;
  readonly nodeName: string;
  /** Applies the settings that this box does not override. Resolves with the names of those that need a restart. Rejects on failure. */
  readonly apply: (settings: DesiredState["settings"]) => Promise<readonly string[]>;
  /** See `LiveSettings.overridden`. */
  readonly overridden?: () => ReadonlyMap<string, string>;
  /** The directory for the apps' configuration files, or null to keep the configuration only in the store. */
  readonly appDirectory: string | null;
  /** The path of a file from `trivet fleet enrol`, which is used if the site is not enrolled yet. Null if there is none. */
  readonly siteFile: string | null;
  /** Returns the current value of the `fleet-keepalive` setting. If omitted, the default is used. */
  readonly keepaliveS?: () => number;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
}

/**
 * Connects this site to its fleet. One node receives documents from the operator's broker and stores them. Every node applies the stored
 * documents, which stay in effect however long the broker is unreachable.
 */
export class FleetSite {
  readonly #options: FleetSiteOptions;
  readonly #mirror: ObjectMirror<{ readonly body: Uint8Array; readonly revision: number }>;
  #known: Known | null = null;
  #health: SiteHealth | null = null;
  /** The etag of the documents applied to this node's settings and files. */
  #applied: string | null = null;
  #fault: string | null = null;
  /** The settings that take effect at the next restart. */
  #waiting: readonly string[] = [];
  /** The etag of the documents from which this leader last wrote the app objects. */
  #shared: string | null = null;
  readonly #apply = oneAtATime(() => this.#applyDocuments());
  readonly #share = oneAtATime(() => this.#storeApps());
  readonly #take = oneAtATime(() => this.#storeOffered());
  /** The cluster for which the site file was read. It is read once per cluster, unless storing it failed. */
  #fileReadFor: string | null = null;
  readonly #holder: LinkHolder;
  readonly #alarm: QuorumAlarm;
  readonly #requestedReport: Timeout;
  /** Null until the site is enrolled. */
  #appHealth: AppHealth | null = null;
  #uplink: Uplink | null = null;
  /** The connection to the broker that will replace the current one. */
  #nextUplink: Uplink | null = null;
  #offered: Documents = {};
  /** The reason why the latest document was refused, by document name. */
  readonly #refused = new Map<string, Pick<FleetNote, "why" | "digest">>();
  #lastReport = "";
  #reportedMs = Number.NEGATIVE_INFINITY;

  constructor(options: FleetSiteOptions) {
    this.#options = options;
    this.#holder = new LinkHolder(options);
    this.#alarm = new QuorumAlarm(options.clock);
    this.#mirror = new ObjectMirror({
      ...options,
      kind: FLEET_KIND,
      limit: FLEET_OBJECTS_MAX,
      read: (object) => object,
    });
    this.#mirror.onChanged(this.#apply);
    this.#requestedReport = options.scope.timeout();
    options.scope.defer(() => this.#disconnect());
  }

  get isEnrolled(): boolean {
    return this.#known !== null;
  }

  /** The status for this node's presence, or null if the node has not loaded an enrolment. */
  get nodeStatus(): NodeFleetStatus | null {
    if (this.#known === null) return null;
    const [node, digest] = [this.#options.nodeName, this.#known.etag];
    const notes = [
      ...[...this.#refused].map(([what, refusal]) => ({ what, is: "refused", ...refusal }) as const),
      ...(this.#fault ? [{ what: "settings", node, is: "failed", why: this.#fault, digest } as const] : []),
      ...this.#waiting.map(
        (name) => ({ what: `settings/${name}`, node, is: "waiting", why: RESTART }) as const,
      ),
      ...Object.entries({ broker: this.#uplink, "next broker": this.#nextUplink }).flatMap(([what, link]) =>
        link?.fault ? [{ what, node, is: "unreachable", why: link.fault } as const] : [],
      ),
      ...[...(this.#options.overridden?.() ?? [])].map(
        ([name, source]) =>
          ({ what: `settings/${name}`, node, is: "overridden", why: `this box sets ${source}` }) as const,
      ),
    ];
    return {
      etag: this.#applied,
      notes: notes.map((note) => ({ ...note, why: note.why.slice(0, FAULT_LENGTH_MAX) })),
      isLinked: this.#uplink?.isReaching === true,
      tried: this.#uplink?.isServed || this.#uplink?.fault ? (this.#known.enrolment.joinId ?? null) : null,
      holder: this.#leads ? this.#holder.nodeId : null,
    };
  }

  /** Null if the site belongs to no fleet. */
  get report(): FleetReport | null {
    const [known, health] = [this.#known, this.#health];
    if (known === null || health === null) return null;
    const { documents, etag, enrolment } = known;
    const atS = Math.floor(this.#options.clock.wallMs() / 1_000);
    const apps = this.#appHealth?.notes(() => appsOf(known), this.#outdatedHealth) ?? [];
    const trusts = enrolment.operators.map(idOfKey);
    const isMoving = nextBrokerOf(known) !== null;
    return reportFor({ site: enrolment.site, atS, etag, trusts, documents, health, apps, isMoving });
  }

  /**
   * Stores the enrolment and resolves with its `joinId`. With `revision` 0, an existing enrolment is not replaced. Rejects with
   * `enrolment-unusable`, and as `ObjectsService.write` does.
   */
  async join(text: string, revision: 0 | null = null): Promise<string> {
    parseEnrolment(text);
    const joinId = Buffer.from(this.#options.random.bytes(JOIN_ID_BYTES)).toString("hex");
    const body = Buffer.from(JSON.stringify({ ...JSON.parse(text), joinId }));
    await this.#write({ [ENROLMENT]: body }, () => revision);
    return joinId;
  }

  /** Waits for the first connection attempt after a `join`. Resolves with null on success, or with the reason for the failure. */
  async linkFault(joinId: string): Promise<string | null> {
    const { clock } = this.#options;
    for (const endMs = clock.nowMs() + LINK_TIMEOUT_MS; clock.nowMs() < endMs; ) {
      const holder = [...(this.#health?.statuses.values() ?? [])].find((status) => status?.tried === joinId);
      if (holder) return holder.notes.find(({ what }) => what === "broker")?.why ?? null;
      await new Promise<void>((resolve) => clock.setTimer(LINK_POLL_MS, resolve));
    }
    return `timed out after ${LINK_TIMEOUT_MS / 1_000} s`;
  }

  /** Calls `unsealApp` with the key of this site, which must be enrolled. */
  unseal(text: string): string | null {
    invariant(this.#known !== null, "only an enrolled site has a key");
    return unsealApp(text, this.#known.enrolment);
  }

  onStatus(view: SiteView): void {
    this.reconcile(siteHealthOf(view, this.nodeStatus));
  }

  /** Reconciles the uplink, the apps and the report with the site's current health. */
  reconcile(health: SiteHealth): void {
    this.#health = health;
    const { siteFile, clusterId } = this.#options;
    const belongsNowhere = this.#known === null && this.#mirror.all !== null;
    if (belongsNowhere && siteFile !== null && this.#fileReadFor !== clusterId())
      void this.#joinByFile(siteFile);
    this.#holdUplinks(health);
    this.#reportOutage(health);
    if (this.#leads) this.#share();
    else this.#shared = null;
    this.#publishReport();
  }

  async #disconnect(): Promise<void> {
    const isOver = this.#health?.statuses.size === 1;
    await Promise.all([this.#uplink?.close(isOver), this.#nextUplink?.close(isOver), this.#alarm.close()]);
    this.#uplink = null;
  }

  /** Enrols the site from this box's site file. */
  async #joinByFile(path: string): Promise<void> {
    const { clusterId, logger } = this.#options;
    this.#fileReadFor = clusterId();
    try {
      const text = await readFile(path, "utf8");
      parseEnrolment(text);
      // An enrolment from a file need not be preserved if this cluster is abandoned for another one. See `isOwnWork`.
      await this.join(JSON.stringify({ ...JSON.parse(text), isFromFile: true }), 0);
    } catch (error) {
      // Another node has already enrolled the site.
      if (isTrivetError(error, "conflict")) return;
      if (isTrivetError(error) && error.code !== "enrolment-unusable") this.#fileReadFor = null;
      else logger.log("error", "Cannot use the site file.", { path, reason: error });
    }
  }

  async #applyDocuments(): Promise<void> {
    const { nodeName, apply, appDirectory, logger } = this.#options;
    try {
      const before = this.#known;
      const known = this.#readStore();
      this.#known = known;
      if (before?.etag !== known?.etag) this.#fault = null;
      // Apply the documents again, since a new site key may fail to decrypt their sealed values.
      if (before?.enrolmentText !== known?.enrolmentText) this.#applied = null;
      if (before?.enrolmentText !== known?.enrolmentText) await this.#dropUplinks(true);
      if (known === null) return;
      this.#appHealth ??= new AppHealth(this.#options);
      if (known.fault !== null) throw new Error(known.fault);
      if (known.etag === this.#applied) {
        this.#fault = null;
        return;
      }
      const documents = contentsOf(known);
      this.#waiting = await apply(desiredState(documents, { ...known.enrolment, node: nodeName }).settings);
      if (appDirectory !== null)
        await writeAppFiles(appDirectory, appTexts(documents, known.enrolment), known.enrolment);
      this.#applied = known.etag;
      this.#fault = null;
      logger.log("info", "Applied the fleet documents.", { etag: known.etag });
    } catch (error) {
      const isNews = this.#fault !== messageOf(error);
      this.#fault = messageOf(error);
      if (isNews) logger.log("warn", "Cannot apply the fleet documents.", { reason: error });
    }
  }

  #readStore(): Known | null {
    const objects = this.#mirror.all;
    // Keep the last known state while the store is unavailable.
    if (objects === null) return this.#known;
    const bodyOf = (name: string): Uint8Array | undefined => objects.get(name)?.body;
    const enrolment = bodyOf(ENROLMENT);
    if (enrolment === undefined) return null;
    const [fleet, site] = [bodyOf("fleet"), bodyOf("site")];
    return knownFrom(Buffer.from(enrolment).toString(), { ...(fleet && { fleet }), ...(site && { site }) });
  }

  /** Writes the apps' configuration to the store. Each leader does this once per version of the documents. */
  async #storeApps(): Promise<void> {
    const [known, { objects, logger }] = [this.#known, this.#options];
    // Programs keep their configuration while a stored document is unusable.
    if (known === null || known.fault !== null || known.etag === this.#shared) return;
    try {
      await storeApps(objects, appTexts(contentsOf(known), known.enrolment));
      this.#shared = known.etag;
    } catch (reason) {
      const level = isTrivetError(reason) ? "debug" : "error";
      logger.log(level, "Cannot store the app configuration yet.", { reason });
    }
  }

  get #outdatedHealth(): OutdatedHealth {
    return (parseJsonObject(this.#mirror.all?.get(OUTDATED)?.body ?? "") ?? {}) as OutdatedHealth;
  }

  /** The object to write together with `documents`, if they change which health reports are outdated. */
  #outdateHealth(known: Known, documents: Documents): Readonly<Record<string, Uint8Array>> {
    const next = knownFrom(known.enrolmentText, documents, known);
    const before = this.#outdatedHealth;
    const text = JSON.stringify(this.#appHealth?.outdatedBy(appsOf(known), appsOf(next), before) ?? before);
    return text === JSON.stringify(before) ? {} : { [OUTDATED]: Buffer.from(text) };
  }

  #reportOutage(health: SiteHealth): void {
    const known = this.#known;
    if (known === null) return;
    this.#alarm.update(health, () => {
      const uplink = this.#connect(known, null);
      uplink.publishReport(signJson("report", this.report ?? {}, [known.enrolment.identity]));
      return uplink;
    });
  }

  get #leads(): boolean {
    return this.#health !== null && this.#health.leader === this.#health.nodeId;
  }

  /** True if this node should hold the uplink. One node does, as long as it is in contact with a leader. */
  #isHolder({ nodeId, leader, statuses }: SiteHealth): boolean {
    if (leader === null) return false;
    const chosen = statuses.get(leader)?.holder ?? null;
    const there = [...statuses].flatMap(([id, status]) =>
      status === null ? [] : [[id, status.isLinked] as const],
    );
    if (leader === nodeId) this.#holder.choose(new Map(there), nodeId);
    else if (chosen !== null) this.#holder.follow(chosen);
    return this.#holder.nodeId === nodeId;
  }

  #holdUplinks(health: SiteHealth): void {
    const known = this.#isHolder(health) ? this.#known : null;
    if (known === null) {
      // Without a leader, no other node takes over the uplink, so the site must be marked as offline.
      void this.#dropUplinks(health.leader === null);
      return;
    }
    // The keepalive is fixed when a connection is made.
    const keepaliveS = this.#options.keepaliveS?.();
    if (keepaliveS !== undefined && this.#uplink && this.#uplink.keepalive.configuredS !== keepaliveS)
      void this.#dropUplinks();
    this.#uplink ??= this.#connect(known, null);
    const next = nextBrokerOf(known);
    const { broker, authorities } = this.#nextUplink?.enrolment ?? {};
    if (broker !== next?.broker || authorities !== next?.authorities) {
      // The operator has changed or withdrawn the next broker.
      void this.#nextUplink?.close(true);
      this.#nextUplink = null;
    }
    if (next !== null) this.#nextUplink ??= this.#connect(known, next);
  }

  #connect({ enrolment }: Known, next: BrokerPlace | null): Uplink {
    const { scope, clock, random, logger } = this.#options;
    return new Uplink({
      enrolment: { ...enrolment, ...next },
      scope,
      clock,
      random,
      logger,
      keepaliveS: this.#options.keepaliveS?.(),
      onDocuments: (documents) => {
        this.#offered = { ...this.#offered, ...documents };
        this.#take();
        // The new broker has delivered a document, so it is safe to switch.
        if (next !== null) void this.#moveTo(next);
      },
      // If only the CAs change, switch on connect. Both connections have the same client id, so they would keep displacing each other.
      onConnected: () => {
        if (next?.broker === enrolment.broker) void this.#moveTo(next);
      },
      onTooLarge: () =>
        this.#noteFault(SOME_DOCUMENT, `The document exceeds the limit of ${DOCUMENT_BYTES_MAX} bytes.`),
      onAsked: (withinMs) =>
        this.#requestedReport.set(random.float() * withinMs, () => this.#publishReport(true)),
    });
  }

  async #moveTo({ broker, authorities }: BrokerPlace): Promise<void> {
    const { logger } = this.#options;
    try {
      const known = this.#readStore();
      if (known === null) return;
      const { broker: _, isFromFile: __, ...rest } = JSON.parse(known.enrolmentText);
      const text = JSON.stringify({ ...rest, broker, authorities });
      await this.#write({ [ENROLMENT]: Buffer.from(text) });
      logger.log("info", "Switched to a new fleet broker.", { broker });
    } catch (reason) {
      logger.log("warn", "Cannot switch to the new fleet broker yet.", { reason });
      // Drop the connection, so that the next one retries the switch.
      const uplink = this.#nextUplink;
      this.#nextUplink = null;
      await uplink?.close(true);
    }
  }

  async #dropUplinks(isOver = false): Promise<void> {
    const uplinks = [this.#uplink, this.#nextUplink];
    this.#uplink = null;
    this.#nextUplink = null;
    this.#lastReport = "";
    this.#offered = {};
    this.#refused.clear();
    await Promise.all(uplinks.map((uplink) => uplink?.close(isOver)));
  }

  /** Stores the documents received from the broker, and retries until that succeeds or this node loses the uplink. */
  async #storeOffered(): Promise<void> {
    const { clock, logger } = this.#options;
    while (Object.keys(this.#offered).length > 0 && this.#uplink !== null) {
      const offered = this.#offered;
      this.#offered = {};
      try {
        await this.#admit(offered);
      } catch (reason) {
        const level = isTrivetError(reason) ? "warn" : "error";
        logger.log(level, "Cannot store a fleet document yet.", { reason });
        this.#offered = { ...offered, ...this.#offered };
        await new Promise<void>((resolve) => clock.setTimer(RETRY_MS, resolve));
      }
    }
    this.#publishReport();
  }

  async #admit(offered: Documents): Promise<void> {
    // Read the mirror, whose revisions `#write` checks. `#known` lags while this node is still applying earlier documents.
    const known = this.#readStore();
    if (known === null) return;
    const { documents, enrolmentText, faults } = admit(offered, known);
    for (const [name, fault] of faults) this.#noteFault(name, fault, offered[name]);
    if (Object.keys(documents).length > 0) this.#refused.delete(SOME_DOCUMENT);
    await this.#write({
      ...documents,
      ...this.#outdateHealth(known, documents),
      ...(enrolmentText === null ? {} : { [ENROLMENT]: Buffer.from(enrolmentText) }),
    });
  }

  #noteFault(name: DocumentName | typeof SOME_DOCUMENT, fault: string | null, body?: Uint8Array): void {
    if (fault === null) this.#refused.delete(name);
    else {
      this.#refused.set(name, { why: fault, ...(body && { digest: digestOf(body) }) });
      this.#options.logger.log("warn", "Rejected a fleet document.", { name, reason: fault });
    }
  }

  /** Writes the objects atomically. By default the write fails if any of them has changed since this node read it. */
  async #write(
    bodies: Readonly<Record<string, Uint8Array>>,
    revisionOf = (name: string): number | null => this.#mirror.all?.get(name)?.revision ?? 0,
  ): Promise<void> {
    const writes = Object.entries(bodies).map(([name, body]) => {
      const key = { kind: FLEET_KIND, namespace: "", name };
      return { kind: "put", key, body, revision: revisionOf(name) } as const;
    });
    if (writes.length > 0) await this.#options.objects.write(writes, { timeoutMs: TIMEOUT_MS });
  }

  /** Signs and publishes the report if it has changed or was requested. */
  #publishReport(isAsked = false): void {
    const [report, known, uplink] = [this.report, this.#known, this.#uplink];
    if (report === null || known === null || uplink === null) return;
    const { at: _, ...lasting } = report;
    const text = JSON.stringify(lasting);
    const nowMs = this.#options.clock.nowMs();
    if (!isAsked && (text === this.#lastReport || nowMs - this.#reportedMs < REPORT_MS)) return;
    this.#lastReport = text;
    this.#reportedMs = nowMs;
    uplink.publishReport(signJson("report", report, [known.enrolment.identity]));
  }
}

function appsOf(known: Known): JsonObject {
  return desiredState(contentsOf(known), { ...known.enrolment, node: null }).apps;
}

function contentsOf({ documents: { fleet, site } }: Known): SiteDocuments {
  return { fleet: fleet?.content ?? null, site: site?.content ?? null };
}

/** Returns the broker that the site should move to, or null if its broker and CA certificates are already right. */
function nextBrokerOf(known: Known): BrokerPlace | null {
  const { enrolment } = known;
  const { url = enrolment.broker, authorities = enrolment.authorities } =
    desiredBroker(contentsOf(known)) ?? {};
  return url === enrolment.broker && authorities === enrolment.authorities
    ? null
    : { broker: url, authorities };
}

/** Returns a trigger for `run`. Runs never overlap, and triggering during a run schedules one more. */
function oneAtATime(run: () => Promise<void>): () => void {
  let [isRunning, isWanted] = [false, false];
  return () => {
    isWanted = true;
    if (isRunning) return;
    isRunning = true;
    void (async () => {
      while (isWanted) {
        isWanted = false;
        await run();
      }
      isRunning = false;
    })();
  };
}
