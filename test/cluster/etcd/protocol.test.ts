import { t } from "tap";
import {
  COMPACTION_REQUEST,
  DELETE_RANGE_REQUEST,
  KV_EVENT,
  TXN_REQUEST,
  TXN_RESPONSE,
  type TxnRequest,
} from "../../../agent/core/store/data/kv-messages.ts";
import {
  AUTH_STATUS_RESPONSE,
  HEALTH_RESPONSE,
  WATCH_REQUEST,
} from "../../../agent/services/etcd/messages.ts";
import {
  below,
  createRequest,
  PROGRESS_REQUEST,
  repeat,
  responsesOf,
  revisionOf,
  untilEvents,
} from "../../harness/etcd/etcd-client.ts";
import { startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";

t.test("the etcd API, message by message", async (t) => {
  const { cluster, agents, portOf, connect } = await startEtcdCluster(t);
  const [first, second, third] = agents;
  const client = connect(t, first);
  const txn = async (request: object) =>
    TXN_RESPONSE.decode(await client.call("KV/Txn", TXN_REQUEST.encode(request as TxnRequest)));
  const health = async () => HEALTH_RESPONSE.decode(await client.call("/grpc.health.v1.Health/Check")).status;
  // Start these watches now, so that their five seconds pass during the other tests.
  const far = await client.watch({ ...below("quiet"), progressNotify: true, startRevision: 2n ** 63n - 1n });
  const quiet = await client.watch({ ...below("quiet"), progressNotify: true });

  await t.test("k3s's startup requests: one of three servers creates the bootstrap key", async (t) => {
    const key = Buffer.from("/bootstrap/0123456789ab");
    const list = () =>
      connect(t, third).range({ key: Buffer.from("/bootstrap"), rangeEnd: Buffer.from("/bootstraq") });
    const ifAt = (modRevision: number, operation: object) =>
      txn({
        compare: [{ key, target: 2, modRevision }],
        success: [operation],
        failure: [{ range: { key } }],
      });
    t.strictSame((await list()).kvs, []);
    const tries = await repeat(3, 3, () => ifAt(0, { put: { key } }));
    t.strictSame(tries.map(({ succeeded }) => succeeded).sort(), [false, false, true]);
    t.match(await list(), { count: 1, kvs: [{ modRevision: 2 }] }, "the first write has revision 2");
    t.ok((await ifAt(2, { put: { key, value: Buffer.from("certificates") } })).succeeded);
    t.equal(String((await list()).kvs[0]?.value), "certificates");
    t.match(await ifAt(2, { deleteRange: { key } }), {
      succeeded: false,
      responses: [{ range: { kvs: [{ modRevision: 3 }] } }],
    });
    t.ok((await ifAt(3, { deleteRange: { key } })).succeeded);
  });

  await t.test("errors use etcd's wording", async (t) => {
    await t.rejects(client.put(""), /^3 etcdserver: key is not provided/);
    await t.rejects(client.put("a", "x".repeat(3_000_000)), /^3 etcdserver: request is too large/);
    await t.rejects(client.put("a", "", 7), /^5 etcdserver: requested lease not found/);
    await t.rejects(client.range({ ...below("a"), revision: 1e9 }), /^11 .* is a future revision/);
    await t.rejects(client.call("KV/RangeStream"), /^12 /);
    const txnOf = (length: number) => {
      const keys = Array.from({ length }, (_, nth) => Buffer.from(`many/${nth}`));
      const puts = keys.map((key) => ({ put: { key, value: key, prevKv: true } }));
      return txn({
        compare: keys.map((key) => ({ key, result: 1, target: 2, modRevision: 1 })),
        success: puts,
        failure: puts,
      });
    };
    await t.resolves(txnOf(128));
    await t.rejects(txnOf(129), /^3 etcdserver: too many operations/);
  });

  await t.test("authentication is off, and the node is healthy", async (t) => {
    t.strictSame(AUTH_STATUS_RESPONSE.decode(await client.call("Auth/AuthStatus")), { enabled: false });
    t.equal(await health(), 1);
  });

  await t.test("a client that ends its side of a watch still gets events", async (t) => {
    const watch = await client.watch(below("half"));
    watch.stream.end();
    const revision = await client.put("half/a");
    t.strictSame(await untilEvents(watch, 1), [revision]);
  });

  await t.test("a watch from a future revision waits for it", async (t) => {
    const startRevision = (await client.put("future/a")) + 3;
    const watch = await client.watch({ ...below("future"), startRevision });
    await repeat(4, 1, () => client.put("future/a"));
    t.strictSame(await untilEvents(watch, 2), [startRevision, startRevision + 1]);
  });

  await t.test("a watch that is refused or canceled leaves the others of its stream alone", async (t) => {
    const keys = below("shared");
    const watch = await client.watch({ ...keys, watchId: 7, filters: [0], prevKv: true });
    for (const request of [{ watchId: 7 }, { startRevision: -5 }, { rangeEnd: keys.key }, { watchId: 8 }])
      watch.send(createRequest({ ...keys, ...request }));
    watch.send(WATCH_REQUEST.encode({ cancel: { watchId: 8 } }));
    await watch.untilMessages(6);
    await repeat(2, 1, (nth) => client.put(`shared/${nth}`, "old"));
    await client.call("KV/DeleteRange", DELETE_RANGE_REQUEST.encode(keys));
    await watch.untilMessages(7);
    const responses = responsesOf(watch);
    t.match(responses.slice(1), [
      ...[/duplicate/, /compacted/, /range is empty/].map((cancelReason) => ({
        watchId: -1,
        canceled: true,
        cancelReason,
      })),
      { watchId: 8, created: true },
      { watchId: 8, canceled: true },
      { watchId: 7 },
    ]);
    t.strictSame(
      responses[6]?.events.map((event) => String(KV_EVENT.decode(event).prevKv?.value)),
      ["old", "old"],
      "no puts, and one revision in one message",
    );
  });

  await t.test("compaction cancels a watch that lags behind it, but not an idle one", async (t) => {
    const idle = await client.watch(below("idle"));
    const [startRevision = 0, , revision = 0] = await repeat(3, 1, () => client.put("old/a"));
    await client.call("KV/Compact", COMPACTION_REQUEST.encode({ revision }));
    await client.range(below("old"));
    const late = await client.watch({ ...below("old"), startRevision });
    idle.send(PROGRESS_REQUEST);
    await Promise.all([late.untilMessages(2), idle.untilMessages(2)]);
    t.match(responsesOf(late), [
      { created: true, canceled: false },
      { canceled: true, compactRevision: revision },
    ]);
    t.match(responsesOf(idle)[1], { watchId: -1, canceled: false, header: { revision } });
  });

  await t.test("a clean stop ends streams with a status that clients retry", async (t) => {
    const watch = await connect(t, third).watch(below("a"));
    t.equal(await third.stop(), 0);
    t.equal(await watch.ended, "14 etcdserver: server stopped");
  });

  await t.test("without a leader, only the streams that require one end", async (t) => {
    const patient = await client.watch(below("led"));
    const needy = await client.watch(below("led"), { hasleader: "true" });
    await second.kill();
    const probe = async (query: string) =>
      (await fetch(`http://127.0.0.1:${portOf(first)}/health${query}`)).status;
    t.strictSame(await Promise.all([health(), probe(""), probe("?serializable=true")]), [2, 503, 200]);
    t.equal(await needy.ended, "14 etcdserver: no leader");
    t.equal(
      await client.open("Lease/LeaseKeepAlive", { hasleader: "true" }).ended,
      "14 etcdserver: no leader",
    );
    second.start();
    await cluster.untilLed();
    const startRevision = await client.put("led/a");
    const again = await client.watch({ ...below("led"), startRevision }, { hasleader: "true" });
    for (const watch of [patient, again]) t.strictSame(await untilEvents(watch, 1), [startRevision]);
  });

  await t.test("progress_notify never reports a future revision", async (t) => {
    await quiet.untilMessages(2);
    const present = revisionOf(await client.range(below("quiet")));
    t.ok(responsesOf(quiet).every((response) => !response.canceled && revisionOf(response) <= present));
    far.send(PROGRESS_REQUEST);
    far.send(createRequest(below("quiet")));
    await far.untilMessages(2);
    t.strictSame(
      responsesOf(far).map(({ created }) => created),
      [true, true],
    );
  });
});
