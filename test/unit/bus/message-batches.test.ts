import t from "tap";
import type { SendResult } from "../../../agent/core/bus/datagrams/datagrams.ts";
import { BATCH, MessageBatches } from "../../../agent/core/bus/requests/messages.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

function scene(fragmentBytes = 1_000) {
  const clock = new ManualClock();
  const sent: string[] = [];
  const way: { result: SendResult } = { result: "sent" };
  const batches = new MessageBatches({
    clock,
    limits: { fragmentBytes },
    send: (to, kind, body) => {
      const messages = BATCH.decode(body).map((message) => Buffer.from(message).toString());
      sent.push(`${kind} to ${to}: ${messages.join(" ")}`);
      return way.result;
    },
  });
  const send = (to: string, message: string, kind = "ask"): SendResult =>
    batches.send(to, kind, Buffer.from(message));
  const take = (): readonly string[] => sent.splice(0);
  return { clock, way, batches, send, take };
}

t.test("the first message of a turn is sent immediately, and the others together at its end", async (t) => {
  const { clock, send, take } = scene();
  for (const message of ["1", "2", "3"]) t.equal(send("a", message), "sent");
  send("b", "4");
  send("a", "5", "answer");
  t.strictSame(take(), ["ask to a: 1", "ask to b: 4", "answer to a: 5"]);
  clock.advance(0);
  t.strictSame(take(), ["ask to a: 2 3"]);
  send("a", "6");
  t.strictSame(take(), ["ask to a: 6"]);
  clock.advance(0);
  t.strictSame(take(), []);
  t.equal(clock.timers, 0);
});

t.test("no datagram exceeds one fragment, unless a single message does", async (t) => {
  const { clock, send, take } = scene(100);
  const text = (letter: string, length: number): string => letter.repeat(length);
  for (const [letter, length] of [
    ["a", 80],
    ["b", 80],
    ["c", 80],
    ["d", 200],
    ["e", 5],
  ] as const)
    send("x", text(letter, length));
  clock.advance(0);
  const expected = [text("a", 80), text("b", 80), text("d", 200), text("c", 80), text("e", 5)];
  t.strictSame(
    take(),
    expected.map((message) => `ask to x: ${message}`),
  );
});

t.test("each send without a route reports the failure", async (t) => {
  const { clock, way, send, take } = scene();
  way.result = "no-route";
  t.strictSame([send("a", "1"), send("a", "2")], ["no-route", "no-route"]);
  way.result = "sent";
  send("a", "3");
  t.strictSame(take(), ["ask to a: 1", "ask to a: 2", "ask to a: 3"]);
  clock.advance(0);
  t.equal(clock.timers, 0);
});
