import { t } from "tap";
import { findAnomaly, type ListStep, type ListTransaction } from "../../linearizability/serializable.ts";

/** `x+1` appends 1 to the list x, and `x=12` reads the list 1, 2. All transactions overlap, unless `at` says otherwise. */
function transaction(
  text: string,
  outcome: ListTransaction["outcome"] = "committed",
  at = 0,
): ListTransaction {
  const steps = text
    .split(" ")
    .map(
      ([key = "", sign, ...rest]): ListStep =>
        sign === "+" ? { kind: "append", key, value: rest.join("") } : { kind: "read", key, list: rest },
    );
  return { name: text, called: at, ended: at + 1, outcome, steps };
}

t.test("findAnomaly() accepts serializable histories", async (t) => {
  t.equal(findAnomaly(["x= x+1 x=1", "x=1 y+2", "x=1 y=2", "y="].map((text) => transaction(text))), null);
  t.equal(
    findAnomaly([
      transaction("x+1", "unknown"),
      transaction("x=", "committed", 5),
      transaction("x=1", "committed", 9),
    ]),
    null,
  );
});

t.test("findAnomaly() finds each classic anomaly", async (t) => {
  const anomalies = {
    "lost update": ["x= x+1", "x= x+2"],
    "write skew": ["x= y+1", "y= x+2"],
    "read skew": ["x+1 y+2", "x=1 y="],
    "intermediate read": ["x+1 x+2", "x=1"],
    "write cycle": ["x+1 y+2", "x+3 y+4", "x=13 y=42"],
    "applied twice": ["x+1", "x=11"],
    "a write that the transaction itself misses": ["x+1 x="],
    "two orders": ["x+1", "x+2", "x=12", "x=21"],
  };
  for (const [name, texts] of Object.entries(anomalies))
    t.ok(findAnomaly(texts.map((text) => transaction(text))), name);
  t.ok(findAnomaly([transaction("x+1", "aborted"), transaction("x=1")]), "aborted read");
  t.ok(findAnomaly([transaction("x+1"), transaction("x=", "aborted", 5)]), "stale read");
  t.ok(
    findAnomaly([transaction("x+1 y+2", "unknown"), transaction("x=1"), transaction("y=", "committed", 5)]),
    "half applied",
  );
});
