import type { KeyObject } from "node:crypto";
import { printNote } from "../../cli/command.ts";
import { PLAIN_NAME } from "../../core/config/setting-kind.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import {
  type AppDocument,
  digestOf,
  NOT_INSTALLED,
  openAppDocument,
  parseAppDocument,
} from "../../protocol/apps/app-document.ts";
import { type AppReport, openAppReport } from "../../protocol/apps/app-report.ts";
import type { CatalogEntry } from "../../protocol/apps/catalog.ts";
import { type Release, type ReleaseId, unpackRelease } from "../../protocol/apps/release.ts";
import { parseTrustedKey } from "../../protocol/keys/signature.ts";
import { fleetTopics } from "../../protocol/link/topics.ts";
import { hashDocument } from "../../protocol/reports/report-format.ts";
import type { FleetBroker } from "../../server/fleet/fleet-broker.ts";
import { FLEET_FILE } from "../../server/fleet/fleet-file.ts";
import { Copy } from "../../server/fleet/published.ts";
import type { Repository } from "../fleet/registry.ts";
import { SUPERSEDED } from "../fleet/rollout/rollout-run.ts";
import { nextVersion } from "../fleet/signers.ts";
import type { Publisher } from "./publisher.ts";

/** The tag under which the registry has a copy of the document. A team has no directory for one, and a broker may lose its messages. */
const DOCUMENT_TAG = "document";
const DOCUMENT_ANNOTATION = "local.trivet.document";
/** A broker could invent any number of sites for a team. */
const SITES_MAX = 100_000;

export interface AppAtSite {
  readonly isOnline: boolean;
  /** Null if the site has no report with a valid signature. */
  readonly report: AppReport | null;
}

/** What an app needs of a `Session`. */
interface Session {
  readonly publisher: Publisher;
  readonly broker: FleetBroker;
  readonly artifactKeys: readonly KeyObject[];
}

interface PublishedAppOptions {
  readonly session: Session;
  readonly name: string;
  readonly entry: CatalogEntry;
  /** Only the public half is needed. */
  readonly sealingKey: KeyObject;
  readonly repository: Repository;
}

/** One app as head office sees it: its document, its releases, and what the sites report about it. */
export class PublishedApp {
  readonly session: Session;
  readonly name: string;
  readonly entry: CatalogEntry;
  readonly sealingKey: KeyObject;
  readonly repository: Repository;
  readonly copy: Copy<AppDocument>;
  readonly #sites = new Map<string, { isOnline: boolean; signed: Buffer | null; report: AppReport | null }>();
  #following: Promise<void> | null = null;
  /** The last valid document that `followDocument` has received, which is the one that the broker retains. */
  #received: Buffer | null = null;

  constructor({ session, name, entry, sealingKey, repository }: PublishedAppOptions) {
    const { fleet } = session.publisher.fleet;
    this.session = session;
    this.name = name;
    this.entry = entry;
    this.sealingKey = sealingKey;
    this.repository = repository;
    this.copy = new Copy({
      topic: fleetTopics({ fleet, site: "" }).app + name,
      file: null,
      open: (bytes) =>
        openAppDocument(bytes, { fleet, app: name, entry, artifactKeys: session.artifactKeys }, 0),
      versionOf: ({ version }) => version,
      keepsFirst: true,
    });
  }

  /** An app that was never deployed has an empty document, with the version 0. */
  get document(): AppDocument {
    const empty = { version: 0, latest: null, all: NOT_INSTALLED, sites: {} };
    return (
      this.copy.newest?.content ?? { fleet: this.session.publisher.fleet.fleet, app: this.name, ...empty }
    );
  }

  /** The version for the next document. */
  get nextVersion(): number {
    return nextVersion(0, Math.max(this.document.version, this.entry.sinceS), false);
  }

  /** The catalog's entry for when a key is withdrawn. Only the present document stays valid of all that has been signed so far. */
  get withdrawn(): CatalogEntry {
    const { kept: _, ...entry } = this.entry;
    const { newest } = this.copy;
    // The steps of a rollout have versions a few seconds ahead.
    const sinceS = Math.max(entry.sinceS, Math.ceil(Date.now() / 1_000)) + 100;
    return { ...entry, sinceS, ...(newest && { kept: digestOf(newest.bytes) }) };
  }

  /** True if the site has refused the document. It then has another one, perhaps with the same version, if two desks have published at once. */
  isRefusedBy(report: AppReport | null): boolean {
    const { newest } = this.copy;
    return newest !== null && report?.refusal?.digest === hashDocument(newest.bytes);
  }

