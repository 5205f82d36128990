import { t } from "tap";
import {
  DIGEST_STRIDE,
  type Digest,
  DigestRing,
  type Divergence,
  digestsAgree,
  findDivergence,
} from "../../../agent/core/replica/consensus/divergence.ts";

/** `7a`: after entry 7 the hash is `a`. */
function digestsOf(...texts: readonly string[]): readonly Digest[] {
  return texts.map((text) => ({ index: parseInt(text, 10), hash: Buffer.from(text.replace(/\d+/, "")) }));
}

/** The first member is the leader. All members vote and are reachable unless specified otherwise. */
function judgeOf(
  reported: Readonly<Record<string, string>>,
  others: {
    readonly voters?: readonly string[];
    readonly outgoing?: readonly string[];
    readonly silent?: readonly string[];
    readonly isLeaderDamaged?: boolean;
  } = {},
): Divergence {
  const members = Object.keys(reported);
  const { voters = members, outgoing = [], silent = [], isLeaderDamaged = false } = others;
  const responsive = new Set(voters.filter((voter) => !silent.includes(voter)));
  const digests = new Map(
    members.map((member) => [member, digestsOf(...(reported[member]?.split(" ") ?? []).filter(Boolean))]),
  );
  const configuration = { voters, outgoing, learners: [] };
  return findDivergence({ leader: members[0] ?? "", configuration, digests, responsive, isLeaderDamaged });
}

t.test("digestsAgree() compares the newest index that both have", async (t) => {
  t.ok(digestsAgree(digestsOf("1a", "5b"), digestsOf("1a", "5b", "9c")));
  t.notOk(digestsAgree(digestsOf("1a", "5x"), digestsOf("1a", "5b")));
  t.ok(digestsAgree(digestsOf("1a", "6x"), digestsOf("1a", "5b")));
  t.notOk(digestsAgree(digestsOf("1a", "6x"), digestsOf("1a", "5b"), 2), "that index is too old");
  t.notOk(digestsAgree(digestsOf("6x"), digestsOf("5b")));
  t.notOk(digestsAgree([], []));
  t.notOk(digestsAgree(digestsOf("5bb"), digestsOf("5b")), "a longer hash is a different hash");
});

t.test("DigestRing keeps the newest digests, one per index", async (t) => {
  const ring = new DigestRing();
  for (let index = 1; index <= 300; index++) ring.record({ index, hash: Buffer.from("a") });
  t.equal(ring.digests.length, 256);
  ring.record({ index: 300, hash: Buffer.from("b") });
  t.same(ring.reported.at(-1), { index: 300, hash: Buffer.from("b") }, "no stride is needed for a report");
  t.equal(ring.digests.length, 256);
  ring.clear();
  t.same(ring.digests, []);
});

t.test("DigestRing can compare busy members whose batches end at different entries", async (t) => {
  /** Batches end at each stride, and at each index that equals `remainder` modulo 7. */
  const ringAt = (strides: number, remainder: number): DigestRing => {
    const ring = new DigestRing();
    for (let index = 1; index <= strides * DIGEST_STRIDE; index++)
      if (index % 7 === remainder || index % DIGEST_STRIDE === 0)
        ring.record({ index, hash: Buffer.from(`${index}`) });
    return ring;
  };
  const { reported } = ringAt(100.5, 1);
  t.ok(reported.length <= 64);
  t.strictSame(
    reported.toSorted((a, b) => a.index - b.index),
    reported,
    "oldest first",
  );
  for (const ahead of [0.25, 1.5, 10, 50, 200]) {
    const ring = ringAt(100.5 + ahead, 2);
    t.ok(digestsAgree(reported, ring.digests), `the leader is ${ahead} strides ahead`);
    if (ahead <= 10) t.ok(digestsAgree(reported, ring.reported), "and so is another follower");
  }
});

t.test(
  "findDivergence() uses the oldest differing entry, which the others will eventually report",
  async (t) => {
    // Each member reports newer entries than the previous one, so they never share their newest entry.
    const reported = { A: "1024x 2048x 2100x 2200x", B: "1024y 2048y 2100y", C: "1024y 2048y 2070y" };
    t.same(judgeOf(reported), { kind: "leader-diverged", successor: "B" });
    const follower = { A: "1024x 2048x 2100x 2200x", B: "1024y 2048y 2100y", C: "1024x 2048x 2070x" };
    t.same(judgeOf(follower), { kind: "members-diverged", members: ["B"] });
  },
);

t.test(
  "findDivergence() does not trust a leader with a damaged replica unless another member confirms it",
  async (t) => {
    const reported = { a: "5a", b: "5x", c: "" };
    const silent = ["c"];
    t.strictSame(judgeOf(reported, { silent }), { kind: "members-diverged", members: ["b"] });
    t.strictSame(judgeOf(reported, { silent, isLeaderDamaged: true }), { kind: "undecided", members: ["b"] });
    const standby = { voters: ["a"], isLeaderDamaged: true };
    t.match(judgeOf({ a: "5a", b: "5x" }, standby), { kind: "undecided" });
    t.strictSame(judgeOf({ a: "5a", b: "5x", c: "5a" }, standby), {
      kind: "members-diverged",
      members: ["b"],
    });
  },
);

