import { t } from "tap";
import { READ_REQUEST } from "../../../agent/core/datastore/client/serve-reads.ts";
import type { Message } from "../../../agent/core/raft/messages.ts";
import { MEMBERSHIP_RECORD } from "../../../agent/core/replica/consensus/membership-record.ts";
import { decodeMessage, encodeMessage } from "../../../agent/core/replica/consensus/message-codec.ts";
import { MEMBER_REPORT, VERDICT } from "../../../agent/core/replica/health/member-reports.ts";
import { APPLIED } from "../../../agent/core/replica/member/proposals.ts";
import { memberIdOf, nodeIdOf } from "../../../agent/core/replica/member-id.ts";
import { PROPOSE_REQUEST } from "../../../agent/core/replica/proposal.ts";
import {
  CHUNK_REQUEST,
  OPEN_REQUEST,
  OPEN_RESPONSE,
} from "../../../agent/core/replica/snapshot/snapshot-server.ts";
import { KEY_RECORD_BODY } from "../../../agent/core/security/keys/key-record.ts";
import { COMMAND } from "../../../agent/core/store/command.ts";
import { KV_METHODS } from "../../../agent/core/store/data/kv.ts";
import { SNAPSHOT_FILES } from "../../../agent/core/store/data/snapshot.ts";
import type { StreamStep } from "../../../agent/core/store/data/stream.ts";
import type { StreamRequest } from "../../../agent/core/store/data/types.ts";
import type { Codec } from "../../../agent/platform/encoding/codec.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { RAW } from "../../harness/raw-cbor.ts";
import { FORMAT_1 } from "./format-1.ts";

const A = "a".repeat(32);
const B = "b".repeat(32);
const from = memberIdOf(A, "00000001");
const to = memberIdOf(B, "00000002");
const MALFORMED = { code: "malformed-message" };

const data = Buffer.from([0xda, 0x7a]);
const position = { index: 7, term: 2 };
const session = { id: 3, sequence: 4 };
const key = { kind: "k", namespace: "ns", name: "n" };
const configuration = { voters: [from], outgoing: [], learners: [to] };
const record = MEMBERSHIP_RECORD.encode({
  configuration: { voters: ["v"], outgoing: [], learners: [] },
  retired: [],
});
const files = SNAPSHOT_FILES.map((name) => ({ name, bytes: 10, sha256: "00" }));
const manifest = {
  position,
  configuration: { index: 6, bytes: record },
  terms: [{ index: 3, term: 1 }],
  files,
};
const statements = [
  { sql: "a", parameters: [null, 1, 1.5, [2] as const, 2n ** 62n, "x", data] },
  { sql: "b", parameters: { n: 1 }, expect: 1 },
];

function pin<T>(
  name: keyof typeof FORMAT_1,
  codec: Pick<Codec<T>, "encode" | "decode">,
  values: readonly NoInfer<T>[],
): void {
  t.test(`format 1: ${name}`, async (t) => {
    const hexes: readonly string[] = FORMAT_1[name];
    t.strictSame(
      values.map((value) => Buffer.from(codec.encode(value)).toString("hex")),
      hexes,
    );
    t.strictSame(
      hexes.map((hex) => codec.decode(Buffer.from(hex, "hex"))),
      values,
    );
  });
}

const timeMs = 1_700_000_000_000;
const batch = { kind: "batch", timeMs, seed: Buffer.alloc(16, 1), session } as const;
const sql = { kind: "sql", session, transaction: true, statements } as const;
const steps: readonly StreamStep[] = [
  { kind: "open", isFresh: true, name: "r", position: 1, lifeMs: null },
  {
    kind: "commit",
    reader: { owner: 2, name: "r", position: 3, lifeMs: 4, state: Buffer.of(5) },
    messages: [{ topic: "t", payload: Buffer.of(6), details: Buffer.of(7), isRetained: false }],
    account: { name: "a", share: 8 },
  },
  { kind: "release", name: "r", afterMs: null, broker: "b", connection: 9 },
  { kind: "sweep", brokers: ["b"], revoked: ["a"] },
];
const requests: readonly StreamRequest[] = [
  { kind: "capture", table: "t", isOn: true },
  { kind: "configure", tables: ["t"], limitBytes: 5, retainedBytesMax: 6, readersMax: 7 },
  { kind: "check", table: "t", buckets: [1, 255] },
  ...steps.map((step) => ({ kind: "step", step }) as const),
];
pin("commands", COMMAND, [
  { ...batch, of: "sql", writes: [sql] },
  {
    kind: "objects",
    timeMs,
    session: null,
    writes: [
      { kind: "put", key, revision: null, body: data },
      { kind: "delete", key, revision: "any" },
      { kind: "require", key, revision: 5 },
      { kind: "compact", revision: 6 },
    ],
  },
  { ...batch, of: "kv", writes: [{ kind: "kv", method: "txn", request: data }] },
  { kind: "load", timeMs, session, chunk: data, keysChunk: null },
  { kind: "load", timeMs, session, chunk: null, adds: true },
  { kind: "open-session", owner: "client", timeMs },
  { kind: "clock-leap", timeMs, leapMs: -9 },
  { kind: "upgrade", timeMs, format: 1 },
  { ...batch, of: "stream", writes: requests.map((request) => ({ kind: "stream", request }) as const) },
]);
t.test("format 1: the order of the key space's methods", async (t) => {
  t.equal(
    KV_METHODS.join(),
    "put,delete-range,txn,compact,lease-grant,lease-revoke,lease-keep-alive,lease-expire,raise-revision",
  );
});
pin("proposals", PROPOSE_REQUEST, [
  { term: 2, proposal: { kind: "batch", session, of: "sql", writes: [sql] }, timeoutsMs: [5] },
]);
pin("results", APPLIED, [
  {
    position,
    result: [
      { kind: "rows", columns: ["c"], types: ["text"], values: [["x"], [null]] },
      { kind: "changed", lastInsertId: 2n ** 62n, rowsAffected: 1 },
      { kind: "error", code: "c", message: "m" },
      { kind: "session", id: 3 },
      { kind: "objects", revision: 4, uids: ["u"] },
      { kind: "kv", revision: 5, response: data },
      { kind: "step", outcome: "refused", owner: 6, exceeded: { quota: "outbox", isShare: true } },
    ],
  },
  {
    position,
    result: [{ kind: "batch", results: [[{ kind: "session", id: 3 }]] }],
    refusals: [null, new TrivetError("disk-full", "m")],
  },
]);

