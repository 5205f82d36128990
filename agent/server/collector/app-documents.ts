import { unlessInvalid } from "../../platform/trivet-error.ts";
import { type AppDocument, openAppDocument } from "../../protocol/apps/app-document.ts";
import { type Catalog, entryOf, openCatalog } from "../../protocol/apps/catalog.ts";
import { parseTrustedKey } from "../../protocol/keys/signature.ts";
import { followSuccessions } from "../../protocol/keys/succession.ts";
import { fleetTopics } from "../../protocol/link/topics.ts";
import type { FleetBroker } from "../fleet/fleet-broker.ts";
import { FLEET_FILE } from "../fleet/fleet-file.ts";

/** The apps' documents on the broker, from which head office's page learns of their rollouts. They are verified as a site does. */
export class AppDocuments {
  readonly #broker: FleetBroker;
  #catalog: Catalog | null = null;
  /** The broker's last message for each app in the catalog. */
  readonly #messages = new Map<string, Buffer | null>();

  constructor(broker: FleetBroker) {
    this.#broker = broker;
  }

  get all(): ReadonlyMap<string, AppDocument> {
    const catalog = this.#catalog;
    if (catalog === null) return new Map();
    const { fleet } = catalog;
    const artifactKeys = this.#artifactKeys;
    const documents = [...this.#messages].flatMap(([app, bytes]) => {
      const entry = entryOf(catalog, app);
      const document =
        bytes && entry && unlessInvalid(() => openAppDocument(bytes, { fleet, app, entry, artifactKeys }, 0));
      return document ? [[app, document] as const] : [];
    });
    return new Map(documents);
  }

  /** Follows the documents until the connection ends. `onError` is called if the broker refuses a topic. */
  follow(onError: (error: unknown) => void): void {
    const { fleet } = this.#broker.fleet;
    const topics = fleetTopics({ fleet, site: "" });
    const onCatalog = (_topic: string, payload: Buffer): void => {
      const catalog = unlessInvalid(() => openCatalog(payload, fleet, this.#artifactKeys));
      if (catalog === null || catalog.version < (this.#catalog?.version ?? 0)) return;
      this.#catalog = catalog;
      const added = Object.keys(catalog.apps).filter((app) => !this.#messages.has(app));
      if (added.length === 0) return;
      for (const app of added) this.#messages.set(app, null);
      // Cloud brokers send no retained message for a wildcard.
      const filters = added.map((app) => topics.app + app);
      this.#broker
        .follow(filters, (topic, bytes) =>
          this.#messages.set(topic.slice(topics.app.length), Buffer.from(bytes)),
        )
        .catch(onError);
    };
    this.#broker.follow([topics.catalog], onCatalog).catch(onError);
  }

  get #artifactKeys() {
    const { firstArtifactKey, successions } = this.#broker.fleet;
    return followSuccessions([parseTrustedKey(firstArtifactKey, FLEET_FILE)], successions?.artifact ?? [])
      .keys;
  }
}
