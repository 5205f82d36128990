import { t } from "tap";
import type { Digest } from "../../../agent/core/replica/consensus/divergence.ts";
import type { DiskState } from "../../../agent/core/replica/disk-state.ts";
import {
  MEMBER_REPORT,
  type MemberReport,
  MemberReports,
  VERDICT,
} from "../../../agent/core/replica/health/member-reports.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import type { Scope } from "../../../agent/platform/async/scope.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { RAW } from "../../harness/raw-cbor.ts";
import { MemoryNetwork } from "../../harness/store/memory-network.ts";
import { testContext, testScope } from "../../harness/test-scope.ts";
import { LEADER_STATUS } from "./sample-status.ts";

type ReplicaPart = ConstructorParameters<typeof MemberReports>[0]["replica"];

/** The parts of a member that reports depend on: the leader, the applied entries, and whether it is quarantined. */
class ReportingMember {
  readonly scope: Scope;
  readonly reports: MemberReports;
  readonly memberId: string;
  readonly lines: string[] = [];
  leader: string | null = null;
  /** True while this leader is transferring leadership, and so does not current itself as leader. */
  isTransferring = false;
  term = 1;
  disk: DiskState = "ok";
  stalledMs = 0;
  fault: "diverged" | null = null;
  /** The member that it has transferred leadership to. */
  successor: string | null = null;
  active: readonly string[] = [];
  #digest: Digest = { index: 0, hash: new Uint8Array(0) };
  readonly #listeners = new Set<() => void>();
  readonly #installed = new Set<() => void>();

  constructor(letter: string, members: readonly string[], network: MemoryNetwork, clock: ManualClock) {
    this.memberId = idOf(letter);
    const member = this;
    const replica: ReplicaPart = {
      status: () => this.#status(members),
      get raft() {
        return {
          term: member.term,
          role: member.leader === member.memberId ? "leader" : "follower",
        } as const;
      },
      leadership: {
        get current() {
          const { leader, memberId, fault } = member;
          if (member.isTransferring || leader === null || (leader === memberId && fault !== null))
            return null;
          return { member: leader, term: member.term };
        },
        get isLeader() {
          return this.current?.member === member.memberId;
        },
        leadsIn(term) {
          return this.isLeader && member.term === term;
        },
        yieldTo: (to) => {
          this.successor = to;
        },
      },
      snapshots: {
        quarantine: (fault) => {
          if (fault === "diverged") this.fault = fault;
        },
      },
      onApplied: (listener) => {
        this.#listeners.add(listener);
        return () => this.#listeners.delete(listener);
      },
      onInstalled: (listener) => {
        this.#installed.add(listener);
        return () => this.#installed.delete(listener);
      },
    };
    this.scope = testScope(clock);
    this.reports = new MemberReports({
      ...testContext(this.scope),
      replica,
      digest: () => this.#digest,
      disk: () => this.disk,
      transport: network.transportOf(letter.repeat(32)),
      epoch: 1,
      logger: { log: (_level, message) => this.lines.push(message) },
    });
  }

  apply(index: number, state: string): void {
    this.#digest = { index, hash: Buffer.from(state) };
    for (const listener of this.#listeners) listener();
  }

  install(index: number, state: string): void {
    this.#digest = { index, hash: Buffer.from(state) };
    this.fault = null;
    for (const listener of this.#installed) listener();
  }

  #status(members: readonly string[]): ReturnType<ReplicaPart["status"]> {
    const peers = members
      .filter((member) => member !== this.memberId)
      .map((member) => ({
        member,
        match: 0,
        next: 1,
        state: "replicate" as const,
        isResting: false,
        rttMs: null,
        isActive: this.active.includes(member),
      }));
    const role = this.leader === this.memberId ? "leader" : "follower";
    return {
      ...LEADER_STATUS,
      memberId: this.memberId,
      role,
      term: this.term,
      leader: this.leader,
      stalledMs: this.stalledMs,
      hungMs: this.stalledMs,
      voters: members,
      peers,
      replicaFault: this.fault,
    };
  }
}

const REPORT = {
  term: 2,
  epoch: 1,
  sentMs: 1,
  replicaSinceMs: 0,
  ...({ disk: "ok", isStuck: false, isBehind: false, isIntact: true, digests: [] } as const),
};

function idOf(letter: string): string {
  return memberIdOf(letter.repeat(32), "00000001");
}

class Group {
  readonly clock = new ManualClock();
  readonly network = new MemoryNetwork(this.clock);
  readonly members: readonly [ReportingMember, ReportingMember, ReportingMember];