  /** Reads the document, and publishes it again if the broker has lost it. */
  async refresh(): Promise<this> {
    const { broker } = this.session;
    const spare = await this.repository.annotationsOf(DOCUMENT_TAG).then(
      (annotations) => annotations[DOCUMENT_ANNOTATION],
      (error: unknown) => printNote(`Warning: ${messageOf(error)}`),
    );
    const retained = await broker.retainedOn(this.copy.topic);
    this.copy.update(retained);
    const newest = this.copy.update(typeof spare === "string" ? Buffer.from(spare) : null);
    if (newest && !retained?.equals(newest.bytes)) await broker.retain(this.copy, newest.bytes);
    return this;
  }

  /** Keeps `document` up to date until the connection ends. */
  followDocument(): Promise<void> {
    return this.session.broker.follow([this.copy.topic], (_topic, payload) => {
      this.copy.update(payload);
      this.#received = this.copy.open(payload)?.bytes ?? this.#received;
    });
  }

  /**
   * Rejects with `conflict` if another desk's document has won, and as `FleetBroker.retain` does. MQTT has no compare-and-swap, but desks
   * that follow the document see the same order as the sites. So all agree on the winner, and either desk puts that back on the broker.
   */
  async publish(document: Buffer): Promise<void> {
    const { broker } = this.session;
    const isOverwritten = () => this.#received !== null && !this.copy.newest?.bytes.equals(this.#received);
    const hasLost = () => {
      const { newest } = this.copy;
      const isRival = newest !== null && !newest.bytes.equals(document);
      return isRival && newest.content.version >= parseAppDocument(document).version;
    };
    await broker.retain(this.copy, document).catch((error: unknown) => {
      if (!isOverwritten() && !hasLost()) throw error;
    });
    if (isOverwritten()) await broker.retain(this.copy, this.copy.newest?.bytes ?? document);
    if (hasLost()) throw new TrivetError("conflict", SUPERSEDED);
    // A rollout must be able to undo a release while the registry is down.
    await this.repository
      .push(DOCUMENT_TAG, [], { [DOCUMENT_ANNOTATION]: document.toString() })
      .catch((error: unknown) => printNote(`Warning: ${messageOf(error)}`));
  }

  /** Resolves with null if the release has been pruned. Rejects with `release-failed` if the registry has altered it. */
  async readRelease(id: ReleaseId): Promise<Release | null> {
    const blob = await this.repository.read(id);
    return blob && unpackRelease(blob, id);
  }

  /** Yields the releases, the newest first, as far back as the registry has them. */
  async *history(): AsyncGenerator<{ readonly id: ReleaseId; readonly release: Release }> {
    for (let id = this.document.latest; id !== null;) {
      const release = await this.readRelease(id);
      if (release === null) return;
      yield { id, release };
      id = release.previous;
    }
  }

  /** Rejects with `not-found` if there is no such release, or it has been pruned. */
  async findRelease(number: number): Promise<{ readonly id: ReleaseId; readonly release: Release }> {
    for await (const found of this.history()) if (found.id.number === number) return found;
    throw new TrivetError(
      "not-found",
      `${this.name} has no release ${number}. To list them, run trivet app history ${this.name}.`,
    );
  }

  /** Resolves with the sites' latest reports. A site reports whenever something changes, so nobody is polled. */
  async sites(): Promise<ReadonlyMap<string, AppAtSite>> {
    this.#following ??= this.#follow();
    await this.#following;
    const { app, fleet } = this.session.publisher;
    for (const [site, known] of this.#sites) {
      if (known.signed === null) continue;
      const key = app === null ? parseTrustedKey(fleet.sites[site]?.key ?? "", FLEET_FILE) : this.sealingKey;
      known.report = openAppReport(known.signed, key, site, this.name);
      known.signed = null;
    }
    return this.#sites;
  }

  async #follow(): Promise<void> {
    const { broker, publisher } = this.session;
    const { fleet, hasServer } = publisher.fleet;
    const unknown = () => ({ isOnline: false, signed: null, report: null });
    for (const site of broker.sites) this.#sites.set(site, unknown());
    // Cloud brokers send no retained message for a wildcard. Our own limits the number of subscriptions instead.
    const filters = (hasServer || publisher.app !== null ? ["+"] : broker.sites).flatMap((site) => {
      const { online, appReport } = fleetTopics({ fleet, site });
      return [online, appReport + this.name];
    });
    await broker.follow(filters, (topic, payload) => {
      const [site = "", kind] = topic.split("/").slice(5);
      if (
        publisher.app !== null &&
        !this.#sites.has(site) &&
        PLAIN_NAME.test(site) &&
        this.#sites.size < SITES_MAX
      )
        this.#sites.set(site, unknown());
      const known = this.#sites.get(site);
      if (known && kind === "online") known.isOnline = payload.toString() === "online";
      // Copy the payload, because it is a view that would keep a whole chunk from the socket in memory.
      else if (known) known.signed = Buffer.from(payload);
    });
  }
}
