import type { KeyObject } from "node:crypto";
import { UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { didYouMean } from "../../core/config/config-error.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import {
  type Catalog,
  type CatalogEntry,
  entryOf,
  openCatalog,
  parseCatalog,
  signCatalog,
} from "../../protocol/apps/catalog.ts";
import { REGISTRY_LOGIN, seal, unseal, wrapSealingKeys } from "../../protocol/keys/sealing.ts";
import { formatKeyLine, keyOfLine, parseTrustedKey } from "../../protocol/keys/signature.ts";
import { followSuccessions } from "../../protocol/keys/succession.ts";
import type { BrokerUrl } from "../../protocol/link/broker-url.ts";
import { fleetTopics } from "../../protocol/link/topics.ts";
import type { FleetBroker } from "../../server/fleet/fleet-broker.ts";
import { FLEET_FILE } from "../../server/fleet/fleet-file.ts";
import { Copy } from "../../server/fleet/published.ts";
import { type Connection, openBroker } from "../../server/fleet/with-broker.ts";
import { readSealingKeys, SEALING_KEY } from "../fleet/directory/secrets.ts";
import { Repository, readSitesLogin } from "../fleet/registry.ts";
import { nextVersion } from "../fleet/signers.ts";
import { PublishedApp } from "./published-app.ts";
import { type Publisher, readPublisher } from "./publisher.ts";

/** Who runs an `app` command, and how they reach the fleet. */
export interface Access {
  readonly connection: Connection;
  /** A team's key or the artifact key, unless that is the default one. */
  readonly keyFile?: string | undefined;
}

/** The request of a command about one app. */
export interface AppRequest {
  readonly access: Access;
  readonly app: string;
}

interface SessionOptions {
  readonly publisher: Publisher;
  readonly broker: FleetBroker;
  readonly login: BrokerUrl["login"];
  readonly access: Access;
}

/** One connection to the fleet's broker, and the catalog of apps that it has. Disposing it disconnects. */
export class Session {
  readonly publisher: Publisher;
  readonly broker: FleetBroker;
  readonly access: Access;
  readonly #login: BrokerUrl["login"];
  readonly #copy: Copy<Catalog>;
  #held = new AsyncDisposableStack();

  /** Connects to the broker as the publisher, and reads the catalog. */
  static async connect(access: Access, publisher = readPublisher(access.keyFile)): Promise<Session> {
    await using held = new AsyncDisposableStack();
    const login = await publisher.takeLogin(held);
    const broker = await openBroker(publisher.fleet, () => login, access.connection).catch(
      (cause: unknown) => {
        throw publisher.app !== null && login !== null ? explainToTeam(cause) : cause;
      },
    );
    held.defer(() => broker.close());
    const session = await new Session({ publisher, broker, login, access }).refresh();
    session.#held = held.move();
    return session;
  }

  private constructor({ publisher, broker, login, access }: SessionOptions) {
    const { fleet } = publisher.fleet;
    this.access = access;
    this.#login = login;
    this.publisher = publisher;
    this.broker = broker;
    this.#copy = new Copy({
      topic: fleetTopics({ fleet, site: "" }).catalog,
      file: publisher.app === null ? "apps.json" : null,
      open: (bytes) => openCatalog(bytes, fleet, this.#trust(parseCatalog(bytes))),
      versionOf: ({ version }) => version,
    });
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** It may be called again. */
  close(): Promise<void> {
    return this.#held.disposeAsync();
  }

  /** Null until the fleet's first app. */
  get catalog(): Catalog | null {
    return this.#copy.newest?.content ?? null;
  }

  get artifactKeys(): readonly KeyObject[] {
    return this.#trust(this.catalog);
  }

  /** The names of the apps that the publisher may see. */
  get names(): readonly string[] {
    return Object.keys(this.catalog?.apps ?? {}).filter((name) => (this.publisher.app ?? name) === name);
  }

  /** True if the fleet's directory has another registry than the catalog, or another login for it. */
  get hasNewRegistry(): boolean {
    const { catalog } = this;
    const { app, fleet } = this.publisher;
    if (app !== null || catalog === null) return false;
    const scope = { fleet: fleet.fleet, app: REGISTRY_LOGIN };
    const login = catalog.login ? unseal(catalog.login, readSealingKeys(), scope) : null;
    return catalog.registry !== fleet.registry || login !== readSitesLogin();
  }