const header = { from, to, term: 2 };
pin<Message>("Raft messages", { encode: encodeMessage, decode: (bytes) => decodeMessage(bytes, A, B) }, [
  { kind: "pre-vote-request", ...header, lastIndex: 7, lastTerm: 1 },
  { kind: "pre-vote-response", ...header, granted: true, freshTerm: 3 },
  { kind: "vote-request", ...header, lastIndex: 7, lastTerm: 1, transfer: true },
  { kind: "vote-response", ...header, granted: false },
  {
    kind: "append-request",
    ...header,
    previousIndex: 7,
    previousTerm: 1,
    commit: 6,
    entries: [
      { kind: "noop", index: 8, term: 2 },
      { kind: "command", index: 9, term: 2, command: data },
      { kind: "configuration", index: 10, term: 2, configuration },
    ],
  },
  { kind: "append-response", ...header, index: 9, hint: null, committed: position, isForked: true },
  {
    kind: "heartbeat-request",
    ...header,
    commit: 6,
    readContext: 1,
    sentMs: 3,
    electionMs: 900,
    isForked: false,
    pauseMs: 1_000,
  },
  { kind: "heartbeat-response", ...header, readContext: 1, sentMs: 3, isResting: true },
  { kind: "timeout-now", ...header },
  { kind: "snapshot-request", ...header, baseIndex: 7, baseTerm: 1 },
]);

pin("reads", READ_REQUEST, [
  {
    level: "none",
    request: { kind: "query", json: "[]", format: { associative: true, blobArray: false, pretty: false } },
  },
  { level: "weak", request: { kind: "tables" } },
  { level: "linearizable", request: { kind: "revision", space: "kv" } },
  { level: "strong", request: { kind: "get-object", key } },
  {
    level: "none",
    request: {
      kind: "watch",
      space: "objects",
      range: { key: data, rangeEnd: Buffer.alloc(0) },
      from: 1,
      waitMs: 2,
    },
  },
  {
    level: "none",
    request: {
      kind: "list-objects",
      range: { kind: "k", namespace: null, after: { namespace: "ns", name: "n" } },
      limit: 9,
    },
  },
  { level: "none", request: { kind: "kv-range", request: data, pageBytes: 9 } },
  { level: "none", request: { kind: "kv-hash", at: 1, from: data, hash: 2 } },
  { level: "none", request: { kind: "kv-leases", id: -1 } },
]);
pin("snapshot requests", OPEN_REQUEST, [{ clusterId: "c", minIndex: 7, base: position }]);
pin("snapshot manifests", OPEN_RESPONSE, [{ id: "1", manifest }]);
pin("chunk requests", CHUNK_REQUEST, [{ id: "1", name: "state.db", offset: 2, length: 3 }]);
pin("member reports", MEMBER_REPORT, [
  {
    member: "m",
    term: 1,
    epoch: 2,
    sentMs: 3,
    replicaSinceMs: 4,
    disk: "ok",
    isStuck: false,
    isBehind: true,
    isIntact: false,
    digests: [{ index: 5, hash: data }],
  },
]);
pin("verdicts", VERDICT, ["same", "differs", "unknown"]);
pin("key records", KEY_RECORD_BODY, [
  {
    clusterId: "c",
    keys: [{ number: 1, id: "i", wrapped: new Map([["n", data]]) }],
    inUse: 1,
    nodes: new Map([["n", data]]),
    revoked: ["x"],
    isDue: true,
  },
]);

t.test("decodeMessage() rejects a configuration with an invalid member ID", async (t) => {
  const decode = (voter: string) =>
    decodeMessage(RAW.encode([4, "00000001", "00000002", 1, 0, 0, 0, [[2, 1, [[voter], [], []]]]]), A, B);
  t.match(decode(from), { entries: [{ index: 1, configuration: { voters: [from] } }] });
  t.throws(() => decode("b"), MALFORMED);
});

t.test("a snapshot manifest is rejected if its receiver could not continue from it", async (t) => {
  for (const fault of [
    { configuration: { index: position.index + 1, bytes: record } },
    { configuration: { index: position.index, bytes: data } },
    { files: files.slice(1) },
    { files: files.map((file) => ({ ...file, name: "app.db" as const })) },
  ])
    t.throws(() => OPEN_RESPONSE.encode({ id: "1", manifest: { ...manifest, ...fault } }), MALFORMED);
});

t.test("memberIdOf() accepts only what nodeIdOf() can parse", async (t) => {
  t.equal(nodeIdOf(from), A);
  t.throws(() => memberIdOf("short", "00000001"), { code: "malformed-message" });
});
