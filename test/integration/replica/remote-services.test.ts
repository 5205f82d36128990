import { setMaxListeners } from "node:events";
import { t } from "tap";
import { LeaderClient, type LeaderTracker } from "../../../agent/core/datastore/client/leader-client.ts";
import { RemoteDatastore } from "../../../agent/core/datastore/client/remote-datastore.ts";
import { READ as READ_METHOD, serveReads } from "../../../agent/core/datastore/client/serve-reads.ts";
import type { ObjectChanges } from "../../../agent/core/datastore/objects-service.ts";
import { createServices } from "../../../agent/core/datastore/services/services.ts";
import { READ_LEVELS } from "../../../agent/core/datastore/sql-service.ts";
import {
  DELETE_RANGE_REQUEST,
  PUT_REQUEST,
  RANGE_REQUEST,
} from "../../../agent/core/store/data/kv-messages.ts";
import type { SqlStatement } from "../../../agent/core/store/data/types.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import { RAW } from "../../harness/raw-cbor.ts";
import { runQuery } from "../../harness/store/query.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { scopeFor } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Tests a spare without a replica, together with three nodes that have one. */

const OPTIONS = { transaction: false, timeoutMs: DEADLINE_MS } as const;
const READ = { level: "linearizable", timeoutMs: DEADLINE_MS } as const;
const sqlOf = (sql: string, ...parameters: readonly number[]): readonly SqlStatement[] => [
  { sql, parameters },
];

const trio = await ServiceTrio.start(t);
const transport = trio.network.transportOf("d".repeat(32));
/** These nodes claim that they have no replica either. */
const empty = new Set<string>();
for (const { nodeId, datastore } of trio.nodes) {
  const isMember = (): boolean => !empty.has(nodeId);
  t.teardown(serveReads({ transport: trio.network.transportOf(nodeId), datastore, isMember, clock }));
}
// The spare learns the leader from one of the members.
const { leadership } = trio.get(1).replica;
const leaders: LeaderTracker = {
  isLeader: false,
  get current() {
    return leadership.current;
  },
  wait: (isMet, timeoutMs) => leadership.wait(isMet, timeoutMs),
  onChange: (listener) => leadership.onChange(listener),
};
const leader = new LeaderClient({ leaders, proposer: null, transport, scope: scopeFor(t, clock), clock });
let holders = trio.nodes.map(({ nodeId }) => ({ nodeId, isSound: true }));
const parts = { leader, holders: () => holders, transport, clock };
const { sql, objects, kv } = createServices(new RemoteDatastore(parts), clock);

const asked = (method: string): number => trio.network.delivered.get(method) ?? 0;

t.test("a spare applies a write once even if the response is lost, and reads at every level", async (t) => {
  await sql.execute(sqlOf("CREATE TABLE kept (id, big)"), OPTIONS);
  const session = { id: await sql.openSession(OPTIONS), sequence: 1 };
  trio.network.answersToDrop.add("command/propose");
  const insert = sqlOf("INSERT INTO kept (id) VALUES (?)", 1);
  t.match(await sql.execute(insert, { ...OPTIONS, session }), [{ kind: "changed", rowsAffected: 1 }]);
  t.match(await sql.execute(insert, { ...OPTIONS, session }), [{ kind: "changed", rowsAffected: 1 }]);
  for (const level of READ_LEVELS.filter((level) => level !== "none"))
    t.match(await runQuery(sql, sqlOf("SELECT count(*) FROM kept"), { ...READ, level }), [{ values: [[1]] }]);
  t.match(await runQuery(sql, sqlOf("SELECT 1, 2.5, 'a', x'01', NULL"), { ...READ, level: "none" }), [
    { kind: "rows", values: [[1, 2.5, "a", new Uint8Array([1]), null]] },
  ]);
  t.match(await runQuery(sql, sqlOf("SELECT * FROM missing"), READ), [{ kind: "error", message: /missing/ }]);
  t.match(await sql.execute(sqlOf("BEGIN"), OPTIONS), [{ kind: "error" }], "it was rejected locally");
});

