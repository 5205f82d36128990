import { ObjectMirror } from "../../core/datastore/object-mirror.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import type { Problem } from "../../core/status/problems.ts";
import type { Service } from "../../core/status/service.ts";
import type { MetricsText } from "../../platform/text/metrics-text.ts";
import type { Rule } from "../../protocol/documents/fleet-document.ts";
import type { SiteFleet } from "../fleet/fleet-documents.ts";
import type { NodeUpdates, UpdateReport } from "./report.ts";
import type { Updater, UpdaterOptions } from "./updater.ts";

/** The only object of this kind is the `SiteState`. */
const OBJECTS = { kind: "update", limit: 1 } as const;

/**
 * The only update code that every agent loads. It loads `Updater` on demand: when a document names software or replaces the artifact key, when the box has an update
 * channel, when the fleet's settings need a restart, or when the store has a `SiteState`.
 */
export class UpdateService implements Service {
  readonly #options: UpdaterOptions;
  readonly #records: ObjectMirror<Uint8Array>;
  /** Null if the site has no fleet. While this is undefined, updates wait, because a fleet's documents could override the channel. */
  #fleet: SiteFleet | null | undefined;
  #updater: Updater | null = null;

  constructor(options: UpdaterOptions) {
    this.#options = options;
    this.#records = new ObjectMirror({ ...options, ...OBJECTS, read: ({ body }) => body });
    this.#records.onChanged(() => options.scope.spawn(this.#refresh()));
    if (options.live.isOnTrial)
      options.scope.spawn(import("./restarts.ts").then(({ verifyTrial }) => verifyTrial(options)));
  }

  /** Null until the site's state is known. */
  get holdsLock(): boolean | null {
    return this.#records.all?.size === 0 ? false : (this.#updater?.holdsLock ?? null);
  }

  /** True while this box holds a lock that requires its Kubernetes node to be cordoned. Null until that is known. */
  get isCordoned(): boolean | null {
    return this.#records.all?.size === 0 ? false : (this.#updater?.isCordoned ?? null);
  }

  /** See `FleetDocumentsOptions`. */
  follow(fleet: SiteFleet | null): Promise<void> {
    this.#fleet = fleet;
    return this.#refresh();
  }

  presence(): NodeUpdates | null {
    return this.#updater?.presence ?? null;
  }

  status(): UpdateReport | null {
    return this.#updater?.report ?? null;
  }

  problems(): readonly Problem[] {
    return this.#updater?.problems ?? [];
  }

  metrics(text: MetricsText): void {
    this.#updater?.addMetrics(text);
  }

  onStatus(status: AgentStatus): void {
    this.#updater?.onStatus(status);
  }

  async #refresh(): Promise<void> {
    if (this.#fleet === undefined || this.#records.all === null) return;
    const documents = Object.values(this.#fleet?.documents ?? {});
    const layers = documents.flatMap((each) => [each, ...(each?.rules ?? []).map(({ set }: Rule) => set)]);
    const { settings, live, manager } = this.#options;
    const isNeeded =
      layers.some((layer) => layer?.software) ||
      this.#fleet?.documents.fleet?.successions?.artifact ||
      settings.updateChannel ||
      (manager && live.pending);
    if (!isNeeded && this.#records.all.size === 0 && this.#updater === null) return;
    const { Updater } = await import("./updater.ts");
    this.#updater ??= new Updater(this.#options);
    this.#updater.follow(this.#fleet, this.#records.all?.get("state"));
  }
}
