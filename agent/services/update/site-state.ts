import * as v from "valibot";
import { object, type Parsed, parse } from "../../core/config/schema.ts";
import { JsonRecord, type RecordStore } from "../../core/datastore/json-record.ts";
import type { SoftwareEntry } from "../../protocol/documents/fleet-document.ts";

/** A software entry from a fleet, site or channel document, together with its name. */
export interface Wanted extends SoftwareEntry {
  readonly name: string;
}

/** A `Wanted` entry, with the version and release number from its artifact's manifest. */
const RELEASE = object({
  name: v.string(),
  from: v.string(),
  sha256: v.string(),
  bytes: v.number(),
  attempt: v.optional(v.number()),
  version: v.string(),
  number: v.number(),
});
export type Release = Parsed<typeof RELEASE>;

/** The lock's release has this name while a box restarts for new settings. No software can have this name. */
export const SETTINGS_RELEASE = "(settings)";

const UPDATE_LOCK = object({
  /** Identifies one acquisition of the lock. The installer's transaction gets the same id. */
  id: v.string(),
  nodeId: v.string(),
  /** The name of the box that holds the lock. */
  node: v.string(),
  release: RELEASE,
  /** True if the box's Kubernetes node must be drained. The node then stays cordoned until the lock is released. */
  drain: v.boolean(),
  /** A newer build may know other steps. */
  step: v.custom<"preparing" | "installing">((found) => typeof found === "string"),
});
export type UpdateLock = Parsed<typeof UPDATE_LOCK>;

const FAILURE = object({
  release: RELEASE,
  /** The name of the box on which the release failed. */
  node: v.string(),
  why: v.string(),
});
export type Failure = Parsed<typeof FAILURE>;

/** The site-wide state of updates. It is one object in the store, which boxes change by compare-and-swap. */
const SITE_STATE = object({
  /** The update lock, or null while no box holds it. */
  turn: v.nullable(UPDATE_LOCK),
  /** Oldest first. */
  failures: v.array(FAILURE),
  /** The newest signed file of the site's channel, and the URL that it came from. */
  channel: v.nullable(object({ url: v.string(), file: v.string() })),
});
export type SiteState = Parsed<typeof SITE_STATE>;

const NAME = "state";
const EMPTY: SiteState = { turn: null, failures: [], channel: null };
const RECORD = new JsonRecord<SiteState>({
  kind: "update",
  timeoutMs: 10_000,
  absent: EMPTY,
  defaults: EMPTY,
  check: (found, refuse) => parse(SITE_STATE, found, refuse),
});

/** Only the newest `FAILURES_MAX` failures are kept. Once a failure is dropped, its release is tried again if it is still wanted. */
const FAILURES_MAX = 20;
const WHY_LENGTH_MAX = 400;

/** This and the next three functions are the methods of `JsonRecord`, for the site's only state. */
export function parseState(body: Uint8Array | undefined): SiteState {
  return body === undefined ? EMPTY : RECORD.parse(body);
}

export async function readState(objects: RecordStore): Promise<{ state: SiteState; revision: number }> {
  const { value, revision } = await RECORD.read(objects, NAME);
  return { state: value, revision };
}

/** Replaces the state if it is still at `revision`, and resolves with the new revision. */
export async function writeState(objects: RecordStore, state: SiteState, revision: number): Promise<number> {
  const written = await RECORD.write(objects, NAME, { value: state, revision });
  return written.revision;
}

export async function changeState(
  objects: RecordStore,
  change: (state: SiteState) => SiteState,
): Promise<void> {
  await RECORD.change(objects, NAME, change);
}

export function findFailure({ failures }: SiteState, { sha256, attempt = 1 }: Wanted): Failure | undefined {
  return failures.find(({ release }) => release.sha256 === sha256 && (release.attempt ?? 1) === attempt);
}

export function withFailure(state: SiteState, failure: Failure): SiteState {
  const shortened = { ...failure, why: failure.why.slice(0, WHY_LENGTH_MAX) };
  return { ...state, failures: [...state.failures, shortened].slice(-FAILURES_MAX) };
}