t.test("a read fails over to another node", async (t) => {
  const [first, second] = trio.nodes;
  if (first === undefined || second === undefined) throw new Error("three nodes");
  empty.add(first.nodeId);
  t.match(await runQuery(sql, sqlOf("SELECT 1"), READ), [{ values: [[1]] }], "it has no data");
  empty.clear();
  trio.network.answersToDrop.add(READ_METHOD);
  t.match(await runQuery(sql, sqlOf("SELECT 2"), READ), [{ values: [[2]] }], "its response was lost");
  const all = holders;
  holders = [{ nodeId: "e".repeat(32), isSound: false }, ...all];
  const before = asked(READ_METHOD);
  t.match(await runQuery(sql, sqlOf("SELECT 3"), READ), [{ values: [[3]] }]);
  t.equal(asked(READ_METHOD), before + 1, "an unhealthy node is tried last");
  holders = [];
  await t.rejects(runQuery(sql, [{ sql: "SELECT 1", parameters: [] }], { ...READ, timeoutMs: 50 }), {
    code: "not-serving",
    message: /is reachable/,
  });
  holders = all;
  for (const { nodeId } of all) empty.add(nodeId);
  await t.rejects(runQuery(sql, [{ sql: "SELECT 1", parameters: [] }], { ...READ, timeoutMs: 1_000 }), {
    code: "not-serving",
    message: /no replica/,
  });
  empty.clear();
});

t.test("concurrent reads are spread across the nodes", async (t) => {
  const responsive = new Set<string>();
  const asking = {
    ...transport,
    request: (toNode: string, ...rest: [string, Uint8Array, never]) => {
      responsive.add(toNode);
      return transport.request(toNode, ...rest);
    },
  };
  const reader = createServices(
    new RemoteDatastore({ ...parts, transport: asking as typeof transport }),
    clock,
  ).sql;
  await Promise.all([1, 2, 3].map((n) => runQuery(reader, sqlOf("SELECT ?", n), READ)));
  t.equal(responsive.size, 3);
});

t.test(
  "a small result arrives as text, and a large one as rows, since its text might exceed a bus message",
  async (t) => {
    const format = { associative: true, blobArray: false, pretty: false };
    const read = (text: string) => sql.query({ json: JSON.stringify([text]), format }, READ);
    t.equal(await read("SELECT 1 AS a"), '{"results":[{"types":{"a":"integer"},"rows":[{"a":1}]}]}');
    t.match(await read("SELECT printf('%.*c', 3000000, char(1)) AS a"), [{ kind: "rows", columns: ["a"] }]);
    await t.rejects(sql.query({ json: "{", format }, READ), { code: "malformed-json" });
  },
);

t.test("an invalid request fails immediately", async (t) => {
  const before = asked(READ_METHOD);
  await t.rejects(runQuery(sql, sqlOf("SELECT zeroblob(9000000)"), READ), { code: "result-too-large" });
  t.equal(asked(READ_METHOD), before + 1);
});

t.test("objects can be written, listed, and watched across nodes without a gap", async (t) => {
  const key = { kind: "note", namespace: "", name: "a" };
  const put = async (text: string): Promise<number> =>
    (await objects.write([{ kind: "put", key, body: Buffer.from(text), revision: null }], OPTIONS)).revision;
  const from = await put("one");
  t.match(await objects.get(key, READ), { object: { ...key, revision: from, body: Buffer.from("one") } });
  t.equal((await objects.get({ ...key, name: "b" }, READ)).object, null);
  t.match(await objects.list({ kind: "note", limit: 10, ...READ }), { objects: [key], isComplete: true });
  const behind = { after: { namespace: "", name: "a" }, namespace: "" };
  const rest = await objects.list({ kind: "note", limit: 10, ...behind, ...READ });
  t.strictSame(rest.objects, [], "nothing follows the only object");

  t.equal(await objects.watchFrom({ from, timeoutMs: DEADLINE_MS }), from);
  await t.rejects(objects.watchFrom({ from: from + 1_000_000, timeoutMs: DEADLINE_MS }), {
    code: "revision-unknown",
  });
  const abort = new AbortController();
  const next = (after: number, waitMs = DEADLINE_MS): Promise<ObjectChanges> =>
    objects.changes({ after, filter: { kind: "note" }, waitMs, signal: abort.signal });
  const coming = next(from);
  const second = await put("two");
  t.match(await coming, { revision: second, changes: [{ revision: second, events: [{ type: "put" }] }] });
  await objects.write([{ kind: "delete", key, revision: second }], OPTIONS);
  // Fetch each page from a different node.
  let place = from;
  const seen: string[] = [];
  while (seen.length < 2) {
    holders = [...holders.slice(1), ...holders.slice(0, 1)];
    const { changes, revision } = await next(place);
    seen.push(...changes.flatMap(({ events }) => events.map(({ type }) => type)));
    place = revision;
  }
  t.strictSame(seen, ["put", "delete"]);

  const before = asked(READ_METHOD);
  const waiting = [next(place), next(place), next(place)];
  await until("the request arrives", DEADLINE_MS, async () => (asked(READ_METHOD) > before ? true : null));
  const third = await put("three");
  for (const { revision } of await Promise.all(waiting)) t.equal(revision, third);
  t.equal(asked(READ_METHOD), before + 1, "watches at the same revision share one request");

  const left = next(third);
  abort.abort();
  t.strictSame(await left, { changes: [], revision: third }, "its client has left");
  t.strictSame(await next(third), { changes: [], revision: third });
});