  constructor() {
    const ids = ["a", "b", "c"].map(idOf);
    const [a, b, c] = ["a", "b", "c"].map(
      (letter) => new ReportingMember(letter, ids, this.network, this.clock),
    );
    if (!a || !b || !c) throw new Error("three members");
    this.members = [a, b, c];
    this.lead(a);
  }

  lead(leader: ReportingMember): void {
    for (const member of this.members) {
      member.leader = leader.memberId;
      member.term += 1;
      member.active = this.members.map(({ memberId }) => memberId);
    }
  }

  /** Sends a report from the node `from` to the first member. */
  send(from: string, report: MemberReport): Promise<Uint8Array> {
    const options = { timeoutMs: 10_000, signal: new AbortController().signal };
    return this.network
      .transportOf(from)
      .request("a".repeat(32), "replica/report", MEMBER_REPORT.encode(report), options);
  }

  /** Sends a report from the member `letter`, and resolves with the response. */
  async tell(letter: string, report: MemberReport): Promise<Uint8Array> {
    const answer = this.send(letter.repeat(32), report);
    await Promise.all([this.pass(0.25), answer.catch(() => undefined)]);
    return answer;
  }

  /** Advances the time and delivers the messages in flight. */
  async pass(seconds: number): Promise<void> {
    for (let ms = 0; ms < seconds * 1_000; ms += 250) {
      this.clock.advance(250);
      for (let round = 0; round < 4; round++) {
        await new Promise((resolve) => setImmediate(resolve));
        this.clock.advance(1);
      }
    }
  }

