import type { RemoteAccess } from "../../core/config/settings.ts";
import type { SqlService } from "../../core/datastore/sql-service.ts";
import type { AccessTokens } from "../../core/security/access-tokens.ts";
import type { Problem } from "../../core/status/problems.ts";
import type { Context } from "../../platform/async/context.ts";
import { ARCHITECTURE } from "../../protocol/artifacts/artifact-policy.ts";
import { idOfKey } from "../../protocol/keys/signature.ts";
import type { FleetReport } from "../../protocol/reports/report-format.ts";
import type { Revocations } from "./access/revocations.ts";
import type { TheftRecovery } from "./access/theft-recovery.ts";
import type { AppsLoader } from "./apps-loader.ts";
import type { FleetDocuments, FleetDocumentsOptions } from "./fleet-documents.ts";
import { buildReport, findFleetProblems, type NodeFleetStatus, type SiteHealth } from "./fleet-report.ts";
import { findNextBroker, type SiteLink } from "./link/site-link.ts";
import { OwnTables } from "./own-tables.ts";
import type { ProgramConfiguration } from "./programs/program-configuration.ts";
import type { FleetStore } from "./store/fleet-store.ts";

export interface SiteReporterOptions
  extends Pick<Context, "scope" | "clock">,
    Pick<FleetDocumentsOptions, "updates"> {
  readonly clusterId: () => string | null;
  readonly access: Pick<AccessTokens, "revision" | "grants">;
  /** The `remote-access` setting of this box. */
  readonly remoteAccess: RemoteAccess;
  /** Returns the id of the cluster key in use. */
  readonly clusterKeyId: () => string;
  /** Returns the time of the newest backup known to this node, in milliseconds since 1970, or 0 if there is none. */
  readonly backupMs: () => number;
  /** The site's SQL, whose tables the report lists. */
  readonly sql?: Pick<SqlService, "query">;
}

interface ReportedSite {
  readonly store: FleetStore;
  readonly documents: FleetDocuments;
  readonly programs: ProgramConfiguration;
  readonly appsLoader: AppsLoader;
  readonly link: SiteLink;
  readonly revocations: Revocations;
  readonly theftRecovery: TheftRecovery;
  readonly health: () => SiteHealth | null;
}

/** Describes this node to the others, and the whole site to head office. */
export class SiteReporter {
  readonly #options: SiteReporterOptions;
  readonly #site: ReportedSite;
  #ownTables: OwnTables | undefined;

  constructor(options: SiteReporterOptions, site: ReportedSite) {
    this.#options = options;
    this.#site = site;
  }

  /** Begins to follow the names of the site's tables, unless it does so already. */
  watchTables(): void {
    const { scope, sql } = this.#options;
    this.#ownTables ??= sql && new OwnTables(scope, sql);
  }

  /** The status for this node's presence, or null if the node has not loaded an enrolment. */
  get nodeStatus(): NodeFleetStatus | null {
    const { store, documents, appsLoader, revocations, theftRecovery } = this.#site;
    const { known } = store;
    if (known === null) return null;
    const { apps } = appsLoader;
    const link = this.#site.link.status(known);
    const backupAt = Math.floor(this.#options.backupMs() / 1_000);
    const problems = [...link.problems, ...(apps?.refusals ?? []), ...documents.findProblems(known)];
    return {
      ...link,
      ...(backupAt > 0 && { backupAt }),
      ...(theftRecovery.isRunning && { isCuring: true }),
      ...(apps && { apps: apps.presence }),
      architecture: ARCHITECTURE,
      nodeVersion: process.versions.node,
      etag: documents.appliedEtag,
      problems,
      remoteAccess: this.#options.remoteAccess,
      revocations: revocations.digest,
      revokedMs: revocations.latestMs(known.enrolment.operators),
    };
  }

  /** The problems of the site's documents, apps and uplink. */
  get problems(): readonly Problem[] {
    const { known } = this.#site.store;
    const health = this.#site.health();
    if (known === null || health === null) return [];
    const isMoving = findNextBroker(known) !== null;
    return [
      ...findFleetProblems({ documents: known.documents, statuses: health.statuses, isMoving }),
      ...this.#site.programs.findProblems(known),
      ...(this.#site.appsLoader.apps?.problems ?? []),
    ];
  }

  /** Null if the site belongs to no fleet. */
  get report(): FleetReport | null {
    const { known } = this.#site.store;
    const health = this.#site.health();
    // A report without the tokens' revision could make a rekey command revoke them all.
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
      apps: this.#site.appsLoader.apps?.releases,
      tables: this.#ownTables?.names ?? [],
    });
  }

  /** True if some node of the site is connected to the broker. */
  get isLinked(): boolean {
    return [...(this.#site.health()?.statuses.values() ?? [])].some((status) => status?.isLinked);
  }
}
