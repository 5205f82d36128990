import {
  bytes,
  type Codec,
  checked,
  int64,
  nullable,
  oneOf,
  optional,
  struct,
  text,
  uint,
  union,
} from "../platform/codec.ts";
import { OBJECT_KEY, STATEMENTS } from "../store/data/codecs.ts";
import { SPACES } from "../store/data/kv.ts";
import type { DatastoreRequest, DatastoreResponse, WatchFilter } from "./datastore.ts";
import type { KvChanges } from "./kv-service.ts";
import { READ_LEVELS } from "./sql-service.ts";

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
    query: { statements: STATEMENTS },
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
  }),
});

/** Responses are sent as the store produced them, including field names. Only the kind is validated. */
export function readResponse(kind: SentRequest["kind"]): Codec<SentResponse> {
  return checked(`a response to "${kind}"`, (answer) => Object(answer).kind === kind);
}
