import type { Clock } from "../../platform/clock.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { changeBytes } from "../../store/data/kv.ts";
import type { Datastore } from "../datastore.ts";
import { Deadline } from "../deadline.ts";
import type { KvChanges } from "../kv-service.ts";
import type { Transport } from "../ports.ts";
import { READ, READ_REQUEST, readResponse, WAIT_MS_MAX } from "../read-request.ts";
import { overloaded } from "../sql-errors.ts";

/** This node times out this much earlier than the requester, so that the requester receives the actual error. */
const NOTICE_MS = 250;
/** Each waiting watch occupies one of the slots for requests from other nodes. Most slots must stay free. */
const WAITING_MAX = 256;
/** Must stay below the bus's message limit of 16 MiB. */
const PAGE_BYTES_MAX = 12 * 1024 * 1024;

interface ServeReadsOptions {
  readonly transport: Pick<Transport, "handle">;
  readonly datastore: Datastore;
  /** Returns false if this node has no replica either. */
  readonly isMember: () => boolean;
  readonly clock: Clock;
}

/** Serves reads from the local replica to nodes that have no replica. Returns a function that unregisters the handler. */
export function serveReads({ transport, datastore, isMember, clock }: ServeReadsOptions): () => void {
  let waiting = 0;
  return transport.handle(READ, async (_from, body, { deadlineMs }) => {
    if (!isMember()) throw new TrivetError("not-serving", "This node has no replica. Try another node.");
    const leftMs = Math.max(0, deadlineMs - clock.nowMs());
    const timeoutMs = leftMs - Math.min(NOTICE_MS, leftMs / 4);
    const { request, level } = READ_REQUEST.decode(body);
    const response = readResponse(request.kind);
    if (request.kind !== "watch")
      return response.encode(
        await datastore.read(request, { level, deadline: new Deadline(clock, timeoutMs) }),
      );
    if (waiting >= WAITING_MAX) throw overloaded();
    waiting += 1;
    try {
      const deadline = new Deadline(clock, Math.min(request.waitMs, timeoutMs, WAIT_MS_MAX));
      const { signal } = new AbortController();
      const page = await datastore.watch(request, request.from, { deadline, signal });
      return response.encode({ kind: "watch", ...fitForBus(page) });
    } finally {
      waiting -= 1;
    }
  });
}

/** Trims a page to fit in a bus message. An oversized revision is reported as compacted, so its watchers reread the current state. */
function fitForBus(page: KvChanges): KvChanges {
  const bytes = page.changes.reduce((sum, change) => sum + changeBytes(change) + change.key.byteLength, 0);
  if (bytes <= PAGE_BYTES_MAX) return page;
  const last = page.changes.at(-1)?.revision ?? page.revision;
  const changes = page.changes.filter(({ revision }) => revision < last);
  if (changes.length > 0) return { changes, revision: last - 1, compactedRevision: null };
  return { changes, revision: page.revision, compactedRevision: last + 1 };
}
