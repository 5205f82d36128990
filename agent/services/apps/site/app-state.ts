import { isDeepStrictEqual } from "node:util";
import { type ObjectsService, retryConflict } from "../../../core/datastore/objects-service.ts";
import { parseJsonObject } from "../../../platform/encoding/codec.ts";
import type { Target } from "../../../protocol/apps/app-document.ts";
import type { CatalogEntry } from "../../../protocol/apps/catalog.ts";
import type { ReleaseId } from "../../../protocol/apps/release.ts";

/** The objects of this kind are `sealing-keys`, and for each app `document.APP` and `state.APP`. */
export const APP_KIND = "app";
export const TIMEOUT_MS = 10_000;

/** All that determines an app's objects at one site. A change of any field is installed, verified and rolled back like a release. */
export interface Revision extends Target {
  readonly release: ReleaseId;
  readonly labels: Readonly<Record<string, string>>;
}

/** What is wrong with an app. */
export interface Trouble {
  /** It quotes no value and no log line, and stays the same while the cause does. */
  readonly reason: string;
  /** Messages, events and log lines. */
  readonly evidence?: string;
  /** True if a box that is down may be the cause. */
  readonly isExcused?: boolean;
}

/** What a site has done about one app. One box at a time writes it, and the next one continues from it. */
export interface AppState {
  /** The last revision that became ready, and the Unix time in milliseconds at which it did. */
  readonly good: Revision | null;
  readonly readyMs: number;
  /** What has gone wrong with `good` since then. */
  readonly trouble: Trouble | null;
  /** The revision that the site has given up on. */
  readonly failure: (Trouble & { readonly revision: Revision }) | null;
  /** The last crash, `trouble` or `failure`, which stays when that is over. `atMs` is a Unix time just after it began. */
  readonly incident: (Trouble & { readonly release: number; readonly atMs: number }) | null;
  /** Why the wanted revision cannot be installed yet. */
  readonly wait: { readonly reason: string; readonly revision: Revision } | null;
  /** The error that has kept the site from changing the app for a while. */
  readonly obstacle: Trouble | null;
  /** Null unless Kubernetes may have objects of another revision than `good`. `hooks` counts the hooks that have completed. */
  readonly begun: { readonly revision: Revision; readonly hooks: number } | null;
  /** The upgrade hooks of `good`, which `trivet restore` names before it asks. */
  readonly hooks: readonly string[];
  /** The revision of the last `RestoreMark` that has been dealt with. */
  readonly restored: number;
  /** Why the upgrade hooks have failed after that restore. */
  readonly unmigrated: Trouble | null;
  /** The API paths of all objects that the app may have created. */
  readonly objects: readonly string[];
  /** The API paths of the app's claims that have had a volume. */
  readonly volumes: readonly string[];
  /** A random key for the hashes in annotations, which would otherwise let a reader guess a weak password. */
  readonly salt: string;
}

/** One app as this site knows it. */
export interface SiteApp {
  readonly name: string;
  readonly entry: CatalogEntry;
  readonly state: AppState;
  /** Null if the site should not have the app. */
  readonly wanted: Revision | null;
}

export type StateStore = Pick<ObjectsService, "get" | "write">;

const EMPTY: AppState = {
  good: null,
  readyMs: 0,
  trouble: null,
  failure: null,
  wait: null,
  obstacle: null,
  begun: null,
  incident: null,
  objects: [],
  volumes: [],
  salt: "",
  hooks: [],
  restored: 0,
  unmigrated: null,
};

export function parseState(body: Uint8Array | undefined): AppState {
  return { ...EMPTY, ...parseJsonObject(body ?? "") };
}

/** Returns the revision that the site should run, or null if it should not have the app. `version` is the `rankOf` the document. */
export function revisionOf(
  { release, restart, attempt }: Target,
  labels: Revision["labels"],
  { good }: AppState,
  version: number,
): Revision | null {
  // A document drops a site's own counters at the next release. That must not restart the pods once more.
  // But a counter above the document's version comes from a key that has been revoked since.
  const highestOf = (given: number, present = 0) =>
    Math.max(0, ...[given, present].filter((counter) => counter <= version));
  const highest = { restart: highestOf(restart, good?.restart), attempt: highestOf(attempt, good?.attempt) };
  return release && { release, labels, ...highest };
}

export function isSameRevision(
  one: Revision | null | undefined,
  other: Revision | null | undefined,
): boolean {
  return isDeepStrictEqual(one ?? null, other ?? null);
}

/** Applies `change` to the current state, writes the result if it differs, and resolves with it. Rejects as `ObjectsService` does. */
export function changeState(
  objects: StateStore,
  app: string,
  change: (state: AppState) => Partial<AppState>,
): Promise<AppState> {
  const key = { kind: APP_KIND, namespace: "", name: `state.${app}` };
  return retryConflict(async () => {
    const { object } = await objects.get(key, { level: "linearizable", timeoutMs: TIMEOUT_MS });
    const state = parseState(object?.body);
    const text = JSON.stringify({ ...state, ...change(state) });
    if (text !== JSON.stringify(state))
      await objects.write([{ kind: "put", key, revision: object?.revision ?? 0, body: Buffer.from(text) }], {
        timeoutMs: TIMEOUT_MS,
      });
    return JSON.parse(text);
  });
}
