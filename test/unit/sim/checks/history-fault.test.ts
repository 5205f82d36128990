import { t } from "tap";
import { historyFault } from "../../../sim/checks/history-fault.ts";
import { failureKindOf } from "../../../sim/checks/violation.ts";
import type { KvHistory } from "../../../sim/model/client.ts";

const written: KvHistory[number] = {
  client: "a",
  input: { kind: "write", key: "k", value: "1" },
  called: 0,
  answer: { time: 1, output: null },
};

function read(value: string | null): KvHistory[number] {
  return { client: "b", input: { kind: "read", key: "k" }, called: 2, answer: { time: 3, output: value } };
}

t.test("historyFault() is null only if an order was found for every history", (t) => {
  t.equal(historyFault([[written, read("1")], [written]]), null);
  const fault = historyFault([[written], [written, read(null)]]);
  t.equal(failureKindOf(fault), "wrong");
  t.end();
});

t.test("historyFault() reports an undecided search as a failure, but prefers a real violation", (t) => {
  const overlapping = { ...written, client: "c", input: { ...written.input, value: "2" } } as const;
  const both = [written, overlapping, read("1")];
  t.equal(historyFault([both]), null);
  const open = historyFault([both], { statesMax: 1 });
  t.equal(failureKindOf(historyFault([both, [written, read(null)]], { statesMax: 1 })), "wrong");
  t.equal(failureKindOf(open), "undecided");
  t.match(open?.message, /^undecided: k after \d+ states$/);
  t.end();
});
