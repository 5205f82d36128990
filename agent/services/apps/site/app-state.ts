import { isDeepStrictEqual } from "node:util";
import * as v from "valibot";
import { object, type Parsed, parse, record } from "../../../core/config/schema.ts";
import { JsonRecord, type RecordStore } from "../../../core/datastore/json-record.ts";
import type { Target } from "../../../protocol/apps/app-document.ts";
import type { CatalogEntry } from "../../../protocol/apps/catalog.ts";

/** The objects of this kind are `sealing-keys`, and for each app `document.APP` and `state.APP`. */
export const APP_KIND = "app";
export const TIMEOUT_MS = 10_000;

/** All that determines an app's objects at one site. A change of any field is installed, verified and rolled back like a release. */
const REVISION = object({
  /** A `ReleaseId`. */
  release: object({ sha256: v.string(), bytes: v.number(), number: v.number(), origin: v.number() }),
  labels: record(v.string(), v.string()),
  /** See `Target`. */
  restart: v.number(),
  attempt: v.number(),
});
export type Revision = Parsed<typeof REVISION>;

/** What is wrong with an app. */
const TROUBLE = object({
  /** It quotes no value and no log line, and stays the same while the cause does. */
  reason: v.string(),
  /** Messages, events and log lines. */
  evidence: v.exactOptional(v.string()),
  /** True if a box that is down may be the cause. */
  isExcused: v.exactOptional(v.boolean()),
});
export type Trouble = Parsed<typeof TROUBLE>;

/** What a site has done about one app. One box at a time writes it, and the next one continues from it. */
const APP_STATE = object({
  /** The last revision that became ready, and the Unix time in milliseconds at which it did. */
  good: v.nullable(REVISION),
  readyMs: v.number(),
  /** What has gone wrong with `good` since then. */
  trouble: v.nullable(TROUBLE),
  /** The revision that the site has given up on. */
  failure: v.nullable(object({ ...TROUBLE.entries, revision: REVISION })),
  /** The last crash, `trouble` or `failure`, which stays when that is over. `atMs` is a Unix time just after it began. */
  incident: v.nullable(object({ ...TROUBLE.entries, release: v.number(), atMs: v.number() })),
  /** Why the wanted revision cannot be installed yet. */
  wait: v.nullable(object({ reason: v.string(), revision: REVISION })),
  /** The error that has kept the site from changing the app for a while. */
  obstacle: v.nullable(TROUBLE),
  /** Null unless Kubernetes may have objects of another revision than `good`. `hooks` counts the hooks that have completed. */
  begun: v.nullable(object({ revision: REVISION, hooks: v.number() })),
  /** The upgrade hooks of `good`, which `trivet restore` names before it asks. */
  hooks: v.array(v.string()),
  /** The revision of the last `RestoreMark` that has been dealt with. */
  restored: v.number(),
  /** Why the upgrade hooks have failed after that restore. */
  unmigrated: v.nullable(TROUBLE),
  /** The API paths of all objects that the app may have created. */
  objects: v.array(v.string()),
  /** The API paths of the app's claims that have had a volume. */
  volumes: v.array(v.string()),
  /** A random key for the hashes in annotations, which would otherwise let a reader guess a weak password. */
  salt: v.string(),
});
export type AppState = Parsed<typeof APP_STATE>;

/** One app as this site knows it. */
export interface SiteApp {
  readonly name: string;
  readonly entry: CatalogEntry;
  readonly state: AppState;
  /** Null if the site should not have the app. */
  readonly wanted: Revision | null;
}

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

const RECORD = new JsonRecord<AppState>({
  kind: APP_KIND,
  timeoutMs: TIMEOUT_MS,
  absent: EMPTY,
  defaults: EMPTY,
  check: (found, refuse) => parse(APP_STATE, found, refuse),
});

/** Throws like `JsonRecord.parse`. */
export function parseState(body: Uint8Array | undefined): AppState {
  return body === undefined ? EMPTY : RECORD.parse(body);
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

/** Replaces the fields that `change` returns. See `JsonRecord.change`. */
export function changeState(
  objects: RecordStore,
  app: string,
  change: (state: AppState) => Partial<AppState>,
): Promise<AppState> {
  return RECORD.change(objects, `state.${app}`, (state) => ({ ...state, ...change(state) }));
}
