import { t } from "tap";
import type { Configuration } from "../../../agent/core/raft/types.ts";
import { type ReplicaCensus, startCensus } from "../../../agent/core/replica/health/replica-census.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import type { LogPosition } from "../../../agent/core/store/data/types.ts";
import type { Scope } from "../../../agent/platform/async/scope.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryNetwork } from "../../harness/store/memory-network.ts";
import { testScope } from "../../harness/test-scope.ts";

const POSITION = { index: 7, term: 2 };
const HOLDS = "replica/holds";
const ROUND_TRIP_MS = 2;

/** Four members and the entries that each holds. The first one runs the census. */
class Group {
  readonly clock = new ManualClock();
  readonly network = new MemoryNetwork(this.clock);
  /** A member whose node is down has no census. */
  readonly #censuses = new Map<string, ReplicaCensus>();
  readonly #scopes = new Map<string, Scope>();
  readonly held = new Map<string, LogPosition>();
  /** The members whose log starts after the entry. */
  readonly compacted = new Set<string>();

  constructor() {
    for (const letter of "abcd") this.start(letter, "00000001");
  }

  start(letter: string, incarnation: string): void {
    const memberId = memberIdOf(nodeOf(letter), incarnation);
    this.held.set(letter, POSITION);
    const scope = testScope(this.clock);
    this.#scopes.set(letter, scope);
    const census = startCensus({
      scope,
      memberId,
      holds: ({ index, term }) => {
        const held = this.held.get(letter);
        return held !== undefined && index <= held.index && term === held.term;
      },
      hasEntry: () => !this.compacted.has(letter),
      transport: this.network.transportOf(nodeOf(letter)),
    });
    this.#censuses.set(letter, census);
  }

  stop(letter: string): void {
    void this.#scopes.get(letter)?.close();
  }

  /** Runs a census, and returns its result and its duration in milliseconds. */
  async count(
    configuration: Partial<Configuration>,
    {
      without,
      timeoutMs = 8_000,
      isDoubtful = false,
    }: { readonly without?: string; readonly timeoutMs?: number; readonly isDoubtful?: boolean } = {},
  ): Promise<{ readonly isHeld: boolean; readonly ms: number }> {
    const census = this.#censuses.get("a");
    if (census === undefined) throw new Error("a counts");
    const beganMs = this.clock.nowMs();
    let result: { readonly isHeld: boolean; readonly ms: number } | null = null;
    const counted = census({
      configuration: { voters: [], outgoing: [], learners: [], ...configuration },
      position: POSITION,
      timeoutMs,
      isDoubtful,
      ...(without === undefined ? {} : { withoutNode: nodeOf(without) }),
    }).then((isHeld) => {
      result = { isHeld, ms: this.clock.nowMs() - beganMs };
    });
    while (result === null) {
      await new Promise((resolve) => setImmediate(resolve));
      this.clock.advance(1);
    }
    await counted;
    return result;
  }

  async isHeld(...question: Parameters<Group["count"]>): Promise<boolean> {
    return (await this.count(...question)).isHeld;
  }
}

function nodeOf(letter: string): string {
  return letter.repeat(32);
}

function idsOf(letters: string): readonly string[] {
  return [...letters].map((letter) => memberIdOf(nodeOf(letter), "00000001"));
}

t.test("a quorum of the voters is required, in both sets during joint consensus", async (t) => {
  const group = new Group();
  const abc = { voters: idsOf("abc") };
  t.ok(await group.isHeld(abc));
  group.held.delete("b");
  t.ok(await group.isHeld(abc));
  t.notOk(await group.isHeld(abc, { without: "c" }), "the requesting member does not count");
  t.ok(await group.isHeld({ voters: idsOf("bcd") }), "nor does the counting member, if it has no vote");
  t.notOk(await group.isHeld({ voters: idsOf("acd"), outgoing: idsOf("ab") }), "one of two is no quorum");
  t.ok(await group.isHeld({ voters: idsOf("ab").slice(0, 1), outgoing: idsOf("acd") }));
  t.notOk(await group.isHeld({ voters: [] }), "an empty set of voters is no quorum");
});

