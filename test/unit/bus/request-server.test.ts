import t from "tap";
import { REPLY, REQUEST } from "../../../agent/core/bus/requests/messages.ts";
import { RequestServer } from "../../../agent/core/bus/requests/request-server.ts";
import { nodeIdOf } from "../../harness/bus/bus-fixture.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

const SLOW = {
  requester: 1,
  id: 1,
  method: "slow",
  remainingMs: 60_000,
  silenceMs: 0,
  body: new Uint8Array(0),
};

t.test("RequestServer sends keep-alives during a request if the client asks for them", async (t) => {
  const clock = new ManualClock();
  const said: string[] = [];
  const scope = testScope(clock);
  const server = new RequestServer({
    scope,
    limits: { handlersMax: 4, handlersPerPeerMax: 4 },
    clock,
    logger: { log: () => undefined },
    send: (_to, _kind, body) => {
      said.push(REPLY.tryDecode(body)?.kind ?? "nothing");
      return "sent";
    },
  });
  let finish = (_body: Uint8Array): void => undefined;
  server.handle("slow", () => new Promise((resolve) => (finish = resolve)));
  const from = nodeIdOf("a");
  server.receive(from, REQUEST.encode(SLOW));
  clock.advance(20_000);
  t.strictSame(said, [], "none are sent unless requested");
  server.receive(from, REQUEST.encode({ ...SLOW, id: 2, silenceMs: 1_000 }));
  clock.advance(1_000);
  t.strictSame(said, Array(4).fill("working"));
  finish(Buffer.from("done"));
  await new Promise((resolve) => setImmediate(resolve));
  clock.advance(20_000);
  t.strictSame(said.slice(4), ["result"], "none after the response");
  server.receive(from, REQUEST.encode({ ...SLOW, id: 3, remainingMs: 2_000, silenceMs: 1_000 }));
  clock.advance(60_000);
  t.ok(said.length <= 5 + 8, "nor after the deadline");
  server.receive(from, REQUEST.encode({ ...SLOW, id: 4, silenceMs: 1 }));
  said.length = 0;
  clock.advance(1_000);
  t.ok(said.length <= 20, `${said.length} keep-alives in a second, whatever the client requests`);
  void scope.close();
  t.equal(clock.timers, 0);
});

t.test("a closed RequestServer cancels the deadlines of handlers that are still running", async (t) => {
  const clock = new ManualClock();
  const scope = testScope(clock);
  const server = new RequestServer({
    scope,
    limits: { handlersMax: 4, handlersPerPeerMax: 4 },
    clock,
    logger: { log: () => undefined },
    send: () => "sent",
  });
  const signals: AbortSignal[] = [];
  server.handle("slow", (_from, _body, { signal }) => {
    signals.push(signal);
    return new Promise(() => undefined);
  });
  t.ok(server.receive(nodeIdOf("a"), REQUEST.encode(SLOW)));
  t.match(signals, [{ aborted: false }]);
  t.equal(clock.timers, 1);
  void scope.close();
  t.match(signals, [{ aborted: true }]);
  t.equal(clock.timers, 0);
});
