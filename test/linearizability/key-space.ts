import { keyToString } from "../../agent/core/store/data/kv.ts";
import {
  COMPACTION_REQUEST,
  DELETE_RANGE_REQUEST,
  DELETE_RANGE_RESPONSE,
  LEASE_GRANT_REQUEST,
  LEASE_GRANT_RESPONSE,
  LEASE_REQUEST,
  PUT_REQUEST,
  PUT_RESPONSE,
  RANGE_REQUEST,
  RANGE_RESPONSE,
  TXN_REQUEST,
  TXN_RESPONSE,
  type TxnRequest,
  type TxnResponse,
} from "../../agent/core/store/data/kv-messages.ts";
import type { Message } from "../../agent/platform/encoding/protobuf.ts";
import {
  describeEvents,
  EMPTY_KV,
  isSameOutput,
  type KvInput,
  type KvOutput,
  type KvState,
  type KvStep,
  type ModelEvent,
  stepKv,
} from "../harness/store/kv-model.ts";
import { checkLinearizable, describeVerdict } from "./check-linearizable.ts";
import type { History, Model, Operation, Trace } from "./history.ts";

/**
 * Checks what etcd's clients and a watcher saw of a key space that began empty. One order of the requests must explain every response, and
 * produce exactly the watcher's events. The events also keep the search small, because they show which unanswered writes took effect.
 *
 * No client requests the expiry of a lease. So each expiry is added as an unanswered operation that is called when the TTL runs out. If a
 * lease ends sooner, no order explains it.
 */
export interface KeySpaceRecord {
  /** Each lease ID is granted once, and used only after the grant was answered. Ranges within transactions read the current revision. */
  readonly history: History<KvInput, KvOutput>;
  /** The events of all keys, from the first revision to at least the last one in any response. */
  readonly events: readonly ModelEvent[];
  /** A time after the watcher's last event and after the last response. */
  readonly endTime: number;
  /** The minimum lifetime of a lease of `ttl` seconds, on the history's clock. */
  readonly lifeOf: (ttl: number) => number;
}

type Input =
  | KvInput
  /** These leases end together. `revision` deletes their keys, and is null if they have none. */
  | { readonly method: "end-leases"; readonly ids: readonly number[]; readonly revision: number | null }
  /** The last operation. It makes the search explain all events. */
  | { readonly method: "end-watch"; readonly revision: number };

/** A linearizable history takes little more than one state for each operation. */
const STATES_PER_OPERATION = 50;
const NO_BYTES = new Uint8Array(0);

export function checkKeySpace(record: KeySpaceRecord): {
  readonly kind: "linearizable" | "violation" | "undecided";
  readonly text: string;
} {
  const revisions = new Map<number, ModelEvent[]>();
  let last = EMPTY_KV.revision;
  for (const event of record.events) {
    if (event.revision === last + 1) revisions.set(++last, []);
    const events = event.revision === last ? revisions.get(last) : undefined;
    if (events === undefined)
      return { kind: "violation", text: `the watcher saw revision ${event.revision} after ${last}` };
    events.push(event);
  }
  const time = record.endTime;
  const history: History<Input, KvOutput> = [
    ...record.history.filter(({ input, answer }) => answer !== null || !input.method.startsWith("lease-")),
    ...leaseEnds(record, revisions),
    {
      client: "watcher",
      input: { method: "end-watch", revision: last },
      called: time,
      answer: { time, output: { revision: last, response: NO_BYTES } },
    },
  ];
  const model = keySpaceModel(record, revisions);
  const verdict = checkLinearizable(history, model, { statesMax: STATES_PER_OPERATION * history.length });
  return { kind: verdict.kind, text: describeVerdict(verdict, model) };
}

type Revisions = ReadonlyMap<number, readonly ModelEvent[]>;

