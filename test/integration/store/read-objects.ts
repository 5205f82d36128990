import { ALL_KEYS, type PageLimits } from "../../../agent/core/store/data/kv.ts";
import {
  decodeObjectEvent,
  type ObjectEvent,
  type ObjectKey,
  type ObjectRange,
} from "../../../agent/core/store/data/objects.ts";
import type { Store } from "../../../agent/core/store/store.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

const LONG_TIMEOUT = { timeoutMs: DEADLINE_MS } as const;

export function getObject(store: Store, key: ObjectKey) {
  return store.readState({ kind: "get-object", key }, LONG_TIMEOUT);
}

export function listObjects(
  store: Store,
  wanted: Partial<ObjectRange> & { readonly kind: string; readonly limit: number },
) {
  const { kind, namespace = null, after = null, limit } = wanted;
  return store.readState({ kind: "list-objects", range: { kind, namespace, after }, limit }, LONG_TIMEOUT);
}

/** A page of the events after a revision. Here, `compactedRevision` is the last one that is gone. */
export async function objectHistory(store: Store, after: number, limits: PageLimits) {
  const request = {
    kind: "history",
    space: "objects",
    range: ALL_KEYS,
    revision: after + 1,
    limits,
  } as const;
  const { changes, revision, compactedRevision } = await store.readState(request, LONG_TIMEOUT);
  return {
    revision,
    events: changes.map(decodeObjectEvent),
    isComplete: revision === store.objects.revision,
    compactedRevision: Math.max(0, compactedRevision - 1),
  };
}

export function onObjectEvents(store: Store, listener: (events: readonly ObjectEvent[]) => void): () => void {
  return store.onApplied((changes) => listener(changes?.objects.map(decodeObjectEvent) ?? []));
}
