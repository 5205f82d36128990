import { readFile } from "node:fs/promises";
import type { RecordStore } from "../../../core/datastore/json-record.ts";
import type { SqlService } from "../../../core/datastore/sql-service.ts";
import { isTrivetError, messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { REASON_LENGTH_MAX } from "../../../protocol/apps/app-report.ts";
import { type Blob, invalid, type Release, type ReleaseId } from "../../../protocol/apps/release.ts";
import { type Place, ruleMatches } from "../../../protocol/documents/desired-state.ts";
import type { WebOptions } from "../../../protocol/link/web.ts";
import { Reconciler } from "../../kubernetes/node/reconciler.ts";
import { ArtifactCache, type CacheOptions } from "../../update/artifact-cache.ts";
import type { Revision } from "../site/app-record.ts";
import { changeState, isSameRevision, needsInstalling, type SiteApp } from "../site/app-state.ts";
import { findCondition } from "../site/conditions.ts";
import { locate } from "../site/downloads.ts";
import { ErrorRecorder } from "../site/error-recorder.ts";
import { areInEffect, type WantedTable } from "./guards.ts";
import { switchTables, type TableSwitch } from "./switch-tables.ts";
import { TableCopy } from "./table-copy.ts";

/** How soon a restore is noticed. */
const CHECK_MS = 5_000;

export interface TableControllerOptions extends Omit<CacheOptions, "peers" | "method"> {
  readonly objects: RecordStore;
  readonly sql: SqlService;
  /** See `AppsInput.hasUplink`. */
  readonly hasUplink: () => boolean;
  readonly web: () => Omit<WebOptions, "signal">;
  /** See `Downloads.releaseOf`. */
  readonly releaseOf: (id: ReleaseId) => Release | undefined;
  /** Returns an app's `repositoryUrl`. */
  readonly repositoryOf: (app: string) => string;
  readonly place: () => Place;
}

/**
 * Installs, repairs and removes the apps whose releases are tables. It runs on the box with the uplink, and the log takes the rows to the
 * others. A release takes effect in one transaction, so there is nothing to roll back if it fails.
 */
export class TableController {
  readonly #options: TableControllerOptions;
  readonly #reconciler: Reconciler;
  readonly #errorRecorder: ErrorRecorder;
  readonly #cache: ArtifactCache;
  #apps: readonly SiteApp[] = [];
  /** The hashes of the blobs that each app's last attempt has asked for, unless that has succeeded. The next one may need them again. */
  readonly #needed = new Map<string, string[]>();
  #attempts = 0;
  /** The last change to the cache's directory, which must not overlap with a download. */
  #sweeping: Promise<void> | null = null;

  constructor(options: TableControllerOptions) {
    this.#options = options;
    this.#reconciler = new Reconciler(options, () => undefined);
    this.#errorRecorder = new ErrorRecorder(options, messageOf);
    this.#cache = new ArtifactCache({ ...options, method: "tables/blob", peers: () => new Map() });
  }

  /** Starts whatever is due. Call it about once a second. */
  reconcile(apps: readonly SiteApp[]): void {
    this.#apps = apps;
    for (const app of this.#options.hasUplink() ? apps : []) {
      const { name, entry, wanted, state } = app;
      const input = [
        entry,
        wanted,
        findCondition(state, "Stalled")?.revision,
        [wanted, state.good].map((each) => this.#hasArrived(each)),
      ];
      this.#reconciler.ensure(
        `publish ${name}`,
        input,
        () => this.#errorRecorder.watch(app, () => this.#reconcileApp(app)),
        CHECK_MS,
      );
    }
    this.#reconciler.sweep();
  }

  async #reconcileApp(app: SiteApp): Promise<void> {
    const { name, wanted, state } = app;
    if (wanted === null) return state.good || state.begun ? this.#remove(app) : undefined;
    const isNew = needsInstalling(state, wanted);
    let isOver = false;
    try {
      isOver = isNew && (await this.#errorRecorder.install(name, wanted, () => this.#install(app, wanted)));
    } finally {
      // A download may fail for days, and a restore must not leave old rows in effect for that long.
      if (!isOver && state.good !== null) await this.#repair(app, state.good, isNew ? wanted : null);
    }
  }

  async #install(app: SiteApp, revision: Revision): Promise<boolean> {
    const { objects, clock } = this.#options;
    const tables = this.#tablesOf(revision);
    if (tables === null) return false;
    const foreign = tables.find(({ name }) => !app.entry.tables?.includes(name.toLowerCase()));
    if (foreign)
      throw new TrivetError("value-missing", `the list of apps does not let it publish ${foreign.name}`);
    await changeState(objects, app.name, () => ({ begun: { revision, hooks: 0 }, clear: ["Waiting"] }));
    // A person who asks for another attempt may suspect that the tables are not what their guards say.
    await this.#applyTables(app, ownedBy(app, tables), revision.attempt !== app.state.good?.attempt);
    await changeState(objects, app.name, () => ({
      good: revision,
      readyMs: clock.wallMs(),
      begun: null,
      clear: ["Unhealthy", "Stalled"],
    }));
    return true;
  }

  /** Returns to the good revision after a restore, or after another revision has been given up. `next` is still being installed. */
  async #repair(app: SiteApp, good: Revision, next: Revision | null): Promise<void> {
    const { objects, sql } = this.#options;
    const { name, state } = app;
    const released = this.#tablesOf(good);
    const tables = released && ownedBy(app, released);
    // Without a need, the good revision's rows must not replace what has been loaded of the next one.
    const isSuspect = next === null && (state.begun || findCondition(state, "Unhealthy"));
    if (tables === null || (!isSuspect && (await areInEffect(sql, tables)))) return;
    // The mirrored state may be stale, and the tables may then have a later revision already.
    const fresh = await changeState(objects, name, () => ({}));
    if (!isSameRevision(fresh.good, good)) return;
    // So they may if an attempt was cut off between its switch and the record of that.
    if (next !== null && isSameRevision(fresh.begun?.revision, next)) {
      const later = this.#tablesOf(next);
      if (later === null || (await areInEffect(sql, ownedBy(app, later)))) return;
    }
    try {
      await this.#applyTables(app, tables);
    } catch (error) {
      const reason = messageOf(error).slice(0, REASON_LENGTH_MAX);
      if (isTrivetError(error, "release-failed"))
        await changeState(objects, name, () => ({ set: [{ type: "Unhealthy", reason }] }));
      throw error;
    }
    await changeState(objects, name, () => ({ begun: null, clear: ["Unhealthy"] }));
  }

  async #remove(app: SiteApp): Promise<void> {
    await this.#applyTables(app, ownedBy(app, []));
    await changeState(this.#options.objects, app.name, () => ({
      good: null,
      begun: null,
      clear: ["Unhealthy", "Stalled", "Waiting", "LastFailure"],
    }));
  }

  /** Loads the tables, and switches to them. Rejects with `failed` if the app's goal changes first. */
  async #applyTables(app: SiteApp, tables: readonly WantedTable[], isThorough = false): Promise<void> {
    const { sql } = this.#options;
    this.#needed.set(app.name, []);
    this.#attempts += 1;
    try {
      const switches: TableSwitch[] = [];
      const fetch = (blob: Blob) => this.#fetch(app, blob);
      for (const { name, list } of tables) {
        const copy = await TableCopy.open(sql, name);
        if (list !== null) await copy.prefetch(list, fetch);
        switches.push({ name, list, copy, mayTakeOver: app.entry.takesOver?.includes(copy.table) === true });
      }
      // No copy changes until all rows have arrived, so a restore can still be undone while a download is stuck.
      for (const { list, copy } of switches) if (list !== null) await copy.load(list, fetch);
      await switchTables(sql, switches, { isThorough, assertWanted: () => this.#assertWanted(app) });
      this.#needed.delete(app.name);
    } finally {
      if (--this.#attempts === 0 && this.#cache.files.length > 0)
        this.#sweeping = this.#cache.keep([...this.#needed.values()].flat()).catch(() => undefined);
    }
  }

  async #fetch(app: SiteApp, blob: Blob): Promise<Buffer> {
    const { web, repositoryOf, scope } = this.#options;
    this.#assertWanted(app);
    this.#needed.get(app.name)?.push(blob.sha256);
    // After a restart, this finds the part of a blob that has already arrived.
    this.#sweeping ??= this.#cache.keep(null).catch(() => undefined);
    await this.#sweeping;
    const entry = locate(blob, repositoryOf(app.name));
    return readFile(await this.#cache.fetch(entry, { ...web(), signal: scope.signal }, { isAlone: true }));
  }

  #assertWanted({ name, wanted }: SiteApp): void {
    if (!this.#apps.some((now) => now.name === name && isSameRevision(now.wanted, wanted)))
      throw new TrivetError("failed", "the goal has changed");
  }

  /** Returns null until the release has arrived. Throws `release-failed`. */
  #tablesOf({ release, labels }: Revision): readonly WantedTable[] | null {
    const { releaseOf, place } = this.#options;
    const choose = ({ name, lists }: Release["tables"][number]): WantedTable => {
      const list = lists.findLast((each) => ruleMatches({ for: each.for, set: {} }, place(), labels));
      if (list === undefined) throw invalid(`it has no list of ${name} for this site`);
      return { name, list };
    };
    return releaseOf(release)?.tables.map(choose) ?? null;
  }

  #hasArrived(revision: Revision | null): boolean {
    try {
      return revision !== null && this.#tablesOf(revision) !== null;
    } catch {
      return true;
    }
  }
}

/** Returns each table that the catalog gives to the app, with its list if the release has one. */
function ownedBy({ entry }: SiteApp, released: readonly WantedTable[]): readonly WantedTable[] {
  return (entry.tables ?? []).map(
    (table) => released.find(({ name }) => name.toLowerCase() === table) ?? { name: table, list: null },
  );
}
