import type { Problem } from "../../core/status/problems.ts";
import type { Context } from "../../platform/async/context.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import { ARCHITECTURE } from "../../protocol/artifacts/artifact-policy.ts";
import {
  type DesiredState,
  desiredState,
  type SiteDocuments,
} from "../../protocol/documents/desired-state.ts";
import type { Enrolment } from "../../protocol/documents/enrolment.ts";
import { type DeviceToken, openSealedValues } from "../../protocol/documents/fleet-document.ts";
import { findSigners } from "../../protocol/keys/signature.ts";
import { changeProblem } from "../../protocol/reports/change-problems.ts";
import type { SoftwareReport } from "../../protocol/reports/report-format.ts";
import type { AppsLoader } from "./apps-loader.ts";
import { IDLE_MS } from "./link/site-link.ts";
import type { ProgramConfiguration } from "./programs/program-configuration.ts";
import { type Admission, documentContents, parseStoredFleet, type StoredFleet } from "./store/admission.ts";
import { ENROLMENT } from "./store/fleet-objects.ts";
import type { FleetStore } from "./store/fleet-store.ts";

const RESTART = "takes effect when the agent restarts";

/** The documents of an enrolled site. */
export interface SiteFleet {
  readonly enrolment: Enrolment;
  readonly documents: SiteDocuments;
  readonly etag: string;
}

export interface FleetDocumentsOptions extends Pick<Context, "scope" | "logger"> {
  readonly nodeName: string;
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
  /** See `LiveSettings.overridden`. */
  readonly overridden?: () => ReadonlyMap<string, string>;
}

interface DocumentsSite {
  readonly store: FleetStore;
  readonly programs: ProgramConfiguration;
  readonly appsLoader: AppsLoader;
  /** Stops using the previous credentials. */
  readonly onEnrolmentChanged: () => Promise<void>;
  /** Called each time the documents of an enrolled site are about to be applied. */
  readonly onEnrolled: () => void;
}

/** Stores the documents that this node has received, and applies the stored ones to this box's tokens, settings, software and files. */
export class FleetDocuments {
  /** The topic filters that select the messages to send to head office. */
  sentTopics: readonly string[] = [];
  readonly #options: FleetDocumentsOptions;
  readonly #site: DocumentsSite;
  #appliedEtag: string | null = null;
  #fault: string | null = null;
  /** The settings that take effect at the next restart. */
  #waiting: readonly string[] = [];

  constructor(options: FleetDocumentsOptions, site: DocumentsSite) {
    this.#options = options;
    this.#site = site;
    site.store.onChanged(options.scope.every(IDLE_MS, () => this.#apply()).wake);
  }

  /** The etag of the documents applied to this node's settings and files. */
  get appliedEtag(): string | null {
    return this.#appliedEtag;
  }

  /** Returns what keeps the documents from taking full effect on this box. */
  findProblems({ etag: digest }: StoredFleet): readonly Problem[] {
    const node = this.#options.nodeName;
    return [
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
  }

  /** Stores what `admit` has accepted. Rejects like `FleetStore.write`. */
  async store(known: StoredFleet, { documents, enrolmentText }: Omit<Admission, "faults">): Promise<void> {
    await this.#site.store.write({
      ...documents,
      ...this.#site.programs.outdateHealth(known, documents),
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

  async #apply(): Promise<void> {
    const { nodeName, apply, defineTokens, updates, logger } = this.#options;
    const { store, programs, appsLoader, onEnrolmentChanged, onEnrolled } = this.#site;
    try {
      const before = store.known;
      const known = store.refresh();
      appsLoader.inform();
      if (before?.etag !== known?.etag) this.#fault = null;
      // The tokens come first, so that a token is revoked even if the rest of the documents cannot be applied.
      if (store.isLoaded) defineTokens(known === null ? [] : desiredTokens(known));
      if (before?.enrolmentText !== known?.enrolmentText) {
        // Apply the documents again, to find out whether the new site key can still decrypt their sealed values.
        this.#appliedEtag = null;
        await onEnrolmentChanged();
      }
      if (known === null) return await (store.isLoaded ? updates.follow(null) : undefined);
      onEnrolled();
      if (known.fault !== null) throw new Error(known.fault);
      if (known.etag !== this.#appliedEtag) {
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
        // because a box that holds the update lock must continue its update.
        this.#waiting = await applySettings().finally(() => updates.follow({ enrolment, documents, etag }));
        await programs.writeFiles(documents, enrolment);
        this.#appliedEtag = etag;
        logger.log("info", "Applied the fleet documents.", { etag });
      }
      this.#fault = null;
    } catch (error) {
      const isNew = this.#fault !== messageOf(error);
      this.#fault = messageOf(error);
      if (isNew) logger.log("warn", "Cannot apply the fleet documents.", { reason: error });
    }
  }
}

function desiredTokens(known: StoredFleet): Parameters<FleetDocumentsOptions["defineTokens"]>[0] {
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