  get requests(): number {
    return this.network.delivered.get("replica/report") ?? 0;
  }
}

t.test("followers report only changes", async (t) => {
  const group = new Group();
  const [a, b, c] = group.members;
  for (const member of group.members) member.apply(7, "x");
  await group.pass(3);
  t.equal(group.requests, 2, "each follower once");
  await group.pass(10);
  t.equal(group.requests, 2, "and no more while nothing changes");
  b.disk = "low";
  await group.pass(2);
  t.equal(group.requests, 3);
  t.equal(a.reports.reports.get(b.memberId)?.disk, "low");
  b.stalledMs = 60_000;
  await group.pass(2);
  t.equal(group.requests, 4);
  t.equal(a.reports.reports.get(b.memberId)?.isStuck, true);
  group.lead(c);
  await group.pass(2);
  t.equal(group.requests, 6, "they report again to a new leader");
  t.equal(a.reports.reports.size, 0, "and the old leader forgets their reports");
  t.ok(group.members.every(({ fault }) => fault === null));
});

t.test("the leader keeps its reports after a failed leadership transfer", async (t) => {
  const group = new Group();
  const [a, b, c] = group.members;
  for (const member of group.members) member.apply(7, "x");
  await group.pass(2);
  a.isTransferring = true;
  t.strictSame(
    [...a.reports.reports.keys()],
    [b.memberId, c.memberId],
    "a write needs them to find a successor",
  );
  await group.pass(2);
  a.isTransferring = false;
  await group.pass(2);
  t.strictSame([...a.reports.reports.keys()], [b.memberId, c.memberId]);
  t.equal(group.requests, 2, "because followers do not repeat a delivered report");
});

t.test("a diverged follower is quarantined, and recovers with a snapshot", async (t) => {
  const group = new Group();
  const [a, b, c] = group.members;
  a.apply(7, "x");
  c.apply(7, "x");
  b.apply(7, "y");
  await group.pass(4);
  t.strictSame([a.fault, b.fault, c.fault], [null, "diverged", null]);
  t.ok(b.lines.some((line) => line.includes("differ")));
  b.install(6, "w");
  a.apply(8, "z");
  c.apply(8, "z");
  b.apply(8, "z");
  await group.pass(4);
  t.strictSame([a.fault, b.fault, c.fault], [null, null, null]);
});

t.test("a follower that resumes using its diverged replica reports it again", async (t) => {
  const group = new Group();
  const [a, b, c] = group.members;
  a.apply(7, "x");
  c.apply(7, "x");
  b.apply(7, "y");
  for (let round = 0; round < 20 && b.fault === null; round++) await group.pass(0.25);
  t.equal(b.fault, "diverged");
  // The leader's replica turned out to be damaged, so this one is back in service at once. Later the leader gets a new one.
  b.fault = null;
  await group.pass(2);
  t.equal(b.fault, "diverged", "though nothing was written since");
});

t.test("a verdict on a replica that has since been replaced does not apply to the new one", async (t) => {
  const group = new Group();
  const [a, b, c] = group.members;
  a.apply(7, "x");
  c.apply(7, "x");
  b.apply(7, "y");
  const { network } = group;
  let replaced = 0;
  network.alterAnswer = (method, body) => {
    if (method === "replica/report" && VERDICT.decode(body) === "differs") {
      replaced += 1;
      b.install(7, "x");
    }
    return body;
  };
  await group.pass(6);
  t.strictSame([a.fault, b.fault, c.fault], [null, null, null]);
  t.equal(replaced, 1, "the new replica was checked again, and matches");
});

t.test("a member that was found to diverge has no vote until it has reported its new replica", async (t) => {
  const group = new Group();
  const [a, b, c] = group.members;
  a.apply(6, "o");
  c.apply(6, "o");
  b.apply(6, "x");
  for (let round = 0; round < 20 && b.fault === null; round++) await group.pass(0.25);
  t.strictSame([a.fault, b.fault, c.fault], [null, "diverged", null]);
  b.install(6, "o");
  group.network.cut("b".repeat(32), "a".repeat(32));
  a.apply(7, "y");
  b.apply(7, "z");
  c.apply(7, "z");
  await group.pass(3);
  t.strictSame([a.fault, b.fault, c.fault], [null, null, null], "b may agree with c");
  group.network.heal();
  await group.pass(4);
  t.strictSame([a.fault, b.fault, c.fault], ["diverged", null, null]);
});

t.test("a leader with a quarantined replica judges no other member", async (t) => {
  const group = new Group();
  const [a, b, c] = group.members;
  a.apply(7, "x");
  b.apply(7, "y");
  a.fault = "diverged";
  a.active = [b.memberId];
  group.network.cut("c".repeat(32), "a".repeat(32));
  await group.pass(4);
  t.strictSame(
    [b.fault, c.fault],
    [null, null],
    "its digest would count as the leader's until it has stepped down",
  );
});

t.test("a voter's report of an earlier entry does not decide which replica is right", async (t) => {
  const group = new Group();
  const [a, b, c] = group.members;
  for (const member of group.members) member.apply(6, "o");
  await group.pass(2);
  a.apply(7, "x");
  b.apply(7, "y");
  await group.pass(2);
  t.strictSame([a.fault, b.fault, c.fault], [null, null, null]);
  c.apply(7, "y");
  await group.pass(2);
  t.strictSame([a.fault, b.fault, c.fault], ["diverged", null, null]);
});

t.test("the verdict waits for a voter that has not reported yet", async (t) => {
  const group = new Group();
  const [a, b, c] = group.members;
  a.apply(7, "x");
  b.apply(7, "y");
  group.network.cut("c".repeat(32), "a".repeat(32));
  await group.pass(4);
  t.strictSame([a.fault, b.fault], [null, null]);
  c.apply(7, "y");
  group.network.heal();
  await group.pass(4);
  t.strictSame([a.fault, b.fault, c.fault], ["diverged", null, null], "here it is the leader");
});

t.test("the verdict does not wait forever for a voter that has stopped applying entries", async (t) => {
  const group = new Group();
  const [a, b, c] = group.members;
  for (const member of group.members) member.apply(6, "o");
  await group.pass(2);
  // The member responds, but its database has stalled.
  c.stalledMs = 60_000;
  a.apply(7, "x");
  b.apply(7, "y");
  await group.pass(8);
  t.strictSame([a.fault, b.fault, c.fault], [null, null, null]);
  t.strictSame(
    a.lines.filter((line) => line.includes("Waiting for a majority to decide")).length,
    1,
    "the wait is logged immediately, and only once",
  );
  await group.pass(4);
  t.strictSame(
    [a.fault, b.fault, c.fault],
    [null, "diverged", null],
    "the leader's replica wins, because clients have seen it",
  );
  c.apply(7, "x");
  b.install(7, "x");
  await group.pass(3);
  b.apply(8, "v");
  c.apply(8, "w");
  a.apply(8, "w");
  await group.pass(3);
  t.strictSame([a.fault, b.fault, c.fault], [null, "diverged", null]);
});

t.test(
  "a member that was found to diverge does not support one that later reports the same digest",
  async (t) => {
    const group = new Group();
    const [a, b, c] = group.members;
    for (const member of [b, c]) member.leader = null;
    const reportFrom = (member: string, sentMs: number, state: string, replicaSinceMs = 0): MemberReport => {
      const digests = [{ index: 7, hash: Buffer.from(state) }];
      return { ...REPORT, member, sentMs, replicaSinceMs, digests };
    };
    const verdict = async (letter: string, report: MemberReport) =>
      VERDICT.decode(await group.tell(letter, report));
    a.apply(7, "x");
    a.active = [a.memberId, b.memberId];
    t.equal(await verdict("b", reportFrom(b.memberId, 1, "y")), "differs");
    a.active = [a.memberId, b.memberId, c.memberId];
    t.equal(await verdict("c", reportFrom(c.memberId, 1, "y")), "unknown");
    t.equal(a.fault, null, "b is fetching the leader's snapshot");
    t.equal(await verdict("b", reportFrom(b.memberId, 2, "x", 1)), "same");
    t.equal(await verdict("c", reportFrom(c.memberId, 2, "y")), "differs");
  },
);

t.test("a new replica is reported even if it ends at the same entry as the old one", async (t) => {
  const group = new Group();
  const [, b, c] = group.members;
  for (const member of group.members) member.apply(7, "x");
  await group.pass(3);
  c.install(7, "x");
  b.install(7, "y");
  await group.pass(3);
  t.strictSame([b.fault, c.fault], ["diverged", null]);
});

t.test(
  "a leader that differs from the majority quarantines its replica, and one of the majority takes over",
  async (t) => {
    const group = new Group();
    const [a, b, c] = group.members;
    a.apply(7, "x");
    b.apply(7, "y");
    c.apply(7, "y");
    await group.pass(4);
    t.strictSame([a.fault, b.fault, c.fault], ["diverged", null, null]);
    t.equal(a.successor, b.memberId);
    group.lead(b);
    await group.pass(4);
    t.strictSame([b.fault, c.fault], [null, null], "no other replica is quarantined");
  },
);

t.test("a late report is ignored, also one from an earlier process", async (t) => {
  const group = new Group();
  const [a, b] = group.members;
  const known = () => a.reports.reports.get(b.memberId)?.disk;
  b.leader = null;
  const sendReport = (change: Partial<MemberReport>): Promise<Uint8Array> =>
    group.tell("b", { ...REPORT, member: b.memberId, ...change });
  await sendReport({ sentMs: 2, disk: "low" });
  t.equal(known(), "low");
  await sendReport({ sentMs: 1, disk: "critical" });
  t.equal(known(), "low");
  await sendReport({ sentMs: 3, disk: "ok" });
  t.equal(known(), "ok");
  await sendReport({ epoch: 2, sentMs: 1, disk: "critical" });
  t.equal(known(), "critical");
  await sendReport({ epoch: 1, sentMs: 4, disk: "low" });
  t.equal(known(), "critical", "a report from the previous process");
  for (const member of group.members) void member.scope.close();
});

t.test("a report from another term is rejected", async (t) => {
  const group = new Group();
  const [a, b] = group.members;
  b.leader = null;
  a.term = 7;
  for (const term of [6, 8]) {
    const reported = group.tell("b", { ...REPORT, member: b.memberId, term, disk: "low" });
    await t.rejects(reported, { code: "not-leader" }, `term ${term}`);
  }
  t.equal(a.reports.reports.size, 0);
  await group.tell("b", { ...REPORT, member: b.memberId, term: 7, disk: "low" });
  t.equal(a.reports.reports.get(b.memberId)?.disk, "low");
});

t.test("a report that was in flight when its replica was quarantined does not count", async (t) => {
  const group = new Group();
  const [a, b, c] = group.members;
  for (const member of [b, c]) member.leader = null;
  const hash = (state: string): Uint8Array => Buffer.from(state);
  const reported = { ...REPORT, member: b.memberId, digests: [{ index: 7, hash: hash("y") }] };
  a.apply(7, "x");
  await group.tell("c", { ...REPORT, member: c.memberId, digests: [{ index: 7, hash: hash("x") }] });
  t.equal(VERDICT.decode(await group.tell("b", reported)), "differs");
  a.apply(9, "w");
  const digests = [...reported.digests, { index: 9, hash: hash("v") }];
  t.equal(VERDICT.decode(await group.tell("b", { ...reported, sentMs: 2, digests })), "differs");
  const later = { ...REPORT, member: c.memberId, sentMs: 2, digests: [{ index: 9, hash: hash("v") }] };
  await group.tell("c", later);
  t.equal(a.fault, null, "b's old replica does not support c's");
  const fresh = { ...reported, sentMs: 3, replicaSinceMs: 1, digests: [{ index: 9, hash: hash("v") }] };
  await group.tell("b", fresh);
  t.equal(a.fault, "diverged", "its new one does");
});

t.test("a node can only report for itself", async (t) => {
  const group = new Group();
  const [a, b] = group.members;
  const send = (from: string, member: string): Promise<Uint8Array> => group.send(from, { ...REPORT, member });
  for (const [from, member] of [
    ["c".repeat(32), b.memberId],
    ["d".repeat(32), idOf("d")],
  ] as const) {
    const refused = t.rejects(send(from, member), { code: "failed", message: /not a member/ });
    await group.pass(0.5);
    await refused;
  }
  t.notOk(a.reports.reports.has(idOf("d")));
  for (const member of group.members) void member.scope.close();
  t.equal(group.clock.timers, 0);
});

t.test("a report with too many digests, or too long a hash, is rejected", async (t) => {
  const decode = (count: number, hashBytes: number) => {
    const digests = Array.from({ length: count }, () => [1, new Uint8Array(hashBytes)]);
    return MEMBER_REPORT.tryDecode(RAW.encode(["m", 1, 1, 1, 1, 0, false, false, true, digests]));
  };
  t.ok(decode(64, 64));
  t.equal(decode(65, 1), null);
  t.equal(decode(1, 65), null);
});
