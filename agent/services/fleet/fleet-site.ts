import { readFile } from "node:fs/promises";
import type { Bus } from "../../core/bus/bus.ts";
import type { RemoteAccess } from "../../core/config/settings.ts";
import { ObjectMirror } from "../../core/datastore/object-mirror.ts";
import type { ObjectsService } from "../../core/datastore/objects-service.ts";
import type { SqlService } from "../../core/datastore/sql-service.ts";
import type { AccessTokens } from "../../core/security/access-tokens.ts";
import { deleteExpiredAppTokens } from "../../core/security/stolen-tokens.ts";
import type { Problem } from "../../core/status/problems.ts";
import type { Scope, Task } from "../../platform/async/scope.ts";
import { pause } from "../../platform/clock.ts";
import { type JsonObject, parseJsonObject } from "../../platform/encoding/codec.ts";
import { invariant } from "../../platform/invariant.ts";
import { randomHex } from "../../platform/random.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import { ARCHITECTURE } from "../../protocol/artifacts/artifact-policy.ts";
import {
  type DesiredState,
  desiredState,
  type SiteDocuments,
} from "../../protocol/documents/desired-state.ts";
import { type Enrolment, parseEnrolment } from "../../protocol/documents/enrolment.ts";
import { type DeviceToken, openSealedValues } from "../../protocol/documents/fleet-document.ts";
import { findSigners, idOfKey } from "../../protocol/keys/signature.ts";
import { changeProblem } from "../../protocol/reports/change-problems.ts";
import type { FleetReport, SoftwareReport } from "../../protocol/reports/report-format.ts";
import { openRevocations, peopleAt, type RevokedPerson } from "../../protocol/tunnel/grant.ts";
import {
  type Admission,
  type Documents,
  documentContents,
  parseStoredFleet,
  type StoredFleet,
} from "./admission.ts";
import {
  APP_HEALTH_OBJECTS,
  type AppHealth,
  appTexts,
  decryptApp,
  findAppProblems,
  type OutdatedHealth,
  outdateHealth,
  storeApps,
  writeAppFiles,
} from "./apps.ts";
import type { AppMessage, AppsLink } from "./apps-link.ts";
import { Cure, type CureOptions } from "./cure.ts";
import { CATALOG, ENROLMENT, FLEET_OBJECTS } from "./fleet-objects.ts";
import {
  assessSiteHealth,
  buildReport,
  findFleetProblems,
  type NodeFleetStatus,
  type SiteHealth,
  type SiteView,
} from "./fleet-report.ts";
import { OwnTables } from "./own-tables.ts";
import { Revocations, type RevocationsOptions } from "./revocations.ts";
import { findNextBroker, IDLE_MS, type LinkOptions, SiteLink } from "./site-link.ts";
import { type TunnelOptions, TunnelServer } from "./tunnel-server.ts";

/** The name of the object that stores `OutdatedHealth`. The object is written atomically with the documents. */
const OUTDATED = "outdated-health";
const JOIN_ID_BYTES = 8;
const TIMEOUT_MS = 10_000;
/** How long `join` waits for the broker, and how often it checks. */
const LINK_TIMEOUT_MS = 15_000;
const LINK_POLL_MS = 100;
const RESTART = "takes effect when the agent restarts";

/** The documents of an enrolled site. */
export interface SiteFleet {
  readonly enrolment: Enrolment;
  readonly documents: SiteDocuments;
  readonly etag: string;
}

