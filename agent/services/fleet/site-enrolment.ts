import { readFile } from "node:fs/promises";
import type { Context } from "../../platform/async/context.ts";
import { pause } from "../../platform/clock.ts";
import { randomHex } from "../../platform/random.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { parseEnrolment } from "../../protocol/documents/enrolment.ts";
import type { SiteHealth } from "./fleet-report.ts";
import { ENROLMENT } from "./store/fleet-objects.ts";
import type { FleetStore } from "./store/fleet-store.ts";

const JOIN_ID_BYTES = 8;
/** How long `join` waits for the broker, and how often it checks. */
const LINK_TIMEOUT_MS = 15_000;
const LINK_POLL_MS = 100;

export interface SiteEnrolmentOptions extends Pick<Context, "clock" | "random" | "logger"> {
  readonly clusterId: () => string | null;
  /** The path of a file from `trivet site create`, or null. */
  readonly siteFile: string | null;
}

interface EnrolledSite {
  readonly store: FleetStore;
  readonly health: () => SiteHealth | null;
}

/** Enrols the site in a fleet, with a site file that an operator sends or that is on this box. */
export class SiteEnrolment {
  readonly #options: SiteEnrolmentOptions;
  readonly #site: EnrolledSite;
  /** The cluster id at the time this node last read `siteFile`. The file is read once per cluster, and again if storing it fails. */
  #fileReadFor: string | null = null;

  constructor(options: SiteEnrolmentOptions, site: EnrolledSite) {
    this.#options = options;
    this.#site = site;
  }

  /**
   * Stores the enrolment and resolves with its `joinId`. With `revision` 0, an existing enrolment is not replaced. Rejects with
   * `enrolment-unusable`, and as `ObjectsService.write` does.
   */
  async join(text: string, revision: 0 | null = null): Promise<string> {
    parseEnrolment(text);
    const joinId = randomHex(this.#options.random, JOIN_ID_BYTES);
    const body = Buffer.from(JSON.stringify({ ...JSON.parse(text), joinId }));
    await this.#site.store.write({ [ENROLMENT]: body }, () => revision);
    return joinId;
  }

  /** Waits for the first connection attempt after a `join`. Resolves with null on success, or with the reason for the failure. */
  async linkFault(joinId: string): Promise<string | null> {
    const { clock } = this.#options;
    for (const endMs = clock.nowMs() + LINK_TIMEOUT_MS; clock.nowMs() < endMs;) {
      const statuses = this.#site.health()?.statuses.values();
      const holder = statuses?.find((status) => status?.tried === joinId);
      if (holder) return holder.linkFault ?? null;
      await pause(clock, LINK_POLL_MS);
    }
    return `timed out after ${LINK_TIMEOUT_MS / 1_000} s`;
  }

  /** Joins with this box's site file, if it has one and the site is not enrolled. */
  reconcile(): void {
    const { siteFile, clusterId } = this.#options;
    const { store } = this.#site;
    const isUnenrolled = store.known === null && store.isLoaded && store.bodyOf(ENROLMENT) === undefined;
    if (isUnenrolled && siteFile !== null && this.#fileReadFor !== clusterId())
      void this.#joinByFile(siteFile);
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
}
