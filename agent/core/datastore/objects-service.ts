import { isTrivetError } from "../../platform/trivet-error.ts";
import type { ObjectEvent, ObjectKey, ObjectList, ObjectWrite, StoredObject } from "../store/data/objects.ts";
import type { SessionGuard } from "../store/data/types.ts";
import type { ReadLevel } from "./sql-service.ts";

export interface ObjectReadOptions {
  readonly level: ReadLevel;
  /** Relative to now. Must not exceed the configured maximum. */
  readonly timeoutMs: number;
}

export interface ObjectListOptions extends ObjectReadOptions {
  readonly kind: string;
  /** If omitted, all namespaces are listed. */
  readonly namespace?: string;
  /** Lists only the objects that sort after this key. */
  readonly after?: { readonly namespace: string; readonly name: string };
  readonly limit: number;
}

export interface ObjectWriteOptions {
  readonly timeoutMs: number;
  /** With a session, the write applies once even if it is resent. */
  readonly session?: SessionGuard | null;
}

export interface ObjectFound {
  /** The log index at which the object was read. */
  readonly revision: number;
  readonly object: StoredObject | null;
}

export interface ObjectsWritten {
  readonly revision: number;
  /** The UID of the object that each `put` wrote, in request order. */
  readonly uids: readonly string[];
}

/** Selects the objects to watch. An omitted field matches everything. */
export interface ObjectFilter {
  readonly kind?: string;
  readonly namespace?: string;
  readonly name?: string;
}

/** All events from one log entry that match the filter. */
export interface ObjectChange {
  /** The entry's index. A watcher can resume from it on any node. */
  readonly revision: number;
  readonly events: readonly ObjectEvent[];
}

/** A page of changes in log order, without gaps or duplicates. */
export interface ObjectChanges {
  /** One element per log entry that has matching events. */
  readonly changes: readonly ObjectChange[];
  /** The revision to resume from. The page covers everything up to this log index, and this node has applied it. */
  readonly revision: number;
}

export interface ObjectChangesOptions {
  /** Returns changes after this revision, which comes from `watchFrom` or from the previous page. */
  readonly after: number;
  readonly filter: ObjectFilter;
  /** How long to wait if there are no changes yet. On timeout the page is empty, and its `revision` is this node's applied index. */
  readonly waitMs: number;
  /** Cancels the wait. The call then returns an empty page, as it does on timeout. */
  readonly signal: AbortSignal;
}

/** Gives any node access to the cluster's objects. */
export interface ObjectsService {
  /** Reads an object at the requested consistency level. Rejects like `SqlService.query`. */
  get(key: ObjectKey, options: ObjectReadOptions): Promise<ObjectFound>;
  /** Lists objects sorted by namespace and name. A watch from the list's `revision` misses nothing. Rejects like `get`. */
  list(options: ObjectListOptions): Promise<ObjectList>;
  /**
   * Applies all writes atomically, in one log entry. Rejects with `conflict` if a precondition fails, and with `too-large` or
   * `invalid-object` if a write is invalid. Can also reject like `SqlService.execute`.
   */
  write(writes: readonly ObjectWrite[], options: ObjectWriteOptions): Promise<ObjectsWritten>;
  /**
   * Returns the revision at which a watch starts: `from`, or by default the newest applied revision. If this node has not reached `from`,
   * it first catches up with the leader. If even the leader has not reached `from`, the revision belongs to another cluster, and the call
   * rejects with `revision-unknown`. Can also reject like `get`.
   */
  watchFrom(options: { readonly from?: number; readonly timeoutMs: number }): Promise<number>;
  /**
   * Returns the next changes as this node applies them. No state is kept between calls, so a slow watcher costs nothing. Rejects with
   * `revision-compacted` if the history is gone: list the objects and resume from that revision. Rejects with `not-serving` or `stopping`
   * if this node cannot serve the watch: resume on another node.
   */
  changes(options: ObjectChangesOptions): Promise<ObjectChanges>;
}

/** The limit on attempts. This many nodes can update one object at once, for example when they all join with the same token. */
const TRIES_MAX = 20;

/** Retries `write` after a `conflict`. `write` must read the objects again on each attempt. */
export async function retryConflict<T>(write: () => Promise<T>): Promise<T> {
  for (let tries = 1; ; tries++) {
    try {
      return await write();
    } catch (error) {
      if (tries === TRIES_MAX || !isTrivetError(error, "conflict")) throw error;
    }
  }
}