t.test("findDivergence() blames no member if none differs", async (t) => {
  t.same(judgeOf({ A: "5a", B: "5a", C: "4z" }), { kind: "members-diverged", members: [] });
  t.same(judgeOf({ A: "5a" }), { kind: "members-diverged", members: [] });
});

t.test("findDivergence() names a follower that differs from leader and majority", async (t) => {
  t.same(judgeOf({ A: "5a", B: "5x", C: "5a" }), { kind: "members-diverged", members: ["B"] });
  t.same(judgeOf({ A: "5a", B: "5x", C: "5a 6q", D: "5a", E: "5y" }), {
    kind: "members-diverged",
    members: ["B", "E"],
  });
});

t.test("findDivergence() waits for a reachable voter that has not reported yet", async (t) => {
  t.same(judgeOf({ A: "5a", B: "5x", C: "" }), { kind: "undecided", members: ["B"] });
  t.same(judgeOf({ A: "5a", B: "5x", C: "" }, { silent: ["C"] }), {
    kind: "members-diverged",
    members: ["B"],
  });
});

t.test(
  "findDivergence() does not take agreement on an earlier entry as agreement on a later one",
  async (t) => {
    const open = judgeOf({ A: "4o 5a", B: "5x", C: "4o" });
    t.same(open, { kind: "undecided", members: ["B"] }, "C may agree with B");
    t.same(judgeOf({ A: "4o 5a", B: "5x", C: "4o 5x" }), { kind: "leader-diverged", successor: "B" });
    t.same(judgeOf({ A: "4o 5a", B: "5x", C: "4o 5a" }), { kind: "members-diverged", members: ["B"] });
    const reported = { A: "4o 5a", B: "4o 5x", C: "4o 5y", D: "4o", E: "4o" };
    t.same(
      judgeOf(reported),
      { kind: "undecided", members: ["B", "C"] },
      "the earlier agreement of B and C no longer counts",
    );
  },
);

t.test(
  "findDivergence() waits for a voter that diverged before and has not reported this entry",
  async (t) => {
    // B diverged at 270 and has fetched a snapshot since. It has not reported 303 yet (simulator seed 7508).
    const before = { A: "270a 303x", B: "270b", C: "270a 303c" };
    t.same(
      judgeOf(before),
      { kind: "members-diverged", members: ["B"] },
      "B has diverged, but C is not blamed yet",
    );
    t.same(judgeOf(before, { silent: ["B"] }), { kind: "members-diverged", members: ["B", "C"] });
    t.same(judgeOf({ ...before, B: "303c" }), { kind: "leader-diverged", successor: "B" });
    t.same(judgeOf({ ...before, B: "303x" }), { kind: "members-diverged", members: ["C"] });
  },
);

t.test(
  "findDivergence() blames no member if two that differ from the leader have reported no common entry",
  async (t) => {
    const reported = { A: "275x 303x", B: "260b 275b", C: "288c 303c" };
    t.same(judgeOf(reported), { kind: "undecided", members: ["B", "C"] });
  },
);

t.test("findDivergence() blames the leader when a majority agrees on a different state", async (t) => {
  t.same(judgeOf({ A: "5a", B: "5x", C: "5x" }), { kind: "leader-diverged", successor: "B" });
  t.same(judgeOf({ A: "5a", B: "5x", C: "4z 5x", D: "5x", E: "5a" }), {
    kind: "leader-diverged",
    successor: "B",
  });
});

t.test("findDivergence() picks a reachable member of the majority as the new leader", async (t) => {
  const reported = { A: "5a", B: "5a", C: "5x", D: "5x", E: "5x" };
  t.same(judgeOf(reported, { silent: ["C"] }), { kind: "leader-diverged", successor: "D" });
  t.same(judgeOf(reported, { silent: ["C", "D", "E"] }), { kind: "leader-diverged", successor: "C" });
});

t.test("findDivergence() does not pass leadership around among members that all differ", async (t) => {
  t.same(judgeOf({ A: "5a", B: "5x", C: "5y" }), { kind: "members-diverged", members: ["B", "C"] });
  t.same(judgeOf({ A: "5a", B: "5x" }), { kind: "members-diverged", members: ["B"] }, "nor between two");
});

t.test("findDivergence() gives learners no vote, but detects their divergence", async (t) => {
  const voters = ["A", "B", "C"];
  t.same(judgeOf({ A: "5a", B: "5a", C: "5a", D: "5x", E: "5x", F: "5x" }, { voters }), {
    kind: "members-diverged",
    members: ["D", "E", "F"],
  });
  t.same(judgeOf({ A: "5a", B: "5x" }, { voters: ["A"] }), { kind: "members-diverged", members: ["B"] });
});

t.test("findDivergence() needs a majority of both sets while the voters are being changed", async (t) => {
  const reported = { A: "5a", B: "5x", C: "5x", D: "5a", E: "5a" };
  const voters = ["A", "B", "C"];
  t.match(judgeOf(reported, { voters }), { kind: "leader-diverged", successor: "B" });
  t.same(judgeOf(reported, { voters, outgoing: ["A", "D", "E"] }), {
    kind: "members-diverged",
    members: ["B", "C"],
  });
});