t.test("each census asks again and ignores earlier results", async (t) => {
  const group = new Group();
  const ab = { voters: idsOf("ab") };
  t.ok(await group.isHeld(ab));
  group.held.delete("b");
  t.notOk(await group.isHeld(ab));
  group.held.set("b", { index: 6, term: 2 });
  t.notOk(await group.isHeld(ab), "a member must hold the entry itself, not just earlier ones");
  group.held.set("b", { index: 8, term: 3 });
  t.notOk(await group.isHeld(ab), "and not a different entry at the same index");
  group.held.set("b", POSITION);
  t.ok(await group.isHeld(ab));
  group.held.delete("a");
  t.notOk(await group.isHeld(ab), "the counting member is no exception");
});

t.test("a member cannot confirm a compacted entry, which may be from a different history", async (t) => {
  const group = new Group();
  const b = { voters: idsOf("b") };
  t.ok(await group.isHeld(b, { isDoubtful: true }));
  group.compacted.add("b");
  t.notOk(await group.isHeld(b, { isDoubtful: true }));
  t.ok(await group.isHeld(b), "unless the entry is known to be committed");
});

t.test("a node that runs as a new member does not respond for its former member", async (t) => {
  const group = new Group();
  group.stop("b");
  group.start("b", "00000002");
  t.notOk(await group.isHeld({ voters: idsOf("ab") }));
  const b2 = memberIdOf(nodeOf("b"), "00000002");
  t.ok(await group.isHeld({ voters: [...idsOf("a"), b2] }));
  const both = { voters: [...idsOf("ac"), b2], outgoing: idsOf("abc") };
  t.ok(await group.isHeld(both));
  group.held.delete("c");
  t.notOk(await group.isHeld(both, { without: "b" }), "excluding a node excludes all its members");
});

t.test("a census ends as soon as it is decided, or at its timeout", async (t) => {
  const group = new Group();
  group.network.cut(nodeOf("c"), nodeOf("a"));
  const abc = { voters: idsOf("abc") };
  t.strictSame(await group.count(abc), { isHeld: true, ms: ROUND_TRIP_MS }, "c is not waited for");
  t.strictSame(
    await group.count(abc, { without: "b" }),
    { isHeld: false, ms: 2_000 },
    "here c is waited for, until the timeout",
  );
  t.strictSame(await group.count(abc, { without: "b", timeoutMs: 100 }), { isHeld: false, ms: 100 });
  group.held.delete("b");
  group.held.delete("a");
  t.strictSame(await group.count(abc), { isHeld: false, ms: ROUND_TRIP_MS }, "two said no");
  const { delivered } = group.network;
  const asked = delivered.get(HOLDS);
  t.notOk(await group.isHeld({ voters: idsOf("ab") }, { without: "b" }));
  t.equal(delivered.get(HOLDS), asked, "no request is sent if it cannot change the result");
  t.equal(group.clock.timers, 0, "no timer is left");
});

t.test("stop() ends a running census and stops responding", async (t) => {
  const group = new Group();
  group.network.cut(nodeOf("b"), nodeOf("a"));
  const counted = group.count({ voters: idsOf("ab") });
  group.stop("a");
  t.strictSame(await counted, { isHeld: false, ms: 0 });
  group.network.heal();
  group.stop("b");
  t.notOk(await group.isHeld({ voters: idsOf("ab") }));
});

t.test("a response of the wrong type does not count", async (t) => {
  const group = new Group();
  t.ok(await group.isHeld({ voters: idsOf("ab") }));
  group.network.alterAnswer = () => new Uint8Array([0x80]);
  t.notOk(await group.isHeld({ voters: idsOf("ab") }));
});
