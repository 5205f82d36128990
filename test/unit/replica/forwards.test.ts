import { t } from "tap";
import { LeaderClient } from "../../../agent/core/datastore/client/leader-client.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

const memberOf = (letter: string): string => memberIdOf(letter.repeat(32), "00000001");

/** Forwards one request to the leader `a`, which handles it with `respond`. */
function forward(respond: (signal: AbortSignal) => Promise<Uint8Array>) {
  const clock = new ManualClock();
  let onChange = (_leader: string): void => undefined;
  let onWorking: (() => void) | undefined;
  const leader = { member: memberOf("a"), term: 1 };
  const client = new LeaderClient({
    leaders: {
      current: leader,
      isLeader: false,
      wait: async () => undefined,
      onChange: (listener) => {
        onChange = listener;
        return () => undefined;
      },
    },
    proposer: null,
    transport: {
      request: (_node, _method, _body, options) => {
        onWorking = options.onWorking;
        return respond(options.signal as AbortSignal);
      },
    },
    scope: testScope(clock),
    clock,
  });
  const response = client.request(leader, "method", new Uint8Array(0), { timeoutMs: 600_000 });
  return {
    clock,
    response,
    work: () => onWorking?.(),
    elect: (letter: string) => onChange(memberOf(letter)),
  };
}

t.test("a request to a former leader is aborted after a grace period", async (t) => {
  let isAborted = false;
  const { clock, response, work, elect } = forward(
    (signal) =>
      new Promise((_, reject) =>
        signal.addEventListener("abort", () => {
          isAborted = true;
          reject(new Error("aborted"));
        }),
      ),
  );
  const ended = t.rejects(response, { message: "aborted" });
  clock.advance(60_000);
  elect("a");
  clock.advance(60_000);
  t.notOk(isAborted, "a re-elected leader may take its time");
  work();
  elect("b");
  clock.advance(499);
  t.notOk(isAborted, "a leader that transferred leadership still responds");
  clock.advance(1);
  await ended;
  t.equal(clock.timers, 0);
});

t.test("a former leader that has been silent through the election gets no more time", async (t) => {
  let isAborted = false;
  const { clock, elect } = forward(
    (signal) =>
      new Promise(() =>
        signal.addEventListener("abort", () => {
          isAborted = true;
        }),
      ),
  );
  clock.advance(900);
  elect("b");
  clock.advance(0);
  t.ok(isAborted);
});

t.test("a response within the grace period counts", async (t) => {
  const { clock, response, elect } = forward(async () => Uint8Array.of(1));
  elect("b");
  t.strictSame(await response, Uint8Array.of(1));
  t.equal(clock.timers, 0, "no timer is left behind");
});