/** The ways in which leases may have ended unobserved: by their TTL, or by an unanswered revocation. */
function leaseEnds({ history, lifeOf }: KeySpaceRecord, revisions: Revisions): History<Input, KvOutput> {
  const earliest = new Map<number, number>();
  for (const { input, called, answer } of history) {
    const isRenewal = input.method === "lease-grant" || input.method === "lease-keep-alive";
    if (!isRenewal || typeof answer?.output !== "object") continue;
    const { id, ttl } = LEASE_GRANT_RESPONSE.decode(answer.output.response);
    if (ttl > 0)
      earliest.set(Number(id), Math.max(earliest.get(Number(id)) ?? called, called + lifeOf(Number(ttl))));
  }
  for (const { input, called, answer } of history) {
    if (input.method !== "lease-revoke" || answer !== null) continue;
    for (const id of leasesIn(input)) earliest.set(id, Math.min(earliest.get(id) ?? called, called));
  }
  const end = (ids: readonly number[], revision: number | null): Operation<Input, KvOutput> => ({
    client: "cluster",
    input: { method: "end-leases", ids, revision },
    called: Math.max(...ids.map((id) => earliest.get(id) ?? Infinity)),
    answer: null,
  });
  const withKeys = [...revisions].flatMap(([revision, events]) => {
    const ids = events.map(({ before, after }) => (after === null && before !== null ? before.lease : 0));
    return ids.includes(0) ? [] : end(ids, revision);
  });
  return [...withKeys, ...Array.from(earliest.keys(), (id) => end([id], null))];
}

/** Any write may raise the revision, and any response may depend on that. */
const RAISED: Trace = { place: "revision", value: "raised" };
const leaseTrace = (id: number, isThere: boolean): Trace => ({
  place: `lease ${id}`,
  value: String(isThere),
});
const pastTrace = (revision: number, isThere: boolean): Trace => ({
  place: `past ${revision}`,
  value: String(isThere),
});

function keySpaceModel(
  { history, events }: KeySpaceRecord,
  revisions: Revisions,
): Model<KvState, Input, KvOutput> {
  const askedRevisions = [...new Set(history.flatMap(({ input }) => pastIn(input)))];
  const lastUses = new Map(events.map(({ after, revision }) => [after?.lease, revision]));
  const isWatched = ({ state, events }: KvStep): boolean =>
    events.length === 0 || describeEvents(events) === describeEvents(revisions.get(state.revision) ?? []);
  return {
    initial: EMPTY_KV,

    step(state, input, output) {
      if (input.method === "end-watch") return state.revision === input.revision ? state : undefined;
      if (input.method === "end-leases") {
        if (input.revision !== null && input.revision !== state.revision + 1) return state;
        // A shortcut. Otherwise the search would only notice at the later put with that lease.
        if (input.ids.some((id) => (lastUses.get(id) ?? 0) > state.revision)) return state;
        const step = expire(state, input.ids);
        return isWatched(step) && step.state.revision === (input.revision ?? state.revision)
          ? step.state
          : state;
      }
      const step = stepKv(state, input);
      if (output === undefined) return isWatched(step) ? step.state : state;
      return isSameOutput(output, step.output) && isWatched(step) ? step.state : undefined;
    },

    // The keys follow from the revision, since every step agrees with the events.
    describeState: ({ revision, compactedRevision, leases }) => {
      const ids = leases.map(({ id }) => id);
      return `revision ${revision}, compacted at ${compactedRevision}, leases [${ids}]`;
    },

    describeOperation,
    isReadOnly,
    partition: (all) => new Map([["the key space", all]]),

    leaves(input, output) {
      if (isReadOnly(input, output)) return [];
      if (input.method === "end-leases")
        return input.ids.map((id) => leaseTrace(id, false)).concat(input.revision === null ? [] : RAISED);
      if (input.method !== "compact") return [RAISED];
      const { revision } = COMPACTION_REQUEST.decode(input.request);
      return askedRevisions.filter((asked) => asked < revision).map((asked) => pastTrace(asked, false));
    },

    saw(input, output) {
      // An unanswered operation is interchangeable only with an identical one.
      if (output === undefined) return [{ place: "request", value: describeOperation(input, output) }];
      return [RAISED, ...shownBy(input, output)];
    },

    missed: () => [],

    valueAt({ leases, compactedRevision }, place) {
      const [kind, number] = place.split(" ");
      if (kind === "lease") return String(leases.some(({ id }) => id === Number(number)));
      return kind === "past" ? String(Number(number) >= compactedRevision) : RAISED.value;
    },
  };
}

/** The model's clock is at 0 here, so no other lease is due. */
function expire(state: KvState, ids: readonly number[]): KvStep {
  const leases = state.leases.map((lease) => (ids.includes(lease.id) ? { ...lease, expiresMs: 0 } : lease));
  return stepKv({ ...state, leases }, { method: "lease-expire", request: NO_BYTES });
}

