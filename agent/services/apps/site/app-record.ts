import * as v from "valibot";
import { object, type Parsed, parse, record } from "../../../core/config/schema.ts";
import { JsonRecord } from "../../../core/datastore/json-record.ts";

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
const DIAGNOSIS = object({
  /** It quotes no value and no log line, and stays the same while the cause does. */
  reason: v.string(),
  /** Messages, events and log lines. */
  evidence: v.exactOptional(v.string()),
  /** True if a box that is down may be the cause. */
  isExcused: v.exactOptional(v.boolean()),
});
export type Diagnosis = Parsed<typeof DIAGNOSIS>;

/** An `AppState` as it is stored. Earlier releases read and write it too, so its names and their order must stay. */
const STORED_STATE = object({
  /** The last revision that became ready, and the Unix time in milliseconds at which it did. */
  good: v.nullable(REVISION),
  readyMs: v.number(),
  /** These five are the conditions. See `STORED_AS` in `app-state.ts`. */
  trouble: v.nullable(DIAGNOSIS),
  failure: v.nullable(object({ ...DIAGNOSIS.entries, revision: REVISION })),
  incident: v.nullable(object({ ...DIAGNOSIS.entries, release: v.number(), atMs: v.number() })),
  wait: v.nullable(object({ reason: v.string(), revision: REVISION })),
  obstacle: v.nullable(DIAGNOSIS),
  /** Null unless Kubernetes may have objects of another revision than `good`. `hooks` counts the hooks that have completed. */
  begun: v.nullable(object({ revision: REVISION, hooks: v.number() })),
  /** The upgrade hooks of `good`, which `trivet restore` names before it asks. */
  hooks: v.array(v.string()),
  /** The revision of the last `RestoreMark` that has been dealt with. */
  restored: v.number(),
  /** Why the upgrade hooks have failed after that restore. */
  unmigrated: v.nullable(DIAGNOSIS),
  /** The API paths of all objects that the app may have created. */
  objects: v.array(v.string()),
  /** The API paths of the app's claims that have had a volume. */
  volumes: v.array(v.string()),
  /** A random key for the hashes in annotations, which would otherwise let a reader guess a weak password. */
  salt: v.string(),
});
export type StoredState = Parsed<typeof STORED_STATE>;

export const EMPTY: StoredState = {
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

export const APP_RECORD = new JsonRecord<StoredState>({
  kind: APP_KIND,
  timeoutMs: TIMEOUT_MS,
  absent: EMPTY,
  defaults: EMPTY,
  check: (found, refuse) => parse(STORED_STATE, found, refuse),
});
