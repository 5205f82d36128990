import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { connect as connectTcp } from "node:net";
import { setTimeout as delay } from "node:timers/promises";
import { type Test, t } from "tap";
import {
  PUT_REQUEST,
  RANGE_REQUEST,
  TXN_REQUEST,
  type TxnRequest,
} from "../../../agent/core/store/data/kv-messages.ts";
import {
  below,
  type Call,
  createRequest,
  frame,
  PROGRESS_REQUEST,
  repeat,
  responsesOf,
  untilEvents,
} from "../../harness/etcd/etcd-client.ts";
import { keepsItsLeader, LONG_ELECTION_TIMEOUT, startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";
import { Garbage } from "../../harness/etcd/garbage.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const ROUNDS = parameter("ROUNDS", 100);
const PING_WAIT_MS = parameter("PING_WAIT_MS", 0);
/** The lowest key. A corrupted range may cover any other key, and its deletion may still be on its way after the attack. */
const HONEST_KEY = "\0";
const MEGABYTE = "x".repeat(1_000_000);
/** `MemoryMax` of the service. */
const MEMORY_MIB_MAX = 600;

t.test("hostile clients of the leader's etcd API", async (t) => {
  const { cluster, portOf, connect } = await startEtcdCluster(t, LONG_ELECTION_TIMEOUT);
  const leader = await cluster.untilLed();
  const garbage = new Garbage(SEED);
  const honest = connect(t, leader);
  /** The attacker's connections are still open during the checks. */
  const survives = (name: string, attack: (t: Test) => Promise<unknown>) =>
    t.test(name, async (t) => {
      // Resets VmHWM (proc(5)).
      writeFileSync(`/proc/${leader.pid}/clear_refs`, "5");
      await keepsItsLeader(t, cluster, () => attack(t));
      await honest.put(HONEST_KEY, name);
      t.equal(
        String((await honest.range({ key: Buffer.from(HONEST_KEY) })).kvs[0]?.value),
        name,
        "others are served",
      );
      const peakMib =
        Number(/VmHWM:\s*(\d+)/.exec(readFileSync(`/proc/${leader.pid}/status`, "utf8"))?.[1]) >> 10;
      t.comment(`at most ${peakMib} MiB`);
      t.ok(peakMib < MEMORY_MIB_MAX, "memory is bounded");
    });

  await survives("garbage frames", async () => {
    const openFiles = (): number => readdirSync(`/proc/${leader.pid}/fd`).length;
    const before = openFiles();
    await repeat(ROUNDS, 8, (nth) => {
      const socket = connectTcp(portOf(leader), "127.0.0.1");
      socket.on("error", () => socket.destroy());
      socket.write(garbage.connection());
      socket.resume().setTimeout(30, () => (nth % 2 === 0 ? socket.destroy() : socket.resetAndDestroy()));
      return new Promise((resolve) => socket.on("close", resolve));
    });
    // Some dead connections are only detected by a ping, after more than a minute.
    if (PING_WAIT_MS > 0)
      await until("no socket is left", PING_WAIT_MS, async () => openFiles() < before + 10 || null);
  });

  await survives("corrupt messages", async (t) => {
    const client = connect(t, leader);
    const statuses = await repeat(3 * ROUNDS, 16, async () => {
      const { method, message } = garbage.request();
      const call = client.open(method);
      call.send(message);
      // These bytes cannot start a message, so they end the stream.
      call.stream.end(Buffer.alloc(5, 0xff));
      return Number.parseInt(await call.ended, 10);
    });
    t.ok(statuses.includes(0) && statuses.includes(3), "some are accepted, some rejected");
    t.strictSame(
      statuses.filter((status) => ![0, 3, 5, 9, 11, 12].includes(status)),
      [],
    );
  });

  await survives("requests that are costly to decode and to check", async (t) => {
    const client = connect(t, leader);
    const many = <T>(make: (nth: number) => T): T[] => Array.from({ length: 128 }, (_, nth) => make(nth));
    const success = many((outer) => ({
      txn: {
        success: many((inner) => ({ [inner % 2 ? "put" : "deleteRange"]: { key: Buffer.of(outer, inner) } })),
      },
    }));
    const emptyCompares = Buffer.alloc(1_500_000, "0a00", "hex");
    await t.rejects(
      client.call("KV/Txn", TXN_REQUEST.encode({ success } as unknown as TxnRequest)),
      /too many fields/,
    );
    for (const method of ["KV/Txn", "KV/Range"])
      await t.rejects(client.call(method, emptyCompares), /too many fields/);
  });

  await survives("requests that never end", async (t) => {
    const begun = frame(PUT_REQUEST.encode({ value: Buffer.from(MEGABYTE) })).subarray(
      0,
      parameter("SENT_BYTES", 100),
    );
    const calls = await repeat(parameter("CALLS", 120), 1, async () => {
      const call = connect(t, leader).open("KV/Put");
      await new Promise((resolve) => call.stream.write(begun, resolve));
      return call;
    });
    t.equal(await calls[0]?.ended, "cut", "the oldest is evicted");
  });

  await survives("responses that are never read", async (t) => {
    await repeat(4, 1, (nth) => honest.put(`large/${nth}`, MEGABYTE));
    const clients = Array.from({ length: 5 }, () => connect(t, leader));
    const request = frame(RANGE_REQUEST.encode(below("large")));
    const send = (count: number): void => {
      for (const client of clients)
        for (let nth = 0; nth < count; nth++) client.open("KV/Range").stream.pause().end(request);
    };
    send(100);
    await until("a client is cut off", DEADLINE_MS, async () => {
      if (clients.some(({ session }) => session.destroyed)) return true;
      // On a slow machine, the first lists may time out before their responses have filled the memory.
      send(1);
      return delay(500, null);
    });
    t.equal((await honest.range(below("large"))).kvs.length, 4);
  });

  await survives("a flood of progress requests whose responses are never read", async (t) => {
    const requests = Buffer.alloc(7_000_000, frame(PROGRESS_REQUEST));
    const watch = await connect(t, leader).watch(below("a"));
    watch.stream.write(requests);
    await watch.untilMessages(10 * ROUNDS);
    watch.stream.pause();
    await repeat(20, 1, () => honest.put("a/a"));
    t.ok(watch.stream.writableLength > 0, "the node reads no more than it has responded to");
  });

  await survives("unlimited streams", async (t) => {
    const calls: Call[] = [];
    for (const client of [connect(t, leader), connect(t, leader)])
      for (let nth = 0; nth < 600; nth++) calls.push(client.open("Lease/LeaseKeepAlive"));
    t.equal(await Promise.race(calls.map(({ ended }) => ended)), "8 etcdserver: too many requests");
  });

  await survives("unlimited watches on a large value, which are never read", async (t) => {
    await until("streams are accepted again", DEADLINE_MS, async () => {
      const call = honest.open("Lease/LeaseKeepAlive");
      call.stream.end();
      return (await call.ended) === "0" || null;
    });
    const lively = await honest.watch(below("hot"));
    const watch = connect(t, leader).open("Watch/Watch");
    const startRevision = await honest.put("before");
    // Long keys spend the budget sooner.
    const count = parameter("WATCHES", 1_200);
    const rangeEnd = Buffer.alloc(parameter("KEY_BYTES", 30_000), "i");
    for (let nth = 0; nth < count; nth++)
      watch.send(createRequest({ ...below("hot"), rangeEnd, startRevision }));
    await watch.untilMessages(count);
    t.match(responsesOf(watch).at(900), { canceled: false });
    t.match(responsesOf(watch).at(-1), { canceled: true, cancelReason: "etcdserver: too many requests" });
    watch.stream.pause();
    const written = await repeat(3, 1, () => honest.put("hot/a", MEGABYTE));
    t.strictSame(await untilEvents(lively, 3), written);
  });

  await until("watches are accepted again", DEADLINE_MS, async () => {
    const watch = await honest.watch({ key: Buffer.alloc(31_000) });
    return responsesOf(watch)[0]?.canceled ? null : true;
  });
  t.strictSame(
    cluster.agents.flatMap(({ lines }) =>
      lines.filter((line) => /etcd (request|client) failed|Warning/.test(line)),
    ),
    [],
  );
});
