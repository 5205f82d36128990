import type { Scope } from "../../platform/async/scope.ts";
import type { AppMessage, AppsLink } from "./apps-link.ts";
import type { SiteHealth } from "./fleet-report.ts";
import type { SiteLink } from "./link/site-link.ts";
import { documentContents } from "./store/admission.ts";
import { CATALOG } from "./store/fleet-objects.ts";
import type { FleetStore } from "./store/fleet-store.ts";

export interface AppsLoaderOptions {
  readonly scope: Scope;
  readonly nodeId: string;
  /** Loads the code for apps. It is called once the fleet has any. */
  readonly loadApps?: (scope: Scope) => Promise<AppsLink>;
}

interface AppsSite {
  readonly store: FleetStore;
  readonly link: Pick<SiteLink, "hasUplink" | "publishAppReports">;
  readonly health: () => SiteHealth | null;
}

/** Loads `services/apps/` once the fleet has an app, and passes it what it needs to know about the site. */
export class AppsLoader {
  /** Null until the fleet has apps. */
  apps: AppsLink | null = null;
  readonly #options: AppsLoaderOptions;
  readonly #site: AppsSite;
  #loading: Promise<AppsLink> | undefined;

  constructor(options: AppsLoaderOptions, site: AppsSite) {
    this.#options = options;
    this.#site = site;
  }

  onMessage(message: AppMessage): void {
    this.#withApps((apps) => apps.onMessage(message));
  }

  /** Call this when the documents or the other boxes may have changed. */
  inform(): void {
    const { store, link, health } = this.#site;
    const { known } = store;
    const catalog = store.bodyOf(CATALOG);
    if (catalog !== undefined && this.#loading === undefined) this.#withApps(() => undefined);
    if (known === null || !store.isLoaded) return;
    const others = [...(health()?.statuses ?? [])].filter(([nodeId]) => nodeId !== this.#options.nodeId);
    const peers = new Map(
      others.flatMap(([nodeId, status]) => (status?.apps ? [[nodeId, status.apps] as const] : [])),
    );
    this.apps?.follow({
      enrolment: known.enrolment,
      documents: documentContents(known),
      etag: known.etag,
      catalog,
      peers,
      hasUplink: () => link.hasUplink,
    });
  }

  #withApps(use: (apps: AppsLink) => void): void {
    const { loadApps, scope } = this.#options;
    this.#loading ??= loadApps?.(scope.child()).then((apps) => {
      this.apps = apps;
      apps.onChanged(() => this.#site.link.publishAppReports());
      this.inform();
      return apps;
    });
    if (this.#loading) scope.spawn(this.#loading.then(use));
  }
}
