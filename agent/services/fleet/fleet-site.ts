import type { Bus } from "../../core/bus/bus.ts";
import type { RemoteAccess } from "../../core/config/settings.ts";
import { invariant } from "../../platform/invariant.ts";
import type { Enrolment } from "../../protocol/documents/enrolment.ts";
import type { FleetReport } from "../../protocol/reports/report-format.ts";
import type { RevokedPerson } from "../../protocol/tunnel/grant.ts";
import { Revocations, type RevocationsOptions } from "./access/revocations.ts";
import { RevokedAccess, type RevokedAccessOptions } from "./access/revoked-access.ts";
import { TheftRecovery, type TheftRecoveryOptions } from "./access/theft-recovery.ts";
import { type TunnelOptions, TunnelServer } from "./access/tunnel-server.ts";
import type { AppMessage, AppsLink } from "./apps-link.ts";
import { AppsLoader, type AppsLoaderOptions } from "./apps-loader.ts";
import { FleetDocuments, type FleetDocumentsOptions } from "./fleet-documents.ts";
import { assessSiteHealth, type SiteHealth, type SiteView } from "./fleet-report.ts";
import { type LinkOptions, SiteLink } from "./link/site-link.ts";
import { ProgramConfiguration, type ProgramConfigurationOptions } from "./programs/program-configuration.ts";
import { decryptProgramConfig } from "./programs/program-files.ts";
import { SiteEnrolment, type SiteEnrolmentOptions } from "./site-enrolment.ts";
import { SiteReporter, type SiteReporterOptions } from "./site-reporter.ts";
import type { Admission, StoredFleet } from "./store/admission.ts";
import { FleetStore } from "./store/fleet-store.ts";

export type FleetSiteOptions = LinkOptions &
  TunnelOptions &
  RevocationsOptions &
  RevokedAccessOptions &
  TheftRecoveryOptions &
  SiteEnrolmentOptions &
  FleetDocumentsOptions &
  ProgramConfigurationOptions &
  AppsLoaderOptions &
  SiteReporterOptions & { readonly bus: Pick<Bus, "keyMismatches"> };

/**
 * Connects this site to its fleet. One node receives documents from the operator's broker and stores them. Every node applies the stored
 * documents, which stay in effect however long the broker is unreachable.
 *
 * This class creates the parts that do that work, and passes them the site's health and the broker's messages.
 */
export class FleetSite {
  readonly enroller: SiteEnrolment;
  readonly reporter: SiteReporter;
  readonly #options: FleetSiteOptions;
  readonly #link: SiteLink;
  readonly #revocations: Revocations;
  readonly #theftRecovery: TheftRecovery;
  readonly #tunnels: TunnelServer;
  readonly #revokedAccess: RevokedAccess;
  readonly #store: FleetStore;
  readonly #programs: ProgramConfiguration;
  readonly #appsLoader: AppsLoader;
  readonly #documents: FleetDocuments;
  #health: SiteHealth | null = null;

