import t from "tap";
import { REPLY, REQUEST } from "../../../agent/core/bus/requests/messages.ts";
import { RequestClient } from "../../../agent/core/bus/requests/request-client.ts";
import { nodeIdOf } from "../../harness/bus/bus-fixture.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

const OURS = 5;
const B = nodeIdOf("b");

t.test("RequestClient accepts a refusal only from the process that it sent the request to", async (t) => {
  const clock = new ManualClock();
  let known: number | null = 7;
  const ids: number[] = [];
  const scope = testScope(clock);
  const client = new RequestClient({
    scope,
    requester: OURS,
    limits: { requestsMax: 4 },
    clock,
    newestEpoch: () => known,
    send: (_to, _kind, body) => {
      ids.push(REQUEST.tryDecode(body)?.id ?? -1);
      return "sent";
    },
  });
  const ask = (): Promise<Uint8Array> => client.request(B, "write", new Uint8Array(0), { timeoutMs: 1_000 });
  const refusalOf = (id = -1) =>
    REPLY.encode({ kind: "error", requester: OURS, id, code: "not-leader", message: "x" });
  const asked = ask();
  const restarted = ask();
  const unknown = ask();
  const done = ask();
  t.ok(client.receive(B, refusalOf(ids[0]), 7));
  await t.rejects(asked, { code: "not-leader" });
  // A duplicate of the request reached the node's next process.
  t.ok(client.receive(B, refusalOf(ids[1]), 8));
  await t.rejects(restarted, { code: "peer-down" }, "what the previous process did is unknown");
  t.ok(
    client.receive(
      B,
      REPLY.encode({ kind: "result", requester: OURS, id: ids[2] ?? -1, body: Buffer.from("r") }),
      8,
    ),
  );
  t.equal(Buffer.from(await unknown).toString(), "r", "a result is accepted from any process");
  known = null;
  t.ok(client.receive(B, refusalOf(ids[3]), 7));
  await t.rejects(done, { code: "not-leader" });
  const stranger = ask();
  t.ok(client.receive(B, refusalOf(ids[4]), 3));
  await t.rejects(stranger, { code: "not-leader" }, "if no epoch was known, there is nothing to compare");
  t.equal(clock.timers, 0);
});

t.test(
  "RequestClient keeps waiting for a node that reports progress, but not for a silent one",
  async (t) => {
    const clock = new ManualClock();
    let id = -1;
    const scope = testScope(clock);
    const client = new RequestClient({
      scope,
      requester: OURS,
      limits: { requestsMax: 4 },
      clock,
      newestEpoch: () => 7,
      send: (_to, _kind, body) => {
        id = REQUEST.tryDecode(body)?.id ?? -1;
        return "sent";
      },
    });
    let keepAlives = 0;
    const timeouts = { timeoutMs: 60_000, silenceMs: 1_000, onWorking: () => keepAlives++ };
    const ask = (): Promise<Uint8Array> => client.request(B, "write", new Uint8Array(0), timeouts);
    const say = (sender: number): boolean =>
      client.receive(B, REPLY.encode({ kind: "working", requester: OURS, id }), sender);
    const answered = ask();
    for (let passedMs = 0; passedMs < 10_000; passedMs += 900) {
      clock.advance(900);
      t.ok(say(7));
    }
    t.equal(keepAlives, 12);
    client.receive(B, REPLY.encode({ kind: "result", requester: OURS, id, body: Buffer.from("r") }), 7);
    t.equal(Buffer.from(await answered).toString(), "r");
    t.notOk(say(7), "the request is no longer pending");
    const silent = t.rejects(ask(), { code: "request-timeout" });
    clock.advance(900);
    say(8);
    clock.advance(101);
    await silent;
    t.equal(keepAlives, 12, "progress of the next process on a duplicate says nothing about this one");
    const endless = t.rejects(ask(), { code: "request-timeout" });
    for (let passedMs = 0; passedMs < 60_000; passedMs += 500) {
      say(7);
      clock.advance(500);
    }
    await endless;
    t.equal(clock.timers, 0);
  },
);
