import type { Clock } from "../../platform/clock.ts";
import { invariant } from "../../platform/invariant.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { isWithin, type KvChange } from "../../store/data/kv.ts";
import { decodeObjectEvent, type ObjectEvent, rangeOfObjects } from "../../store/data/objects.ts";
import type { Datastore } from "../datastore.ts";
import { Deadline } from "../deadline.ts";
import type { ObjectChange, ObjectFilter, ObjectsService } from "../objects-service.ts";
import { checkProposal } from "../proposal.ts";

const REVISION = { kind: "revision", space: "objects" } as const;

export function clusterObjects(datastore: Datastore, clock: Clock): ObjectsService {
  const within = (ms: number): Deadline => new Deadline(clock, ms);
  return {
    get: (key, { level, timeoutMs }) =>
      datastore.read({ kind: "get-object", key }, { level, deadline: within(timeoutMs) }),
    list: ({ kind, namespace = null, after = null, limit, level, timeoutMs }) =>
      datastore.read(
        { kind: "list-objects", range: { kind, namespace, after }, limit },
        { level, deadline: within(timeoutMs) },
      ),
    async write(writes, { session = null, timeoutMs }) {
      const [written] = await datastore.write(
        checkProposal({ kind: "objects", session, writes }),
        within(timeoutMs),
      );
      invariant(written?.kind === "objects", "a write of objects was answered as something else");
      return { revision: written.revision, uids: written.uids };
    },
    async watchFrom({ from, timeoutMs }) {
      const deadline = within(timeoutMs);
      const applied = await datastore.read(REVISION, { level: "applied", deadline });
      if (from === undefined || from <= applied.revision) return from ?? applied.revision;
      // A linearizable read sees every earlier commit, so no client can have received a later revision from this cluster.
      const { revision } = await datastore.read(REVISION, { level: "linearizable", deadline });
      if (from > revision) throw revisionUnknown(from, revision);
      return from;
    },
    async changes({ after, filter, waitMs, signal }) {
      const watched = { space: "objects", range: rangeOfObjects(filter) } as const;
      const page = await datastore.watch(watched, after + 1, { deadline: within(waitMs), signal });
      if (page.compactedRevision !== null) throw revisionCompacted(after, page.compactedRevision - 1);
      return { changes: objectChangesOf(page.changes, filter), revision: page.revision };
    },
  };
}

/** Groups the events that match the filter by log entry. */
export function objectChangesOf(changes: readonly KvChange[], filter: ObjectFilter): readonly ObjectChange[] {
  const entries: { readonly revision: number; readonly events: ObjectEvent[] }[] = [];
  const range = rangeOfObjects(filter);
  for (const event of changes.filter(({ key }) => isWithin(key, range)).map(decodeObjectEvent)) {
    if (!passes(event, filter)) continue;
    const last = entries.at(-1);
    if (last?.revision === event.revision) last.events.push(event);
    else entries.push({ revision: event.revision, events: [event] });
  }
  return entries;
}

function passes({ object }: ObjectEvent, filter: ObjectFilter): boolean {
  return (["kind", "namespace", "name"] as const).every(
    (part) => (filter[part] ?? object[part]) === object[part],
  );
}

function revisionCompacted(revision: number, oldest: number): TrivetError {
  return new TrivetError(
    "revision-compacted",
    `Revision ${revision} has been compacted (oldest available: ${oldest}). List the objects again, then watch from the list's revision.`,
  );
}

function revisionUnknown(revision: number, newest: number): TrivetError {
  return new TrivetError(
    "revision-unknown",
    `Unknown revision ${revision}: this cluster is at ${newest}. It may have been recreated, or be a different cluster. List the objects again, then watch from the list's revision.`,
  );
}