  constructor(options: FleetSiteOptions) {
    const health = (): SiteHealth | null => this.#health;
    const isLeader = (): boolean => this.#health !== null && this.#health.leader === this.#health.nodeId;
    const enrolment = (): Enrolment | null => this.enrolment;
    this.#options = options;
    this.#link = new SiteLink({ ...options, scope: options.scope.child() }, this);
    this.#revocations = new Revocations({ ...options, onChanged: () => this.#revokedAccess.end() });
    this.#theftRecovery = new TheftRecovery(options, {
      stored: enrolment,
      join: (text) => this.enroller.join(text),
    });
    // The tunnels close before the link, because their last data needs it.
    this.#tunnels = new TunnelServer(options, {
      revocations: this.#revocations,
      enrolment: () => this.#theftRecovery.provisionalEnrolment ?? this.enrolment,
      remoteAccess: () => this.#remoteAccess,
      publish: (frame) => this.#link.publishFrame(frame),
    });
    this.#revokedAccess = new RevokedAccess(options, { revocations: this.#revocations, enrolment, isLeader });
    const store = new FleetStore(options);
    this.#store = store;
    this.enroller = new SiteEnrolment(options, { store, health });
    this.#programs = new ProgramConfiguration(options, { store, isLeader });
    this.#appsLoader = new AppsLoader(options, { store, link: this.#link, health });
    this.#documents = new FleetDocuments(options, {
      store,
      programs: this.#programs,
      appsLoader: this.#appsLoader,
      onEnrolmentChanged: () => {
        this.#theftRecovery.forgetProvisional();
        return this.#link.drop(true);
      },
      onEnrolled: () => {
        this.#programs.watchHealth();
        this.reporter.watchTables();
      },
    });
    this.reporter = new SiteReporter(options, {
      store,
      documents: this.#documents,
      programs: this.#programs,
      appsLoader: this.#appsLoader,
      link: this.#link,
      revocations: this.#revocations,
      theftRecovery: this.#theftRecovery,
      health,
    });
  }

  /** Null until this node has loaded an enrolment. */
  get enrolment(): Enrolment | null {
    return this.#store.known?.enrolment ?? null;
  }

  /** See `FleetDocuments.sentTopics`. */
  get sentTopics(): readonly string[] {
    return this.#documents.sentTopics;
  }

  /** Null until the fleet has apps. */
  get apps(): AppsLink | null {
    return this.#appsLoader.apps;
  }

  /** See `SiteReporter.report`. */
  get report(): FleetReport | null {
    return this.reporter.report;
  }

  /** See `Revocations.people`. */
  get revokedPeople(): readonly RevokedPerson[] | null {
    return this.#revocations.people;
  }

  /** See `Service.lookFor`. */
  lookFor(nodeId: string): string | null {
    return this.#link.partitionedBoxes.lookFor(nodeId);
  }

  /** Calls `decryptProgramConfig` with the key of this site, which must be enrolled. */
  decryptProgramConfig(text: string): string | null {
    const { enrolment } = this;
    invariant(enrolment !== null, "only an enrolled site has a key");
    return decryptProgramConfig(text, enrolment);
  }

  onStatus(view: SiteView): void {
    this.reconcile(assessSiteHealth(view, this.reporter.nodeStatus));
  }

  /** Reconciles the uplink, the apps and the report with the site's current health. */
  reconcile(health: SiteHealth): void {
    this.#health = health;
    // A spare card with a stale cluster key may form a cluster of its own. It must not take the uplink from the site that it cannot join.
    const isStray = this.#options.bus.keyMismatches().length >= health.statuses.size;
    if (!isStray) this.enroller.reconcile();
    this.#programs.reconcile();
    this.#appsLoader.inform();
    const { known } = this.#store;
    const enrolment = this.#theftRecovery.provisionalEnrolment;
    this.#link.reconcile(health, known && enrolment ? { ...known, enrolment } : known, isStray);
    const digests = [...health.statuses].flatMap(([id, status]) =>
      status && id !== health.nodeId ? [[id, status.revocations] as const] : [],
    );
    this.#revocations.share(new Map(digests));
  }

  onFrame(frame: Buffer, mayOpen: boolean): void {
    this.#tunnels.onMessage(frame, mayOpen);
  }

  onAppMessage(message: AppMessage): void {
    this.#appsLoader.onMessage(message);
  }

  onRevocations(list: Buffer): void {
    this.#revokedAccess.onList(list);
  }

  readStore(): StoredFleet | null {
    return this.#store.read();
  }

  store(known: StoredFleet, changes: Omit<Admission, "faults">): Promise<void> {
    return this.#documents.store(known, changes);
  }

  /** The strictest setting among the running boxes. An admin of one box could change the others too. */
  get #remoteAccess(): RemoteAccess {
    const all = [this.#options, ...(this.#health?.statuses.values() ?? [])].map((each) => each?.remoteAccess);
    return (["off", "reader"] as const).find((limit) => all.includes(limit)) ?? "on";
  }
}