// Many watches share one signal here.
setMaxListeners(0);

const NO_BYTES = new Uint8Array(0);
const putKey = (key: string) => kv.write("put", PUT_REQUEST.encode({ key: Buffer.from(key) }), OPTIONS);

t.test("a spare serves far more watches than the other nodes have slots for", async (t) => {
  const { signal } = new AbortController();
  const first = (await kv.revision(READ)) + 1;
  const keys = Array.from({ length: 1_000 }, (_, nth) => `key ${nth}`);
  const watches = keys.map(async (key) => {
    const range = { key: Buffer.from(key), rangeEnd: Buffer.from("z") };
    for (let revision = first; ;) {
      const page = await kv.changes({ range, revision, waitMs: DEADLINE_MS, signal });
      if (page.changes.length > 0) return page.changes.map((change) => Buffer.from(change.key)).join();
      revision = page.revision + 1;
    }
  });
  const before = asked(READ_METHOD);
  await putKey("a key of nobody");
  await putKey("x");
  t.strictSame(new Set(await Promise.all(watches)), new Set(["x"]));
  t.ok(asked(READ_METHOD) - before < 100, "they share their requests");
});

t.test("watches at many different revisions do not delay a spare's other watches", async (t) => {
  const leaving = new AbortController();
  const { signal } = leaving;
  const first = (await kv.revision(READ)) + 1;
  const watch = (key: string, revision: number) =>
    kv.changes({ range: { key: Buffer.from(key), rangeEnd: NO_BYTES }, revision, waitMs: 9_000, signal });
  const idle = Array.from({ length: 100 }, (_, nth) => watch("later", first + 1_000 - nth));
  const busy = watch("now", first);
  await putKey("now");
  const winner = await Promise.race([
    busy.then(() => "the event"),
    ...idle.map((each) => each.then(() => "idle")),
  ]);
  t.equal(winner, "the event");
  t.match(await busy, { changes: [{ revision: first }] });
  leaving.abort();
  t.match(await idle[99], { changes: { length: 0 }, revision: first + 900 }, "each keeps its position");
});

t.test(
  "a page of keys is not interrupted at a short deadline, which would restart the store's worker",
  async (t) => {
    const { kv } = trio.get(0);
    const value = new Uint8Array(1_000_000);
    for (const key of ["page 1", "page 2"])
      await kv.write("put", PUT_REQUEST.encode({ key: Buffer.from(key), value }), OPTIONS);
    const request = RANGE_REQUEST.encode({ key: Buffer.from("page "), rangeEnd: Buffer.from("page!") });
    await t.resolves(kv.read({ kind: "kv-range", request }, { level: "none", timeoutMs: 1 }));
  },
);

t.test("a node rejects remote reads that are malformed or local-only", async (t) => {
  const { signal } = new AbortController();
  // An unknown kind, then a revision of an unknown space, an object without a key, and a lease ID that is text.
  for (const request of [["files"], [99], [2, 9], [4, null], [8, "1"], null]) {
    const body = RAW.encode([0, request]);
    const answer = transport.request(trio.get(0).nodeId, READ_METHOD, body, { ...READ, signal });
    await t.rejects(answer, { code: "malformed-message" });
  }
});

t.test("a revision too large for the bus ends the watches of its own keys only", async (t) => {
  const { signal } = new AbortController();
  const value = new Uint8Array(1_400_000);
  for (let nth = 0; nth < 10; nth++)
    await trio
      .get(0)
      .kv.write("put", PUT_REQUEST.encode({ key: Buffer.from(`large ${nth}`), value }), OPTIONS);
  const large = { key: Buffer.from("large "), rangeEnd: Buffer.from("large!") };
  const { revision } = await kv.write("delete-range", DELETE_RANGE_REQUEST.encode(large), OPTIONS);
  for (const node of trio.nodes) await node.kv.revision(READ);
  const others = Array.from({ length: 30 }, (_, nth) => ({ key: Buffer.from(`${nth}`), rangeEnd: NO_BYTES }));
  const pages = await Promise.all(
    [...others, large].map((range) => kv.changes({ range, revision, waitMs: 0, signal })),
  );
  t.strictSame(
    pages.map(({ compactedRevision }) => compactedRevision),
    [...others.map(() => null), revision + 1],
  );
});