  /** Reads the catalog. The operator publishes it again if the broker has lost it. */
  async refresh(): Promise<this> {
    const { broker, publisher } = this;
    const retained = await broker.retainedOn(this.#copy.topic);
    const newest = this.#copy.update(retained);
    if (publisher.app === null && newest !== null && !retained?.equals(newest.bytes)) {
      if (readSealingKeys().length > 1) await this.sendSealingKeys();
      await broker.retain(this.#copy, newest.bytes);
    }
    if (newest !== null || (publisher.app === null && retained === null)) return this;
    throw new TrivetError(
      "untrusted",
      publisher.app === null
        ? "The list of apps on the broker is not signed with this artifact key. Use the fleet's current one."
        : "The broker has no valid list of apps. The operator publishes it again with trivet app list.",
    );
  }

  /** Retains the sealing keys for each site. A site needs that only if the key has changed since it was enrolled. */
  async sendSealingKeys(): Promise<void> {
    const { fleet, sites } = this.publisher.fleet;
    const pems = readTextFile(SEALING_KEY);
    for (const [site, { key }] of Object.entries(sites)) {
      const own = { fleet, site, identity: parseTrustedKey(key, FLEET_FILE) };
      await this.broker.send(fleetTopics(own).sealingKeys, wrapSealingKeys(pems, own), true);
    }
  }

  /** Replaces entries of the catalog, and brings the rest of it up to date with the fleet's directory. Hold the directory's lock. */
  async publishCatalog(
    entries: Readonly<Record<string, CatalogEntry>>,
    key = this.publisher.key,
  ): Promise<void> {
    await this.refresh();
    const { fleet, registry, successions } = this.publisher.fleet;
    if (registry === null)
      throw new UsageError('This fleet has no registry. Put its URL into "registry" in fleet.json');
    const [sealingKey] = readSealingKeys();
    const login = readSitesLogin();
    const catalog = {
      fleet,
      registry,
      version: nextVersion(0, this.catalog?.version ?? 0, false),
      ...(login && { login: seal(login, sealingKey, { fleet, app: REGISTRY_LOGIN }) }),
      sealingKey: formatKeyLine(sealingKey),
      successions: successions?.artifact ?? [],
      apps: { ...this.catalog?.apps, ...entries },
    };
    await this.broker.retain(this.#copy, signCatalog(catalog, key));
  }

  /** Reads an app's document. Rejects with a `UsageError` if the publisher has no such app. `entry` stands in for the catalog's. */
  async open(name: string, entry?: CatalogEntry): Promise<PublishedApp> {
    const { publisher } = this;
    if ((publisher.app ?? name) !== name)
      throw new UsageError(`This key is only for the app ${publisher.app}`);
    const known = entry ?? (this.catalog ? entryOf(this.catalog, name) : undefined);
    if (known === undefined)
      throw new UsageError(
        name
          ? `The fleet has no app ${name}${didYouMean(name, this.names)}`
          : "Name the app. To list them, run trivet app list",
      );
    const isListed = known.team?.keys.some(({ key }) => key === formatKeyLine(publisher.key));
    if (publisher.app !== null && !isListed)
      throw new TrivetError("refused", "This key has been revoked or replaced.");
    const sealingKey = this.catalog ? keyOfLine(this.catalog.sealingKey) : readSealingKeys()[0];
    const fleet = {
      ...publisher.fleet,
      ...(publisher.app !== null && this.catalog && { registry: this.catalog.registry }),
    };
    const repository = new Repository(fleet, `apps/${name}`, this.#login, this.access.connection);
    return new PublishedApp({ session: this, name, entry: known, sealingKey, repository }).refresh();
  }

  #trust(catalog: Catalog | null): readonly KeyObject[] {
    const { artifactKey, app, fleet } = this.publisher;
    // While `trivet fleet rekey artifact` runs, the operator has both keys.
    return app === null
      ? [artifactKey, ...followSuccessions([artifactKey], fleet.successions?.artifact ?? []).keys]
      : followSuccessions([artifactKey], catalog?.successions ?? []).keys;
  }
}

function explainToTeam(cause: unknown): unknown {
  if (!isTrivetError(cause, "broker-unreachable") || !/not authorized/i.test(cause.message)) return cause;
  return new TrivetError(
    "refused",
    `${cause.message}\nThe key has been revoked or replaced, or is not on the server yet.`,
  );
}
