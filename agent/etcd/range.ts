import { Semaphore } from "../platform/async/semaphore.ts";
import type { Clock } from "../platform/clock.ts";
import { invariant } from "../platform/invariant.ts";
import { isTrivetError, TrivetError } from "../platform/trivet-error.ts";
import { Deadline } from "../replica/deadline.ts";
import type { KvService, KvWritten } from "../replica/kv-service.ts";
import { readTimeout } from "../replica/sql-errors.ts";
import { KvError, REQUEST_FIELDS_MAX } from "../store/data/kv.ts";
import { RANGE_REQUEST, RANGE_RESPONSE } from "../store/data/kv-messages.ts";
import type { GrpcCall } from "./grpc.ts";

const MIB = 1024 * 1024;
/** Pages are small because writes wait while the store reads one, and because a page must fit into one message on the bus. */
const PAGE_BYTES = 2 * MIB;
/** A range with a limit is cut off at this size and sets `more`, so that the client requests the rest. */
const LIMITED_BYTES = 24 * MIB;
/** A range without a limit is never truncated. Above this size it is refused. */
const RESPONSE_BYTES_MAX = 64 * MIB;

type ReadPage = (request: Uint8Array) => Promise<KvWritten>;

/** Implements etcd's Range. Large ranges are read one at a time, each page by page at a single revision. */
export function rangeReader(
  kv: KvService,
  clock: Clock,
): (request: Uint8Array, call: GrpcCall) => Promise<KvWritten> {
  const large = new Semaphore(1);
  return (request, call) => {
    const deadline = new Deadline(clock, call.timeoutMs);
    const isSerializable = RANGE_REQUEST.decode(request, REQUEST_FIELDS_MAX).serializable;
    const read = async (request: Uint8Array, isLocal = isSerializable): Promise<KvWritten> => {
      if (deadline.hasPassed) throw readTimeout();
      const options = { level: isLocal ? "none" : "linearizable", timeoutMs: deadline.remainingMs } as const;
      const found = await kv.read({ kind: "kv-range", request, pageBytes: PAGE_BYTES }, options);
      invariant(found.kind === "kv-range", "the response has the kind of the request");
      return found;
    };
    const readLarge = async (): Promise<KvWritten> => {
      await call.untilDrained();
      return joinPages(request, read).catch((error: unknown) => {
        // Start over with linearizable reads if a compaction happened between two pages, or a spare got a page from a lagging node.
        if (!isTrivetError(error, "kv-compacted", "kv-future-revision")) throw error;
        return joinPages(request, (next) => read(next, false));
      });
    };
    // A large range must queue. Discard its first page and read that page again later, so that queued requests hold no memory.
    return read(request).then((found) =>
      found.response.byteLength < PAGE_BYTES ? found : large.run(readLarge),
    );
  };
}

async function joinPages(request: Uint8Array, read: ReadPage): Promise<KvWritten> {
  const wanted = RANGE_REQUEST.decode(request);
  const limit = Math.max(0, Number(wanted.limit));
  const first = await read(request);
  const revision = wanted.revision > 0 ? wanted.revision : first.revision;
  let all = RANGE_RESPONSE.decode(first.response);
  let bytes = first.response.byteLength;
  while (all.more && (limit === 0 || (all.kvs.length < limit && bytes < LIMITED_BYTES))) {
    if (bytes > RESPONSE_BYTES_MAX) {
      const { code, message } = new KvError("kv-answer-too-large");
      throw new TrivetError(code, message);
    }
    const key = Buffer.concat([all.kvs.at(-1)?.key ?? wanted.key, Uint8Array.of(0)]);
    const left = limit === 0 ? 0 : Math.min(limit, Number(all.count)) - all.kvs.length;
    const { response } = await read(RANGE_REQUEST.encode({ ...wanted, key, revision, limit: left }));
    const { kvs, more } = RANGE_RESPONSE.decode(response);
    all = { ...all, kvs: all.kvs.concat(kvs), more };
    bytes += response.byteLength;
  }
  return { revision: first.revision, response: RANGE_RESPONSE.encode(all) };
}
