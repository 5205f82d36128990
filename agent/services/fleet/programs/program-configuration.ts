import { ObjectMirror } from "../../../core/datastore/object-mirror.ts";
import type { Problem } from "../../../core/status/problems.ts";
import type { Task } from "../../../platform/async/scope.ts";
import { type JsonObject, parseJsonObject } from "../../../platform/encoding/codec.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { desiredState, type SiteDocuments } from "../../../protocol/documents/desired-state.ts";
import type { Enrolment } from "../../../protocol/documents/enrolment.ts";
import { IDLE_MS } from "../link/site-link.ts";
import { type Documents, documentContents, parseStoredFleet, type StoredFleet } from "../store/admission.ts";
import type { FleetStore, FleetStoreOptions } from "../store/fleet-store.ts";
import { programConfigTexts, storeProgramConfigs, writeProgramFiles } from "./program-files.ts";
import {
  findProgramProblems,
  type OutdatedHealth,
  outdateHealth,
  PROGRAM_HEALTH_OBJECTS,
  type ProgramHealth,
} from "./program-health.ts";

/** The name of the object that stores `OutdatedHealth`. The object is written atomically with the documents. */
const OUTDATED = "outdated-health";

export interface ProgramConfigurationOptions extends FleetStoreOptions {
  /** The directory for the programs' files, or null to keep the configuration only in the store. */
  readonly appDirectory: string | null;
}

interface ConfiguredSite {
  readonly store: FleetStore;
  readonly isLeader: () => boolean;
}

/**
 * Gives the site's own programs the JSON under `apps:` in the fleet's documents, as files and as objects, and follows the health that they
 * report. The apps that `trivet app` ships are in `services/apps/`.
 */
export class ProgramConfiguration {
  readonly #options: ProgramConfigurationOptions;
  readonly #site: ConfiguredSite;
  readonly #storing: Task;
  /** The etag of the documents whose configuration this node last stored as leader. */
  #storedEtag: string | null = null;
  /** Null until the site is enrolled. */
  #health: ProgramHealth | null = null;

  constructor(options: ProgramConfigurationOptions, site: ConfiguredSite) {
    this.#options = options;
    this.#site = site;
    this.#storing = options.scope.every(IDLE_MS, () => this.#storeObjects());
  }

  /** Begins to follow the programs' health reports, unless it does so already. */
  watchHealth(): void {
    this.#health ??= new ObjectMirror({ ...this.#options, ...PROGRAM_HEALTH_OBJECTS });
  }

  findProblems(known: StoredFleet): readonly Problem[] {
    return findProgramProblems(this.#health, () => desiredConfigs(known), this.#outdatedHealth);
  }

  reconcile(): void {
    if (this.#site.isLeader()) this.#storing.wake();
    else this.#storedEtag = null;
  }

  /** Brings this box's files up to date. Rejects like `programConfigTexts` and `writeProgramFiles`. */
  async writeFiles(documents: SiteDocuments, enrolment: Enrolment): Promise<void> {
    const { appDirectory } = this.#options;
    if (appDirectory !== null)
      await writeProgramFiles(appDirectory, programConfigTexts(documents, enrolment), enrolment);
  }

  /** Returns the write that marks a program's health report as outdated if `documents` reconfigure it. Empty if nothing would change. */
  outdateHealth(known: StoredFleet, documents: Documents): Readonly<Record<string, Uint8Array>> {
    if (this.#health === null || Object.keys(documents).length === 0) return {};
    const next = parseStoredFleet(known.enrolmentText, documents, known);
    const before = this.#outdatedHealth;
    const text = JSON.stringify(
      outdateHealth(this.#health, desiredConfigs(known), desiredConfigs(next), before),
    );
    return text === JSON.stringify(before) ? {} : { [OUTDATED]: Buffer.from(text) };
  }

  /** Writes the programs' configuration to the store. Each leader does this once per version of the documents. */
  async #storeObjects(): Promise<void> {
    const { known } = this.#site.store;
    const { objects, logger } = this.#options;
    if (!this.#site.isLeader()) return;
    // Write nothing while a stored document is unusable, so that the programs keep their configuration.
    if (known === null || known.fault !== null || known.etag === this.#storedEtag) return;
    try {
      await storeProgramConfigs(objects, programConfigTexts(documentContents(known), known.enrolment));
      this.#storedEtag = known.etag;
    } catch (reason) {
      const level = isTrivetError(reason) ? "debug" : "error";
      logger.log(level, "Cannot store the app configuration yet.", { reason });
    }
  }

  get #outdatedHealth(): OutdatedHealth {
    return (parseJsonObject(this.#site.store.bodyOf(OUTDATED) ?? "") ?? {}) as OutdatedHealth;
  }
}

function desiredConfigs(known: StoredFleet): JsonObject {
  return desiredState(documentContents(known), { ...known.enrolment, node: null }).programs;
}
