import { isDeepStrictEqual } from "node:util";
import { type ObjectsService, retryConflict } from "../../core/datastore/objects-service.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import type { SoftwareEntry } from "../../protocol/documents/fleet-document.ts";

/** The site-wide state of updates. It is one object in the store, which boxes change by compare-and-swap. */
export interface SiteState {
  /** Null while no box has the turn. */
  readonly turn: Turn | null;
  /** Oldest first. */
  readonly failures: readonly Failure[];
  /** The newest signed file of the site's channel, and the URL that it came from. */
  readonly channel: { readonly url: string; readonly file: string } | null;
}

/** A software entry from a fleet, site or channel document, together with its name. */
export interface Wanted extends SoftwareEntry {
  readonly name: string;
}

/** A software entry, with the version and release number from its artifact's manifest. */
export interface Release extends Wanted {
  readonly version: string;
  readonly number: number;
}

/** The name of the release in a turn that restarts the agent for new settings. No software can have this name. */
export const SETTINGS_RELEASE = "(settings)";

export interface Turn {
  /** Identifies the turn. The installer's transaction gets the same id. */
  readonly id: string;
  readonly nodeId: string;
  /** The name of the box that has the turn. */
  readonly node: string;
  readonly release: Release;
  /** True if the box's Kubernetes node must be drained. The node then stays cordoned until the turn ends. */
  readonly drain: boolean;
  readonly step: "preparing" | "installing";
}

export interface Failure {
  readonly release: Release;
  /** The name of the box on which the release failed. */
  readonly node: string;
  readonly why: string;
}

export type StateStore = Pick<ObjectsService, "get" | "write">;

const KEY = { kind: "update", namespace: "", name: "state" };
const TIMEOUT_MS = 10_000;
/** Only the newest `FAILURES_MAX` failures are kept. Once a failure is dropped, its release is tried again if it is still wanted. */
const FAILURES_MAX = 20;
const WHY_LENGTH_MAX = 400;

/** Parses the stored state. Unlike a codec, it keeps unknown fields, because old and new agents both write the state during an update. */
export function parseState(body: Uint8Array | undefined): SiteState {
  return {
    turn: null,
    failures: [],
    channel: null,
    ...parseJsonObject(body ?? ""),
  };
}

/** Reads the current state. This and the next two functions reject as `ObjectsService` does. */
export async function readState(objects: StateStore): Promise<{ state: SiteState; revision: number }> {
  const { object } = await objects.get(KEY, { level: "linearizable", timeoutMs: TIMEOUT_MS });
  return { state: parseState(object?.body), revision: object?.revision ?? 0 };
}

/** Replaces the state if it is still at `revision`, and resolves with the new revision. */
export async function writeState(objects: StateStore, state: SiteState, revision: number): Promise<number> {
  const write = { kind: "put", key: KEY, revision, body: Buffer.from(JSON.stringify(state)) } as const;
  return (await objects.write([write], { timeoutMs: TIMEOUT_MS })).revision;
}

/** Applies `change` to the current state, and writes the result if it differs. Retries after a conflict. */
export function changeState(objects: StateStore, change: (state: SiteState) => SiteState): Promise<void> {
  return retryConflict(async () => {
    const { state, revision } = await readState(objects);
    const next = change(state);
    if (!isDeepStrictEqual(next, state)) await writeState(objects, next, revision);
  });
}

export function findFailure({ failures }: SiteState, { sha256, attempt = 1 }: Wanted): Failure | undefined {
  return failures.find(({ release }) => release.sha256 === sha256 && (release.attempt ?? 1) === attempt);
}

export function withFailure(state: SiteState, failure: Failure): SiteState {
  const shortened = { ...failure, why: failure.why.slice(0, WHY_LENGTH_MAX) };
  return { ...state, failures: [...state.failures, shortened].slice(-FAILURES_MAX) };
}