/** What a response reveals about leases and compaction, which events do not show. */
function shownBy(input: Input, output: KvOutput): readonly Trace[] {
  if (output === "kv-lease-not-found") return leasesIn(input).map((id) => leaseTrace(id, false));
  if (output === "kv-compacted") return pastIn(input).map((revision) => pastTrace(revision, false));
  if (typeof output === "string") return [];
  if (!input.method.startsWith("lease-")) return pastIn(input).map((revision) => pastTrace(revision, true));
  const wasThere = input.method === "lease-revoke" || LEASE_GRANT_RESPONSE.decode(output.response).ttl > 0;
  return leasesIn(input).map((id) => leaseTrace(id, wasThere));
}

/** The leases that a request may need. */
function leasesIn(input: Input): readonly number[] {
  const inTxn = ({ success, failure }: TxnRequest): readonly number[] =>
    [...success, ...failure].flatMap(({ put, txn }) => (txn ? inTxn(txn) : Number(put?.lease ?? 0)));
  switch (input.method) {
    case "put":
      return [Number(PUT_REQUEST.decode(input.request).lease)];
    case "txn":
      return inTxn(TXN_REQUEST.decode(input.request));
    case "lease-keep-alive":
    case "lease-revoke":
      return [Number(LEASE_REQUEST.decode(input.request).id)];
    default:
      return [];
  }
}

/** The revision that must not be compacted for a request to succeed, if there is one. */
function pastIn(input: Input): readonly number[] {
  if (input.method === "compact") return [Number(COMPACTION_REQUEST.decode(input.request).revision) - 1];
  const revision = input.method === "range" ? Number(RANGE_REQUEST.decode(input.request).revision) : 0;
  return revision > 0 ? [revision] : [];
}

function isReadOnly({ method }: Input, output: KvOutput | undefined): boolean {
  if (["range", "lease-keep-alive", "end-watch"].includes(method) || typeof output === "string") return true;
  if (output === undefined) return false;
  if (method === "delete-range") return DELETE_RANGE_RESPONSE.decode(output.response).deleted === 0;
  return method === "txn" && !hasWritten(TXN_RESPONSE.decode(output.response));
}

function hasWritten({ responses }: TxnResponse): boolean {
  return responses.some(
    ({ put, deleteRange, txn }) => put || deleteRange?.deleted || (txn && hasWritten(txn)),
  );
}

type Codec = Message<object>;

/** The codecs by method. Some responses have only a header. */
export const KV_MESSAGES: Readonly<Record<string, readonly [request: Codec, answer?: Codec]>> = {
  range: [RANGE_REQUEST, RANGE_RESPONSE],
  put: [PUT_REQUEST, PUT_RESPONSE],
  "delete-range": [DELETE_RANGE_REQUEST, DELETE_RANGE_RESPONSE],
  txn: [TXN_REQUEST, TXN_RESPONSE],
  compact: [COMPACTION_REQUEST],
  "lease-grant": [LEASE_GRANT_REQUEST, LEASE_GRANT_RESPONSE],
  "lease-keep-alive": [LEASE_REQUEST, LEASE_GRANT_RESPONSE],
  "lease-revoke": [LEASE_REQUEST],
};

export function describeOperation(input: Input, output: KvOutput | undefined): string {
  if (!("request" in input)) return describeMessage(input);
  const [request, answer] = KV_MESSAGES[input.method] ?? [];
  const gives =
    typeof output === "object"
      ? describeMessage({ revision: output.revision, ...answer?.decode(output.response) })
      : output;
  return `${input.method} ${describeMessage(request?.decode(input.request) ?? {})} -> ${gives ?? "?"}`;
}

/** Omits empty fields. */
function describeMessage(value: unknown): string {
  if (value instanceof Uint8Array) return JSON.stringify(keyToString(value));
  if (Array.isArray(value)) return `[${value.map(describeMessage).join(", ")}]`;
  if (typeof value !== "object" || value === null) return String(value);
  const fields = Object.entries(value).filter(([, field]) => field && field.length !== 0);
  return `{${fields.map(([name, field]) => `${name}: ${describeMessage(field)}`).join(", ")}}`;
}