export interface FleetSiteOptions
  extends LinkOptions,
    Omit<TunnelOptions & RevocationsOptions & CureOptions, "bus"> {
  readonly access: CureOptions["access"] &
    Pick<AccessTokens, "revision" | "expired" | "grants" | "revokeGrants">;
  readonly bus: (TunnelOptions & RevocationsOptions & CureOptions)["bus"] & Pick<Bus, "keyMismatches">;
  /** The `remote-access` setting of this box. */
  readonly remoteAccess: RemoteAccess;
  /** Called when `revokedPeople` may have changed. */
  readonly onRevoked?: () => void;
  /** Returns the id of the cluster key in use. */
  readonly clusterKeyId: () => string;
  readonly objects: Pick<ObjectsService, "list" | "changes" | "write">;
  /** Applies the settings that this box does not override. Resolves with the names of those that wait for a person to restart the agent. */
  readonly apply: (settings: DesiredState["settings"]) => Promise<readonly string[]>;
  /** See `AccessTokens.define`. */
  readonly defineTokens: (tokens: readonly (DeviceToken & { readonly name: string })[]) => void;
  /** The part of the agent that installs software. */
  readonly updates: {
    /** Passes the documents to the updater, or null if the site is not enrolled. Resolves once `status` reflects them. */
    follow(fleet: SiteFleet | null): Promise<void>;
    status(): SoftwareReport | null;
    problems(): readonly Problem[];
  };
  /** Returns the time of the newest backup known to this node, in milliseconds since 1970, or 0 if there is none. */
  readonly backupMs: () => number;
  /** See `LiveSettings.overridden`. */
  readonly overridden?: () => ReadonlyMap<string, string>;
  /** The directory for the apps' configuration files, or null to keep the configuration only in the store. */
  readonly appDirectory: string | null;
  /** The site's SQL, whose tables the report lists. */
  readonly sql?: Pick<SqlService, "query">;
  /** Loads the code for apps. It is called once the fleet has any. */
  readonly loadApps?: (scope: Scope) => Promise<AppsLink>;
}

/**
 * Connects this site to its fleet. One node receives documents from the operator's broker and stores them. Every node applies the stored
 * documents, which stay in effect however long the broker is unreachable.
 */
export class FleetSite {
  /** The topic filters that select the messages to send to head office. */
  sentTopics: readonly string[] = [];
  /** Null until the fleet has apps. */
  apps: AppsLink | null = null;
  #loadingApps: Promise<AppsLink> | undefined;
  readonly #options: FleetSiteOptions;
  readonly #mirror: ObjectMirror<{ readonly body: Uint8Array; readonly revision: number }>;
  #known: StoredFleet | null = null;
  #health: SiteHealth | null = null;
  /** The etag of the documents applied to this node's settings and files. */
  #applied: string | null = null;
  #fault: string | null = null;
  /** The settings that take effect at the next restart. */
  #waiting: readonly string[] = [];
  /** The etag of the documents whose app configuration this node last stored as leader. */
  #appsStored: string | null = null;
  readonly #storingApps: Task;
  /** The cluster id at the time this node last read `siteFile`. The file is read once per cluster, and again if storing it fails. */
  #fileReadFor: string | null = null;
  /** Null until the site is enrolled. */
  #appHealth: AppHealth | null = null;
  #ownTables: OwnTables | undefined;
  readonly #link: SiteLink;
  readonly #revocations: Revocations;
  readonly #tunnels: TunnelServer;
  readonly #cure: Cure;
  readonly #deletingTokens: Task;

