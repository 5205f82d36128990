import { once } from "node:events";
import { join } from "node:path";
import { type Test, t } from "tap";
import {
  LEASE_GRANT_REQUEST,
  RANGE_REQUEST,
  RANGE_RESPONSE,
  type RangeResponse,
  TXN_REQUEST,
} from "../../../agent/core/store/data/kv-messages.ts";
import { LEASE_LEASES_RESPONSE } from "../../../agent/services/etcd/messages.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import {
  below,
  createRequest,
  EtcdClient,
  frame,
  PROGRESS_REQUEST,
  repeat,
  responsesOf,
  revisionOf,
  revisionsIn,
  untilEvents,
} from "../../harness/etcd/etcd-client.ts";
import { keepsItsLeader, LONG_ELECTION_TIMEOUT, startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { parameter } from "../../harness/parameter.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const WRITES = parameter("WRITES", 100);
/** Each value is 500 KB. Even the short test run exceeds the 10 MB that Node allows a connection by default. */
const LARGE_VALUES = parameter("LARGE_VALUES", 24);
const LEASES = parameter("LEASES", 600);
/** Long enough to grant all of them. */
const LEASES_END_MS = parameter("LEASES_END_MS", 1_500);

t.test("known problems of other stores under Kubernetes", async (t) => {
  const { cluster, agents, connect } = await startEtcdCluster(t, LONG_ELECTION_TIMEOUT);
  const leader = await cluster.untilLed();
  const follower = agents.find((agent) => agent !== leader) ?? leader;
  const writer = connect(t, leader);
  const reader = connect(t, follower);

  await t.test("a list that reports revision R has the write at R, and a watch has no gap", async (t) => {
    const clients = agents.map((agent) => connect(t, agent));
    const watches = await Promise.all(clients.map((client) => client.watch(below("list"))));
    const before = await writer.put("before");
    const seen = await repeat(WRITES, 8, async (nth) => {
      const written = await (clients[nth % 3] ?? writer).put(`list/${nth}`);
      const serializable = nth % 2 === 0;
      const list = await reader.range({ ...below("list"), limit: 1, serializable });
      // This watch switches from history to live changes while writes continue.
      if (nth === WRITES / 2) watches.push(await reader.watch({ ...below("list"), startRevision: before }));
      return { written, serializable, listed: revisionOf(list), count: list.count };
    });
    t.strictSame(
      seen.filter(({ listed, count }) => count !== Math.max(0, listed - before)),
      [],
    );
    t.strictSame(
      seen.filter(({ listed, written, serializable }) => !serializable && listed < written),
      [],
    );
    const dense = seen.map((_, nth) => before + 1 + nth);
    t.strictSame(
      seen.map(({ written }) => written).sort((a, b) => a - b),
      dense,
      "each write has the next revision",
    );
    for (const watch of watches) t.strictSame(await untilEvents(watch, WRITES), dense);
  });

  const checkProgress = async (t: Test, client: EtcdClient): Promise<void> => {
    const write = (nth: number) =>
      writer.put(`progress/${nth % 2}/a`, "x".repeat(nth % 3 === 0 ? 40_000 : 10));
    // The watches begin many pages behind, and catch up while more is written.
    const earlier = await repeat(WRITES / 2, 8, write);
    const startRevision = Math.min(...earlier);
    const watch = client.open("Watch/Watch");
    for (const folder of ["0", "1", "quiet"])
      watch.send(createRequest({ ...below(`progress/${folder}`), startRevision }));
    const later = await repeat(WRITES / 2, 8, (nth) => {
      watch.send(PROGRESS_REQUEST);
      return write(nth);
    });
    const written = [...earlier, ...later];
    await until(
      "a progress answer",
      DEADLINE_MS,
      async () => responsesOf(watch).find(({ watchId }) => watchId === -1) ?? null,
    );
    t.equal((await untilEvents(watch, WRITES)).length, WRITES);
    let events = 0;
    const answers = responsesOf(watch).flatMap((response) => {
      events += revisionsIn(response).length;
      const due = written.filter((revision) => revision <= revisionOf(response)).length;
      return response.watchId === -1 ? [{ events, due }] : [];
    });
    t.strictSame(
      answers.filter(({ events, due }) => events !== due),
      [],
    );
  };
  await t.test("a progress response neither overtakes an event nor lags behind one", (t) =>
    checkProgress(t, reader),
  );

  await t.test("the same holds on a node without a replica", async (t) => {
    const [http = 0, mqtt = 0, etcd] = await freePorts(3);
    const { broker } = (await leader.status()).node;
    const args = ["--voter", "never", "--peer", String(broker), "--etcd", `127.0.0.1:${etcd}`];
    const spare = new AgentProcess({
      name: "spare",
      directory: join(cluster.directory, "spare"),
      http,
      mqtt,
      args,
    });
    spare.start();
    t.teardown(() => spare.kill());
    await spare.untilStatus(
      "it serves",
      ({ raft, unready }) => raft.role === "spare" && unready.store === null,
    );
    await checkProgress(t, new EtcdClient(`http://127.0.0.1:${etcd}`));
  });

  await t.test("a client that does not read blocks no other client, and misses nothing", async (t) => {
    const stuck = await reader.watch(below("large"));
    const lively = await reader.watch(below("large"));
    stuck.stream.pause();
    const written = await repeat(LARGE_VALUES, 1, (nth) => writer.put(`large/${nth}`, "x".repeat(500_000)));
    t.strictSame(await untilEvents(lively, LARGE_VALUES), written, "on the same connection");
    stuck.stream.resume();
    t.strictSame(await untilEvents(stuck, LARGE_VALUES), written);
  });

  await t.test("a burst of lists does not disconnect a client that is slow to read them", async (t) => {
    const request = frame(RANGE_REQUEST.encode({ ...below("large"), limit: 4 }));
    const lists = Array.from({ length: 64 }, () => reader.open("KV/Range"));
    for (const { stream } of lists) stream.pause().end(request);
    // A list that the server holds back gets its response when it times out.
    await Promise.all(lists.map(({ stream, ended }) => Promise.race([once(stream, "response"), ended])));
    for (const { stream } of lists) stream.resume();
    const outcomes = new Set(await Promise.all(lists.map(({ ended }) => ended)));
    t.strictSame([...outcomes].sort(), ["0", "14 etcdserver: request timed out"]);
    t.equal((await reader.range(below("large"))).kvs.length, LARGE_VALUES, "the next list succeeds");
  });

  await t.test(`a list of ${LARGE_VALUES / 2} MB alongside 57 watches`, async (t) => {
    const watches = await repeat(57, 57, (nth) => reader.watch(below(`kind/${nth}`)));
    const list = reader.open("KV/Range");
    list.stream.pause().end(frame(RANGE_REQUEST.encode(below("large"))));
    await once(list.stream, "response");
    const written = await repeat(57, 8, async (nth) => [await reader.put(`kind/${nth}/a`)]);
    t.strictSame(
      await Promise.all(watches.map((watch) => untilEvents(watch, 1))),
      written,
      "while the list is on its way",
    );
    const startMs = performance.now();
    watches[0]?.send(PROGRESS_REQUEST);
    await watches[0]?.untilMessages(3);
    reportTime(t, 100, performance.now() - startMs, "a progress answer");
    list.stream.resume();
    t.equal(await list.ended, "0");
    t.equal(RANGE_RESPONSE.decode(Buffer.concat(list.messages)).kvs.length, LARGE_VALUES);
  });

  await t.test(
    "a large list respects its limit, and one that is too large continues with `more`",
    async (t) => {
      const keysOf = ({ kvs }: RangeResponse): string[] => kvs.map(({ key }) => String(Buffer.from(key)));
      await repeat(parameter("PAGED_VALUES", 12), 1, (nth) =>
        writer.put(`large/more/${nth}`, "x".repeat(1_400_000)),
      );
      const all = keysOf(await reader.range({ ...below("large"), keysOnly: true }));
      const some = await reader.range({ ...below("large"), limit: 11 });
      t.strictSame([keysOf(some), some.more, some.count], [all.slice(0, 11), true, all.length]);
      const pages: string[][] = [];
      for (let { key } = below("large"), more = true; more;) {
        const page = await reader.range({ ...below("large"), key, limit: 10_000 });
        pages.push(keysOf(page));
        key = Buffer.from(`${keysOf(page).at(-1)}\0`);
        more = page.more;
      }
      t.ok(pages.length > 1);
      t.strictSame(pages.flat(), all);
      const greedy = TXN_REQUEST.encode({ success: [{ range: below("large") } as never] });
      await t.rejects(reader.call("KV/Txn", greedy), /use smaller ranges/);
    },
  );

  await t.test(`${LEASES} leases that expire at once do not stall heartbeats`, async (t) => {
    const deletes = await reader.watch({ ...below("event"), filters: [0] });
    const endMs = performance.now() + LEASES_END_MS;
    const attach = async (id: number): Promise<unknown> => {
      const ttl = Math.max(1, Math.round((endMs - performance.now()) / 1_000));
      await writer.call("Lease/LeaseGrant", LEASE_GRANT_REQUEST.encode({ id, ttl }));
      return writer.put(`event/${id}`, "", id).catch((error: Error) => {
        // On a busy machine, the lease may already have expired.
        if (!error.message.includes("lease not found")) throw error;
        return attach(id + LEASES);
      });
    };
    await repeat(LEASES, 64, (nth) => attach(nth + 1));
    await keepsItsLeader(t, cluster, () =>
      until("all keys are gone", DEADLINE_MS, async () => {
        await reader.put("meanwhile");
        return (await reader.range({ ...below("event"), countOnly: true })).count === 0 || null;
      }),
    );
    t.equal((await untilEvents(deletes, LEASES)).length, LEASES);
    t.strictSame(LEASE_LEASES_RESPONSE.decode(await reader.call("Lease/LeaseLeases")).leases, []);
  });

  await t.test("after the leader is lost, clients of the other nodes keep their connections", async (t) => {
    const watch = await reader.watch(below("loss"));
    const before = await reader.put("loss/a");
    await leader.kill();
    t.equal(await reader.put("loss/a"), before + 1);
    t.strictSame(await untilEvents(watch, 2), [before, before + 1]);
  });
});
