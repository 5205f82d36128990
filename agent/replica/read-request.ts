import { asArray, asBytes, asInteger, asString, malformed } from "../bus/cbor-fields.ts";
import { decodeCbor, encodeCbor } from "../platform/cbor.ts";
import { SPACES } from "../store/data/kv.ts";
import { decodeSqlStatement, encodeSqlStatement } from "../store/data/sql-statement-codec.ts";
import type { Answer, Question, WatchFilter } from "./datastore.ts";
import type { KvChanges } from "./kv-service.ts";
import { READ_LEVELS, type ReadLevel } from "./sql-service.ts";

/** A node without a copy of the data asks one that has it. Questions and answers go over the bus as they are, in CBOR. */
export const READ = "read";
/** The longest wait for changes: nothing tells a node that the one that asked has gone. */
export const WAIT_MS_MAX = 10_000;

type SentQuestion =
  | Exclude<Question, { readonly kind: "files" }>
  | (WatchFilter & { readonly kind: "watch"; readonly from: number; readonly waitMs: number });
export type SentAnswer = Answer | (KvChanges & { readonly kind: "watch" });

export interface ReadRequest {
  readonly question: SentQuestion;
  readonly level: ReadLevel;
}

type Check = (value: unknown) => unknown;

const orNull =
  (check: Check): Check =>
  (value) =>
    value === null ? null : check(value);
const asLeaseId: Check = (value) =>
  typeof value === "bigint" || Number.isSafeInteger(value) ? value : asInteger(value);
const asSpace: Check = (value) => asOneOf(SPACES, value);

/** Takes the named fields, and no others. */
function record(fields: Readonly<Record<string, Check>>): (value: unknown) => object {
  return (value) =>
    Object.fromEntries(Object.entries(fields).map(([name, check]) => [name, check(Object(value)[name])]));
}

function asOneOf<Word extends string>(words: readonly Word[], value: unknown): Word {
  const found = words.find((word) => word === value);
  if (found === undefined) throw malformed(`one of ${words.join(", ")}`, value);
  return found;
}

/** The fields of each question. The store's thread relies on their types. */
const FIELDS: {
  readonly [Each in SentQuestion as Each["kind"]]: Record<Exclude<keyof Each, "kind">, Check>;
} = {
  query: { statements: (value) => asArray(value).map(decodeSqlStatement) },
  tables: {},
  revision: { space: asSpace },
  watch: {
    space: asSpace,
    range: record({ key: asBytes, rangeEnd: asBytes }),
    from: asInteger,
    waitMs: asInteger,
  },
  "get-object": { key: record({ kind: asString, namespace: asString, name: asString }) },
  "list-objects": {
    range: record({
      kind: asString,
      namespace: orNull(asString),
      after: orNull(record({ namespace: asString, name: asString })),
    }),
    limit: asInteger,
  },
  "kv-range": { request: asBytes, pageBytes: (value) => (value === undefined ? value : asInteger(value)) },
  "kv-hash": { at: asInteger, from: asBytes, hash: asInteger },
  "kv-leases": { id: asLeaseId },
};
const KINDS = Object.keys(FIELDS) as readonly SentQuestion["kind"][];

export function encodeReadRequest({ question, level }: ReadRequest): Uint8Array {
  const statements = question.kind === "query" && { statements: question.statements.map(encodeSqlStatement) };
  return encodeCbor([level, { ...question, ...statements }]);
}

/** Throws `malformed-datagram`, `malformed-cbor` or `malformed-command`. */
export function decodeReadRequest(bytes: Uint8Array): ReadRequest {
  const [level, sent] = asArray(decodeCbor(bytes));
  const kind = asOneOf(KINDS, Object(sent).kind);
  const question = { kind, ...record(FIELDS[kind])(sent) } as SentQuestion;
  return { question, level: asOneOf(READ_LEVELS, level) };
}

/** Throws `malformed-datagram` or `malformed-cbor` for what is no answer to a question of this kind. */
export function decodeAnswer(kind: SentQuestion["kind"], bytes: Uint8Array): SentAnswer {
  const answer = decodeCbor(bytes);
  asOneOf([kind], Object(answer).kind);
  return answer as SentAnswer;
}