  constructor(options: FleetSiteOptions) {
    this.#options = options;
    this.#link = new SiteLink({ ...options, scope: options.scope.child() }, this);
    this.#revocations = new Revocations({ ...options, onChanged: () => this.#endAccess() });
    this.#cure = new Cure(options, {
      stored: () => this.#known?.enrolment ?? null,
      join: (text) => this.join(text),
    });
    // The tunnels close before the link, because their last data needs it.
    this.#tunnels = new TunnelServer(options, {
      revocations: this.#revocations,
      enrolment: () => this.#cure.lent ?? this.#known?.enrolment ?? null,
      remoteAccess: () => this.#remoteAccess,
      publish: (frame) => this.#link.publishFrame(frame),
    });
    this.#deletingTokens = options.scope.every(IDLE_MS, () => this.#deleteTokens());
    this.#mirror = new ObjectMirror({ ...options, ...FLEET_OBJECTS, read: (object) => object });
    this.#mirror.onChanged(options.scope.every(IDLE_MS, () => this.#applyDocuments()).wake);
    this.#storingApps = options.scope.every(IDLE_MS, () => this.#storeApps());
  }

  get isEnrolled(): boolean {
    return this.#known !== null;
  }

  get enrolment(): Enrolment | null {
    return this.#known?.enrolment ?? null;
  }

  /** See `Revocations.people`. */
  get revokedPeople(): readonly RevokedPerson[] | null {
    return this.#revocations.people;
  }

  /** The status for this node's presence, or null if the node has not loaded an enrolment. */
  get nodeStatus(): NodeFleetStatus | null {
    if (this.#known === null) return null;
    const node = this.#options.nodeName;
    const digest = this.#known.etag;
    const link = this.#link.status(this.#known);
    const backupAt = Math.floor(this.#options.backupMs() / 1_000);
    const problems = [
      ...link.problems,
      ...(this.apps?.refusals ?? []),
      ...(this.#fault
        ? [{ ...changeProblem("a-change-has-failed", "settings", this.#fault, node), digest }]
        : []),
      ...this.#waiting.map((name) =>
        changeProblem("a-change-is-incomplete", `settings/${name}`, RESTART, node),
      ),
      ...[...(this.#options.overridden?.() ?? [])].map(([name, source]) =>
        changeProblem("a-box-overrides-the-fleet", `settings/${name}`, `this box sets ${source}`, node),
      ),
    ];
    return {
      ...link,
      ...(backupAt > 0 && { backupAt }),
      ...(this.#cure.isCuring && { isCuring: true }),
      ...(this.apps && { apps: this.apps.presence }),
      architecture: ARCHITECTURE,
      nodeVersion: process.versions.node,
      etag: this.#applied,
      problems,
      remoteAccess: this.#options.remoteAccess,
      revocations: this.#revocations.digest,
      revokedMs: this.#revocations.latestMs(this.#known.enrolment.operators),
    };
  }

  /** The problems of the site's documents, apps and uplink. */
  get problems(): readonly Problem[] {
    const known = this.#known;
    const health = this.#health;
    if (known === null || health === null) return [];
    const isMoving = findNextBroker(known) !== null;
    return [
      ...findFleetProblems({ documents: known.documents, statuses: health.statuses, isMoving }),
      ...findAppProblems(this.#appHealth, () => desiredApps(known), this.#outdatedHealth),
      ...(this.apps?.problems ?? []),
    ];
  }

  /** Null if the site belongs to no fleet. */
  get report(): FleetReport | null {
    const known = this.#known;
    const health = this.#health;
    // A report without the tokens' revision could make an order revoke them all.
    const { revision: tokenRevision } = this.#options.access;
    if (known === null || health === null || tokenRevision === null) return null;
    const { documents, etag, enrolment } = known;
    const atS = Math.floor(this.#options.clock.wallMs() / 1_000);
    const trusts = enrolment.operators.map(idOfKey);
    const { updates } = this.#options;
    return buildReport({
      site: enrolment.site,
      atS,
      etag,
      trusts,
      clusterId: this.#options.clusterId() ?? "",
      clusterKey: this.#options.clusterKeyId(),
      tokenRevision,
      tokenMakers: this.#options.access.grants,
      documents,
      health,
      changes: [...updates.problems(), ...this.problems],
      updates: updates.status(),
      apps: this.apps?.releases,
      tables: this.#ownTables?.names ?? [],
    });
  }

  /** See `Service.lookFor`. */
  lookFor(nodeId: string): string | null {
    return this.#link.sightings.lookFor(nodeId);
  }

  /** True if some node of the site is connected to the broker. */
  get isLinked(): boolean {
    return [...(this.#health?.statuses.values() ?? [])].some((status) => status?.isLinked);
  }

  /**
   * Stores the enrolment and resolves with its `joinId`. With `revision` 0, an existing enrolment is not replaced. Rejects with
   * `enrolment-unusable`, and as `ObjectsService.write` does.
   */
  async join(text: string, revision: 0 | null = null): Promise<string> {
    parseEnrolment(text);
    const joinId = randomHex(this.#options.random, JOIN_ID_BYTES);
    const body = Buffer.from(JSON.stringify({ ...JSON.parse(text), joinId }));
    await this.#write({ [ENROLMENT]: body }, () => revision);
    return joinId;
  }

  /** Waits for the first connection attempt after a `join`. Resolves with null on success, or with the reason for the failure. */
  async linkFault(joinId: string): Promise<string | null> {
    const { clock } = this.#options;
    for (const endMs = clock.nowMs() + LINK_TIMEOUT_MS; clock.nowMs() < endMs;) {
      const holder = [...(this.#health?.statuses.values() ?? [])].find((status) => status?.tried === joinId);
      if (holder) return holder.linkFault ?? null;
      await pause(clock, LINK_POLL_MS);
    }
    return `timed out after ${LINK_TIMEOUT_MS / 1_000} s`;
  }

  /** Calls `decryptApp` with the key of this site, which must be enrolled. */
  decryptApp(text: string): string | null {
    invariant(this.#known !== null, "only an enrolled site has a key");
    return decryptApp(text, this.#known.enrolment);
  }

  onStatus(view: SiteView): void {
    this.reconcile(assessSiteHealth(view, this.nodeStatus));
  }

  /** Reconciles the uplink, the apps and the report with the site's current health. */
  reconcile(health: SiteHealth): void {
    this.#health = health;
    const { siteFile, clusterId, bus } = this.#options;
    const isUnenrolled = this.#known === null && this.#mirror.all?.has(ENROLMENT) === false;
    // A spare card with a stale cluster key may form a cluster of its own. It must not take the uplink from the site that it cannot join.
    const isStray = bus.keyMismatches().length >= health.statuses.size;
    if (isUnenrolled && !isStray && siteFile !== null && this.#fileReadFor !== clusterId())
      void this.#joinByFile(siteFile);
    if (this.#isLeader) this.#storingApps.wake();
    else this.#appsStored = null;
    this.#informApps();
    const known = this.#known;
    const { lent } = this.#cure;
    this.#link.reconcile(health, known && lent ? { ...known, enrolment: lent } : known, isStray);
    const digests = [...health.statuses].flatMap(([id, status]) =>
      status && id !== health.nodeId ? [[id, status.revocations] as const] : [],
    );
    this.#revocations.share(new Map(digests));
  }

  onFrame(frame: Buffer, mayOpen: boolean): void {
    this.#tunnels.onMessage(frame, mayOpen);
  }

  onAppMessage(message: AppMessage): void {
    this.#withApps((apps) => apps.onMessage(message));
  }

  #withApps(use: (apps: AppsLink) => void): void {
    const { loadApps, scope } = this.#options;
    this.#loadingApps ??= loadApps?.(scope.child()).then((apps) => {
      this.apps = apps;
      apps.onChanged(() => this.#link.publishAppReports());
      this.#informApps();
      return apps;
    });
    if (this.#loadingApps) scope.spawn(this.#loadingApps.then(use));
  }

  #informApps(): void {
    const known = this.#known;
    const catalog = this.#mirror.all?.get(CATALOG)?.body;
    if (catalog !== undefined && this.#loadingApps === undefined) this.#withApps(() => undefined);
    if (known === null || this.#mirror.all === null) return;
    const others = [...(this.#health?.statuses ?? [])].filter(([nodeId]) => nodeId !== this.#options.nodeId);
    const peers = new Map(
      others.flatMap(([nodeId, status]) => (status?.apps ? [[nodeId, status.apps] as const] : [])),
    );
    this.apps?.follow({
      enrolment: known.enrolment,
      documents: documentContents(known),
      etag: known.etag,
      catalog,
      peers,
      hasUplink: () => this.#link.hasUplink,
    });
  }

  /** Takes a list of revoked grants from the broker, which is untrusted. */
  onRevocations(list: Buffer): void {
    const { fleet, site = "", operators = [] } = this.#known?.enrolment ?? {};
    try {
      const { content, keyId } = openRevocations(list, operators);
      if (content.fleet === fleet)
        this.#revocations.add(keyId, { ...content, people: peopleAt(site, content) });
    } catch (reason) {
      // A list that is signed with a new fleet key arrives again when the site has learned of that key, because it then reconnects.
      this.#options.logger.log("debug", "Ignored a list of revoked grants.", { reason });
    }
  }

  /** Ends the tokens and kubeconfigs of revoked people. That needs no quorum, and the tokens' records are deleted later. */
  #endAccess(): void {
    this.#options.onRevoked?.();
    this.#options.access.revokeGrants(this.#revocations.all);
    this.#deletingTokens.wake();
  }

  async #deleteTokens(): Promise<void> {
    const { access, membership, logger } = this.#options;
    const revoked = this.#revocations.all;
    try {
      await deleteExpiredAppTokens(access);
      if (!this.#isLeader || revoked.size === 0) return;
      const { tokens: joinTokens } = membership.keys;
      const all = [
        ...(await access.list()).map(({ name, maker }) => ({ name, maker, store: access })),
        ...(await joinTokens.list()).map(({ id, maker }) => ({ name: id, maker, store: joinTokens })),
      ];
      for (const { name, maker, store } of all.filter(({ maker }) => revoked.has(maker?.grant ?? ""))) {
        await store.revoke(name);
        logger.log("audit", "Audit: token revoked.", { who: "revocation", name, maker: maker?.who });
      }
    } catch (reason) {
      logger.log(isTrivetError(reason) ? "debug" : "error", "Cannot delete revoked tokens yet.", { reason });
    }
  }

  /** The strictest setting among the running boxes. An admin of one box could change the others too. */
  get #remoteAccess(): RemoteAccess {
    const all = [this.#options, ...(this.#health?.statuses.values() ?? [])].map((each) => each?.remoteAccess);
    return (["off", "reader"] as const).find((limit) => all.includes(limit)) ?? "on";
  }

  readStore(): StoredFleet | null {
    const objects = this.#mirror.all;
    // Keep the last known state while the store is unavailable.
    if (objects === null) return this.#known;
    const [enrolment, fleet, site] = [ENROLMENT, "fleet", "site"].map((name) => objects.get(name)?.body);
    if (enrolment === undefined) return null;
    return parseStoredFleet(Buffer.from(enrolment).toString(), { fleet, site });
  }

  async store(known: StoredFleet, { documents, enrolmentText }: Omit<Admission, "faults">): Promise<void> {
    await this.#write({
      ...documents,
      ...this.#outdateHealth(known, documents),
      ...(enrolmentText !== null && { [ENROLMENT]: Buffer.from(enrolmentText) }),
    });
    const stored = parseStoredFleet(enrolmentText ?? known.enrolmentText, documents);
    for (const [document, found] of Object.entries(stored.documents)) {
      if (found === null) continue;
      const signer = findSigners(
        "document",
        found.signed,
        found.signatures,
        stored.enrolment.operators,
      ).join();
      this.#options.logger.log("audit", "Audit: document applied.", {
        document,
        version: found.content.version,
        signer,
      });
    }
  }

  async #joinByFile(path: string): Promise<void> {
    const { clusterId, logger } = this.#options;
    this.#fileReadFor = clusterId();
    try {
      const text = await readFile(path, "utf8");
      parseEnrolment(text);
      // Set `isFromFile`, so that the cluster still counts as blank and can merge with another cluster (see `isAutomaticWrite`).
      await this.join(JSON.stringify({ ...JSON.parse(text), isFromFile: true }), 0);
    } catch (error) {
      // Another node has already enrolled the site.
      if (isTrivetError(error, "conflict")) return;
      if (isTrivetError(error) && error.code !== "enrolment-unusable") this.#fileReadFor = null;
      else logger.log("error", "Cannot use the site file.", { path, reason: error });
    }
  }

  async #applyDocuments(): Promise<void> {
    const { nodeName, apply, defineTokens, updates, appDirectory, sql, scope, logger } = this.#options;
    try {
      const before = this.#known;
      const known = this.readStore();
      this.#known = known;
      this.#informApps();
      if (before?.etag !== known?.etag) this.#fault = null;
      // The tokens come first, so that a token is revoked even if the rest of the documents cannot be applied.
      if (this.#mirror.all !== null) defineTokens(known === null ? [] : desiredTokens(known));
      if (before?.enrolmentText !== known?.enrolmentText) {
        // Apply the documents again, to find out whether the new site key can still decrypt their sealed values.
        this.#applied = null;
        this.#cure.forgetLent();
        await this.#link.drop(true);
      }
      if (known === null) return await (this.#mirror.all ? updates.follow(null) : undefined);
      this.#appHealth ??= new ObjectMirror({ ...this.#options, ...APP_HEALTH_OBJECTS });
      this.#ownTables ??= sql && new OwnTables(scope, sql);
      if (known.fault !== null) throw new Error(known.fault);
      if (known.etag !== this.#applied) {
        const { enrolment, etag } = known;
        const documents = documentContents(known);
        const { settings, send } = desiredState(documents, {
          ...enrolment,
          node: nodeName,
          arch: ARCHITECTURE,
        });
        // Keep storing the QoS 0 messages of a revoked `send`, so that they can be sent once the document is published again.
        this.sentTopics = [send, ...known.revokedSends].flatMap((each) => each?.topics ?? []);
        const applySettings = async () => apply(openSettings(settings, enrolment));
        // Apply the settings first, because they may set the update window. Pass the documents to the updater even if the settings fail,
        // because a box that holds the turn must continue its update.
        this.#waiting = await applySettings().finally(() => updates.follow({ enrolment, documents, etag }));
        if (appDirectory !== null)
          await writeAppFiles(appDirectory, appTexts(documents, enrolment), enrolment);
        this.#applied = etag;
        logger.log("info", "Applied the fleet documents.", { etag });
      }
      this.#fault = null;
    } catch (error) {
      const isNew = this.#fault !== messageOf(error);
      this.#fault = messageOf(error);
      if (isNew) logger.log("warn", "Cannot apply the fleet documents.", { reason: error });
    }
  }

  /** Writes the apps' configuration to the store. Each leader does this once per version of the documents. */
  async #storeApps(): Promise<void> {
    const known = this.#known;
    const { objects, logger } = this.#options;
    if (!this.#isLeader) return;
    // Write nothing while a stored document is unusable, so that the apps keep their configuration.
    if (known === null || known.fault !== null || known.etag === this.#appsStored) return;
    try {
      await storeApps(objects, appTexts(documentContents(known), known.enrolment));
      this.#appsStored = known.etag;
    } catch (reason) {
      const level = isTrivetError(reason) ? "debug" : "error";
      logger.log(level, "Cannot store the app configuration yet.", { reason });
    }
  }

  get #outdatedHealth(): OutdatedHealth {
    return (parseJsonObject(this.#mirror.all?.get(OUTDATED)?.body ?? "") ?? {}) as OutdatedHealth;
  }

  /** Returns the write that marks an app's health report as outdated if `documents` reconfigure the app. Empty if nothing would change. */
  #outdateHealth(known: StoredFleet, documents: Documents): Readonly<Record<string, Uint8Array>> {
    if (this.#appHealth === null || Object.keys(documents).length === 0) return {};
    const next = parseStoredFleet(known.enrolmentText, documents, known);
    const before = this.#outdatedHealth;
    const text = JSON.stringify(
      outdateHealth(this.#appHealth, desiredApps(known), desiredApps(next), before),
    );
    return text === JSON.stringify(before) ? {} : { [OUTDATED]: Buffer.from(text) };
  }

  get #isLeader(): boolean {
    return this.#health !== null && this.#health.leader === this.#health.nodeId;
  }

  /** Writes the objects atomically. By default the write fails if any of them has changed since this node read it. */
  async #write(
    bodies: Readonly<Record<string, Uint8Array>>,
    revisionOf = (name: string): number | null => this.#mirror.all?.get(name)?.revision ?? 0,
  ): Promise<void> {
    const writes = Object.entries(bodies).map(([name, body]) => {
      const key = { kind: FLEET_OBJECTS.kind, namespace: "", name };
      return { kind: "put", key, body, revision: revisionOf(name) } as const;
    });
    if (writes.length > 0) await this.#options.objects.write(writes, { timeoutMs: TIMEOUT_MS });
  }
}

function desiredApps(known: StoredFleet): JsonObject {
  return desiredState(documentContents(known), { ...known.enrolment, node: null }).apps;
}

function desiredTokens(known: StoredFleet): Parameters<FleetSiteOptions["defineTokens"]>[0] {
  const { tokens } = desiredState(documentContents(known), { ...known.enrolment, node: null });
  return Array.from(tokens, ([name, { hash, role, topics, share }]) => ({ name, hash, role, topics, share }));
}

/** Throws `document-refused` if a value is sealed for another site. */
function openSettings(settings: DesiredState["settings"], enrolment: Enrolment): DesiredState["settings"] {
  return new Map(
    [...settings].map(([name, { value, origin }]) => [
      name,
      { value: openSealedValues(value, enrolment), origin },
    ]),
  );
}
