import type { Clock } from "../../../platform/clock.ts";
import {
  bool,
  bytes,
  type Codec,
  checked,
  fieldsOf,
  int64,
  list,
  nullable,
  oneOf,
  optional,
  struct,
  text,
  uint,
  union,
} from "../../../platform/encoding/codec.ts";
import { Budget } from "../../../platform/limits/budget.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { Deadline } from "../../replica/deadline.ts";
import type { Transport } from "../../replica/ports.ts";
import { OBJECT_KEY } from "../../store/data/codecs.ts";
import { changeBytes, SPACES } from "../../store/data/kv.ts";
import type { Datastore, DatastoreRequest, DatastoreResponse, WatchFilter } from "../datastore.ts";
import type { KvChanges } from "../kv-service.ts";
import { READ_LEVELS } from "../sql-service.ts";

/** The bus method by which a node without a replica reads from a node that has one. */
export const READ = "read";
/** The longest wait for changes. It is limited because the serving node is not notified when the requester goes away. */
export const WAIT_MS_MAX = 10_000;

type SentRequest =
  | Exclude<DatastoreRequest, { readonly kind: "files" }>
  | (WatchFilter & { readonly kind: "watch"; readonly from: number; readonly waitMs: number });
export type SentResponse = DatastoreResponse | (KvChanges & { readonly kind: "watch" });

export interface ReadRequest {
  readonly request: SentRequest;
  readonly level: (typeof READ_LEVELS)[number];
}

const space = oneOf(SPACES);

export const READ_REQUEST = struct<ReadRequest>({
  level: oneOf(READ_LEVELS),
  request: union<SentRequest>({
    query: { json: text, format: nullable(struct({ associative: bool, blobArray: bool, pretty: bool })) },
    tables: {},
    revision: { space },
    watch: { space, range: struct({ key: bytes, rangeEnd: bytes }), from: uint, waitMs: uint },
    "get-object": { key: OBJECT_KEY },
    "list-objects": {
      range: struct({
        kind: text,
        namespace: nullable(text),
        after: nullable(struct({ namespace: text, name: text })),
      }),
      limit: uint,
    },
    "kv-range": { request: bytes, pageBytes: optional(uint) },
    "kv-hash": { at: uint, from: bytes, hash: uint },
    "kv-leases": { id: int64 },
    stream: {},
    reader: { name: nullable(text) },
    retained: { ranges: list(struct({ from: text, to: text })) },
    progress: {},
    agenda: {},
    own: { after: uint },
  }),
});

/** Returns the codec for a response. A response is sent as the store produced it, with its field names. Only its `kind` is validated. */
export function readResponse(kind: SentRequest["kind"]): Codec<SentResponse> {
  return checked(`a response to "${kind}"`, (response) => fieldsOf(response)["kind"] === kind);
}

/** The serving node gives up this long before the requester's deadline, so that the requester still receives the actual error. */
const NOTICE_MS = 250;
/** The maximum number of waiting watches. Each holds one of the bus's request slots, and most slots must stay free for other requests. */
const WAITING_MAX = 256;
/** The size limit of a page of changes. It must stay below the bus's message limit of 16 MiB. */
const PAGE_BYTES_MAX = 12 * 1024 * 1024;

interface ServeReadsOptions {
  readonly transport: Pick<Transport, "handle">;
  readonly datastore: Datastore;
  /** Returns true if this node has a replica to read from. */
  readonly isMember: () => boolean;
  readonly clock: Clock;
}

/** Serves reads from the local replica to nodes that have no replica. Returns a function that unregisters the handler. */
export function serveReads({ transport, datastore, isMember, clock }: ServeReadsOptions): () => void {
  const watches = new Budget({ requestsMax: WAITING_MAX, bytesMax: 0 });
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
    return watches.run(async () => {
      const deadline = new Deadline(clock, Math.min(request.waitMs, timeoutMs, WAIT_MS_MAX));
      const { signal } = new AbortController();
      const page = await datastore.watch(request, request.from, { deadline, signal });
      return response.encode({ kind: "watch", ...fitForBus(page) });
    });
  });
}

/** Trims a page to fit in a bus message. If one revision alone is too large, reports it as compacted, so that watchers reread the data. */
function fitForBus(page: KvChanges): KvChanges {
  const bytes = page.changes.reduce((sum, change) => sum + changeBytes(change) + change.key.byteLength, 0);
  if (bytes <= PAGE_BYTES_MAX) return page;
  const last = page.changes.at(-1)?.revision ?? page.revision;
  const changes = page.changes.filter(({ revision }) => revision < last);
  if (changes.length > 0) return { changes, revision: last - 1, compactedRevision: null };
  return { changes, revision: page.revision, compactedRevision: last + 1 };
}
