import { spawn } from "node:child_process";
import { once } from "node:events";
import { t } from "tap";
import {
  COMPACTION_REQUEST,
  LEASE_GRANT_REQUEST,
  LEASE_GRANT_RESPONSE,
  LEASE_REQUEST,
} from "../../../agent/core/store/data/kv-messages.ts";
import type { Integer } from "../../../agent/platform/encoding/protobuf.ts";
import {
  CAMPAIGN_REQUEST,
  CAMPAIGN_RESPONSE,
  LEADER_RESPONSE,
  LOCK_RESPONSE,
  PROCLAIM_REQUEST,
  UNLOCK_REQUEST,
} from "../../../agent/services/etcd/concurrency.ts";
import { below, type Call, frame, repeat } from "../../harness/etcd/etcd-client.ts";
import { LONG_ELECTION_TIMEOUT, runEtcdctl, startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";
import { needPrograms } from "../../harness/programs.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("etcdctl");

const LOCK = "/v3lockpb.Lock";
const ELECTION = "/v3electionpb.Election";

t.test("the Lock and Election services", async (t) => {
  const { agents, portOf, connect } = await startEtcdCluster(t, LONG_ELECTION_TIMEOUT);
  const one = connect(t, agents[0]);
  const two = connect(t, agents[1]);
  const endpoints = `--endpoints=127.0.0.1:${portOf(agents[2])}`;
  const grant = async (): Promise<Integer> =>
    LEASE_GRANT_RESPONSE.decode(await one.call("Lease/LeaseGrant", LEASE_GRANT_REQUEST.encode({ ttl: 600 })))
      .id;
  const start = (
    method: string,
    name: string,
    lease: Integer = 0,
    { value = "", client = one } = {},
  ): Call => {
    const call = client.open(method);
    call.stream.end(
      frame(CAMPAIGN_REQUEST.encode({ name: Buffer.from(name), lease, value: Buffer.from(value) })),
    );
    return call;
  };
  const lock = (name: string, lease: Integer = 0, client = one): Call =>
    start(`${LOCK}/Lock`, name, lease, { client });
  const responseOf = async (call: Call): Promise<Buffer> => {
    const status = await call.ended;
    return status === "0" && call.messages[0] ? call.messages[0] : Promise.reject(new Error(status));
  };
  const unlock = async (held: Call): Promise<unknown> =>
    two.call(`${LOCK}/Unlock`, UNLOCK_REQUEST.encode(LOCK_RESPONSE.decode(await responseOf(held))));
  const untilQueued = (name: string, count: number, versions = count): Promise<unknown> =>
    until(`${count} keys`, DEADLINE_MS, async () => {
      const { kvs } = await two.range(below(name));
      return (
        (kvs.length === count && kvs.reduce((sum, kv) => sum + Number(kv.version), 0) === versions) || null
      );
    });

  await t.test("waiters get the lock in order, and do not block their connection", async (t) => {
    const calls = await repeat(70, 1, async (nth) => {
      const call = lock("queue", await grant());
      await untilQueued("queue", nth + 1);
      return call;
    });
    await one.call("KV/Compact", COMPACTION_REQUEST.encode({ revision: await one.put("other") }));
    for (const [nth, call] of calls.entries()) {
      await call.ended;
      t.equal(calls.filter(({ messages }) => messages.length > 0).length, nth + 1);
      await unlock(call);
    }
  });

  await t.test("a waiter that is cancelled or loses its lease leaves the queue", async (t) => {
    const holder = lock("leave");
    await holder.ended;
    const lease = await grant();
    const cancelled = lock("leave");
    await untilQueued("leave", 2);
    const expired = lock("leave", lease, two);
    await untilQueued("leave", 3);
    cancelled.stream.destroy();
    await untilQueued("leave", 2);
    await one.call("Lease/LeaseRevoke", LEASE_REQUEST.encode({ id: lease }));
    await unlock(holder);
    t.equal(await expired.ended, "2 mutex: session is expired");
    t.match(await lock("leave", lease).ended, "etcdserver: requested lease not found");
  });

  await t.test("a repeated call keeps its key when the first one is cancelled", async (t) => {
    const holder = lock("again");
    await holder.ended;
    const lease = await grant();
    const first = lock("again", lease);
    await untilQueued("again", 2);
    const second = lock("again", lease, two);
    await untilQueued("again", 2, 3);
    first.stream.destroy();
    await one.put("other");
    await unlock(holder);
    t.equal(await second.ended, "0");
    t.equal(await lock("again", lease).ended, "0", "the holder does not wait for itself");
  });

  await t.test("an observer sees each leader and each value", async (t) => {
    const observer = start(`${ELECTION}/Observe`, "boss", 0, { client: two });
    const campaign = (value: string): Call => start(`${ELECTION}/Campaign`, "boss", 0, { value });
    const { leader } = CAMPAIGN_RESPONSE.decode(await responseOf(campaign("ana")));
    await observer.untilMessages(1);
    const next = campaign("bo");
    await untilQueued("boss", 2);
    await one.call(`${ELECTION}/Proclaim`, PROCLAIM_REQUEST.encode({ leader, value: Buffer.from("anna") }));
    t.strictSame(next.messages, []);
    await one.call(`${ELECTION}/Resign`, PROCLAIM_REQUEST.encode({ leader }));
    t.equal(await next.ended, "0");
    await observer.untilMessages(3);
    const values = observer.messages.map((each) => String(LEADER_RESPONSE.decode(each).kv?.value));
    t.strictSame(values, ["ana", "anna", "bo"]);
  });

  await t.test("etcdctl lock and the service exclude each other", async (t) => {
    const holder = lock("till");
    await holder.ended;
    const etcdctl = spawn("etcdctl", [endpoints, "lock", "till"]);
    t.teardown(() => etcdctl.kill("SIGKILL"));
    await untilQueued("till", 2);
    const last = lock("till");
    await untilQueued("till", 3);
    t.equal(etcdctl.stdout.read(), null);
    await Promise.all([once(etcdctl.stdout, "data"), unlock(holder), etcdctl.stdout.resume()]);
    t.strictSame(last.messages, []);
    etcdctl.kill("SIGINT");
    t.equal(await last.ended, "0");
  });

  await t.test("a client with a password continues without a token", async (t) => {
    await t.rejects(one.call("Auth/Authenticate"), {
      message: "9 etcdserver: authentication is not enabled",
    });
    t.equal(await runEtcdctl([endpoints, "--user=ana:secret", "put", "a", "b"]), "OK");
  });

  await t.test("a shutdown ends the waiting calls", async (t) => {
    await lock("stop").ended;
    const waiter = lock("stop");
    await untilQueued("stop", 2);
    t.equal(await agents[0].stop(), 0);
    t.equal(await waiter.ended, "14 etcdserver: server stopped");
  });
});
