import type { KvService, KvWritten } from "../../core/datastore/kv-service.ts";
import { Deadline } from "../../core/replica/deadline.ts";
import { readTimeout } from "../../core/replica/sql-errors.ts";
import { KvError, REQUEST_FIELDS_MAX } from "../../core/store/data/kv.ts";
import { KEY_VALUE, RANGE_REQUEST } from "../../core/store/data/kv-messages.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import type { Clock } from "../../platform/clock.ts";
import { bool, bytes, int, message, repeated } from "../../platform/encoding/protobuf.ts";
import { invariant } from "../../platform/invariant.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { GrpcCall } from "../grpc/grpc.ts";

const MIB = 1024 * 1024;
/** Pages are small for two reasons: writes wait while the store reads a page, and each page creates several times its size in garbage. */
const PAGE_BYTES = MIB / 2;
/** Responses above this size are built one at a time, because a burst of them could overflow the `Backlog` and evict healthy clients. */
const SMALL_BYTES = MIB / 4;
/** A range with a limit is cut off at this size and sets `more`, so that the client requests the rest. */
const LIMITED_BYTES = 24 * MIB;
/** A range without a limit is never truncated. Above this size it is refused. */
const RESPONSE_BYTES_MAX = 64 * MIB;

/** A `RANGE_RESPONSE` whose keys and values stay encoded. */
const PAGE = message({ kvs: repeated(bytes(2)), more: bool(3), count: int(4) });

interface Range {
  readonly revision: number;
  /** Joined, the chunks are a `RANGE_RESPONSE` without its header. */
  readonly chunks: readonly Uint8Array[];
}

type ReadPage = (request: Uint8Array) => Promise<KvWritten>;

/** Implements etcd's Range. Only one large range is read at a time. It is read in pages, all at the same revision. */
export function rangeReader(
  kv: KvService,
  clock: Clock,
): (request: Uint8Array, call: GrpcCall) => Promise<Range> {
  const large = new Semaphore(1);
  return (request, call) => {
    const deadline = new Deadline(clock, call.timeoutMs);
    const isSerializable = RANGE_REQUEST.decode(request, REQUEST_FIELDS_MAX).serializable;
    const read = async (
      request: Uint8Array,
      isLocal = isSerializable,
      pageBytes = PAGE_BYTES,
    ): Promise<KvWritten> => {
      if (deadline.hasPassed) throw readTimeout();
      const options = { level: isLocal ? "none" : "linearizable", timeoutMs: deadline.remainingMs } as const;
      const found = await kv.read({ kind: "kv-range", request, pageBytes }, options);
      invariant(found.kind === "kv-range", "the response has the kind of the request");
      return found;
    };
    const readLarge = async (): Promise<Range> => {
      if (!deadline.hasPassed) await call.untilDrained();
      return readPages(request, read).catch((error: unknown) => {
        // Start over with linearizable reads if a compaction happened between two pages, or a spare got a page from a lagging node.
        if (!isTrivetError(error, "kv-compacted", "kv-future-revision")) throw error;
        return readPages(request, (next) => read(next, false));
      });
    };
    // Try a small page first. If it fills up, discard it and queue the request as a large range, so that queued requests hold no data.
    return read(request, isSerializable, SMALL_BYTES).then(({ revision, response }) =>
      response.byteLength < SMALL_BYTES
        ? { revision, chunks: [response] }
        : call.pace(deadline, () => large.run(readLarge)),
    );
  };
}

/** Reads a range in pages. Each page becomes a chunk without re-encoding, because a repeated protobuf field is a plain sequence. */
async function readPages(request: Uint8Array, read: ReadPage): Promise<Range> {
  const wanted = RANGE_REQUEST.decode(request);
  const limit = wanted.limit > 0 ? Number(wanted.limit) : Number.POSITIVE_INFINITY;
  const chunks: Uint8Array[] = [];
  let { revision, response } = await read(request);
  const { count } = PAGE.decode(response);
  for (let keys = 0, size = 0; ;) {
    const { kvs, ...ending } = PAGE.decode(response);
    chunks.push(response.subarray(0, response.length - PAGE.encode(ending).length));
    keys += kvs.length;
    size += response.length;
    const last = kvs.at(-1);
    if (last === undefined || !ending.more || keys >= limit || (wanted.limit > 0 && size >= LIMITED_BYTES))
      return { revision, chunks: [...chunks, PAGE.encode({ more: ending.more, count })] };
    if (size > RESPONSE_BYTES_MAX) {
      const tooLarge = new KvError("kv-answer-too-large");
      throw new TrivetError(tooLarge.code, tooLarge.message);
    }
    const next = RANGE_REQUEST.encode({
      ...wanted,
      key: Buffer.concat([KEY_VALUE.decode(last).key, Uint8Array.of(0)]),
      revision: wanted.revision > 0 ? wanted.revision : revision,
      limit: Math.min(limit, Number(count)) - keys,
    });
    ({ response } = await read(next));
  }
}
