import { isDeepStrictEqual } from "node:util";
import type { RecordStore } from "../../../core/datastore/json-record.ts";
import type { Target } from "../../../protocol/apps/app-document.ts";
import type { CatalogEntry } from "../../../protocol/apps/catalog.ts";
import { APP_RECORD, EMPTY, type Revision, type StoredState } from "./app-record.ts";
import { type Condition, type ConditionType, findCondition } from "./conditions.ts";

/** The field of the stored record that holds each type of condition, or null in its absence. */
const STORED_AS = {
  Unhealthy: "trouble",
  Stalled: "failure",
  Waiting: "wait",
  Retrying: "obstacle",
  LastFailure: "incident",
} as const satisfies Record<ConditionType, keyof StoredState>;

type PlainFields = Omit<StoredState, (typeof STORED_AS)[ConditionType]>;

/** What a site has done about one app. One box at a time writes it, and the next one continues from it. */
export interface AppState extends PlainFields {
  readonly conditions: readonly Condition[];
}

/** The fields to replace in an `AppState`. The conditions that it does not name stay as they are. */
export interface StateChange extends Partial<PlainFields> {
  readonly clear?: readonly ConditionType[];
  /** Each replaces the condition of its type, even if that is in `clear`. */
  readonly set?: readonly Condition[];
}

/** One app as this site knows it. */
export interface SiteApp {
  readonly name: string;
  readonly entry: CatalogEntry;
  readonly state: AppState;
  /** Null if the site should not have the app. */
  readonly wanted: Revision | null;
}

/** Throws like `JsonRecord.parse`. */
export function parseState(body: Uint8Array | undefined): AppState {
  return fromStored(body === undefined ? EMPTY : APP_RECORD.parse(body));
}

/** Applies what `change` returns. See `JsonRecord.change`. */
export async function changeState(
  objects: RecordStore,
  app: string,
  change: (state: AppState) => StateChange,
): Promise<AppState> {
  const apply = (stored: StoredState) => applyChange(stored, change(fromStored(stored)));
  return fromStored(await APP_RECORD.change(objects, `state.${app}`, apply));
}

function fromStored(stored: StoredState): AppState {
  const { trouble, failure, wait, obstacle, incident, ...fields } = stored;
  const conditions = Object.entries(STORED_AS)
    .filter(([, field]) => stored[field] !== null)
    .map(([type, field]) => ({ ...stored[field], type }) as Condition);
  return { ...fields, conditions };
}

/** Changes the record rather than rebuilding it, so that it keeps the fields of a newer build. */
function applyChange(stored: StoredState, { clear = [], set = [], ...fields }: StateChange): StoredState {
  const cleared = clear.map((type) => [STORED_AS[type], null]);
  const replaced = set.map(({ type, ...details }) => [STORED_AS[type], details]);
  return { ...stored, ...fields, ...Object.fromEntries([...cleared, ...replaced]) };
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

/** True unless the site has installed this revision, or has given up on it. */
export function needsInstalling(state: AppState, revision: Revision): boolean {
  const stalled = findCondition(state, "Stalled");
  return !isSameRevision(state.good, revision) && !isSameRevision(stalled?.revision, revision);
}
