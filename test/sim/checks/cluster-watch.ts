import { hasQuorum, membersOf } from "../../../agent/core/raft/quorum.ts";
import type { Raft } from "../../../agent/core/raft/raft.ts";
import {
  type Configuration,
  EMPTY_CONFIGURATION,
  type PlacedConfiguration,
} from "../../../agent/core/raft/types.ts";
import type { ReplicaFault } from "../../../agent/core/replica/snapshot-request.ts";
import type { LogPosition, StoreEntry } from "../../../agent/core/store/data/types.ts";
import type { Effect } from "../model/model-file.ts";
import { KnownEntries, LogWatch } from "./log-watch.ts";
import { check } from "./violation.ts";

/** The index of a cluster's first configuration (`foundCluster`). */
const FOUNDING_INDEX = 1;

/** The part of a member's in-memory Raft state that is checked. Its disk may lag behind. */
export type Standing = Pick<
  Raft,
  "id" | "role" | "term" | "configuration" | "configurationIndex" | "commitIndex" | "base" | "termAt"
>;

/**
 * Observes the cluster with global knowledge that no member has, and fails at the first step that violates a safety property (Raft figure
 * 3: election safety, log matching, leader completeness, state machine safety).
 */
export class ClusterWatch {
  readonly #knownEntries = new KnownEntries();
  readonly #logs = new Map<string, LogWatch>();
  readonly #leaders = new Map<number, string>();
  /** The candidate that got each vote, by term and voter. */
  readonly #votes = new Map<number, Map<string, string>>();
  /** The terms of all entries ever committed, from index 0. Append-only. */
  readonly #committed: number[] = [0];
  /** The term in which each of those entries was committed. A leader also commits entries of earlier terms. */
  readonly #committedIn: number[] = [0];
  /**
   * The highest index that a leader has committed by counting replicas, and the configuration it counted with. No member's commit index may
   * be higher.
   */
  #counted: { readonly index: number; readonly by: Pick<Configuration, "voters" | "outgoing"> } = {
    index: 0,
    by: EMPTY_CONFIGURATION,
  };
  /** All committed configurations. A log that begins with a snapshot may not hold the last one. */
  readonly #configurations: PlacedConfiguration[] = [];
  /** Former members, which are not in the last configuration. */
  readonly #left = new Set<string>();
  readonly #commits = new Map<string, number>();
  /** Voter sets that were requested but are not in any log yet. */
  readonly #wanted = new Set<readonly string[]>();
  /** The state of each member's latest process. */
  readonly #members = new Map<string, Standing>();
  /** How many heartbeat and append responses were sent to each member. */
  readonly #answers = new Map<string, number>();
  readonly #writtenAt = new Map<string, number>();
  /** True once the history has forked (see `drillLostWrites`). Earlier commits prove nothing after that. */
  hasForked = false;

  logOf(memberId: string): LogWatch {
    const known = this.#logs.get(memberId);
    if (known !== undefined) return known;
    const isCommitted = (index: number) => this.hasForked || this.#committed[index] !== undefined;
    const log = new LogWatch(memberId.slice(0, 8), this.#knownEntries, isCommitted);
    this.#logs.set(memberId, log);
    return log;
  }

  get elections(): number {
    return this.#leaders.size;
  }

  get commitIndex(): number {
    return this.#committed.length - 1;
  }

  /** The highest index that a leader has committed by counting replicas. */
  get countedIndex(): number {
    return this.#counted.index;
  }

  /** The last committed configuration. */
  get #configuration(): Configuration {
    return this.#configurations.at(-1)?.configuration ?? EMPTY_CONFIGURATION;
  }

  started(memberId: string, commit: number): void {
    this.#commits.set(memberId, commit);
    this.#members.delete(memberId);
  }

  /** Records that a vote was sent. It can never be revoked, not even by a crash (Raft 5.2). */
  voted(voter: string, term: number, candidate: string): void {
    const votes = this.#votes.get(term) ?? new Map<string, string>();
    this.#votes.set(term, votes);
    const known = votes.get(voter) ?? candidate;
    check(known === candidate, () => `${voter} voted for ${known} and ${candidate} in term ${term}`);
    votes.set(voter, candidate);
  }

  /** Records that a heartbeat or append response was sent to this member. */
  answered(leader: string): void {
    this.#answers.set(leader, (this.#answers.get(leader) ?? 0) + 1);
  }

  /**
   * Records a read index request, and returns a function to call when the leader grants it. Only responses sent after the request prove
   * that it was still the leader (Raft thesis 6.4). This is checked directly, because the mistake rarely causes a stale read.
   */
  readAsked(leader: Pick<Standing, "id" | "configuration">): () => void {
    const { id } = leader;
    const isAlone = (): boolean => hasQuorum(leader.configuration, (voter) => voter === id);
    const before = this.#answers.get(id);
    const wasAlone = isAlone();
    return () =>
      check(
        wasAlone || isAlone() || this.#answers.get(id) !== before,
        () => `${id} confirmed a read without any response since the read was requested`,
      );
  }

  /** Call this after every step of a member. */
  observe(member: Standing, replicaFault: ReplicaFault | null = null): void {
    const { id, role, commitIndex } = member;
    this.#members.set(id, member);
    if (this.hasForked) {
      if (role === "leader") this.#checkOnlyLeader(member);
      return;
    }
    this.#checkInForce(member, replicaFault);
    if (role === "leader") this.#observeLeader(member);
    const before = this.#commits.get(id) ?? 0;
    if (commitIndex === before) return;
    check(commitIndex > before, () => `the commit index of ${id} fell from ${before} to ${commitIndex}`);
    check(
      commitIndex <= this.#counted.index,
      () => `${id} committed ${commitIndex}, which nobody has counted`,
    );
    this.#commits.set(id, commitIndex);
    for (let index = before + 1; index <= commitIndex; index += 1) this.#commit(member, index);
  }

  /** Records that a member's store has applied an entry. */
  applied(memberId: string, entry: StoreEntry, { written }: Effect): void {
    if (this.hasForked) return;
    const { index, term } = entry;
    check(
      this.#committed[index] === term,
      () => `${memberId} applied ${index}/${term}, which is not committed`,
    );
    check(
      this.logOf(memberId).durableTerm(index) === term,
      () => `${memberId} applied ${index}/${term} before its own log had it durably`,
    );
    const values = new Set(written.map(({ value }) => value));
    check(values.size === written.length, () => `a write took effect twice in entry ${index}`);
    for (const value of values) {
      const at = this.#writtenAt.get(value) ?? index;
      check(at === index, () => `the write of ${value} took effect twice: at ${at} and at ${index}`);
      this.#writtenAt.set(value, index);
    }
  }

  /**
   * Checks that a member may discard its data: without it, a majority of the configuration that counted the last commit must hold that
   * entry. This may not be the last committed configuration, because the entry that leaves a joint one takes effect before it commits.
   */
  givenUp(memberId: string): void {
    if (this.hasForked) return;
    const { index: commitIndex, by } = this.#counted;
    const isHeldBy = (log: LogWatch | undefined) =>
      log !== undefined &&
      (log.baseIndex >= commitIndex || log.durableTerm(commitIndex) === this.#committed[commitIndex]);
    for (const set of [by.voters, by.outgoing]) {
      const holders = set.filter((voter) => voter !== memberId && isHeldBy(this.#logs.get(voter)));
      check(
        set.length === 0 || holders.length * 2 > set.length,
        () =>
          `${memberId} gives up its data, and ${holders.length} of ${set.length} others hold ${commitIndex}`,
      );
    }
  }

  /** Records that a member has installed a snapshot. */
  installed(memberId: string, { index, term }: LogPosition): void {
    if (this.hasForked) return;
    check(
      this.#committed[index] === term,
      () => `${memberId} installed ${index}/${term}, which is not committed`,
    );
  }

  /** Records that a leader was asked for these voters. It may propose them at any time until the returned function is called. */
  wanted(voters: readonly string[]): () => void {
    const entry = [...voters];
    this.#wanted.add(entry);
    return () => this.#wanted.delete(entry);
  }

  /** True if every configuration that is or may come into force has a majority without the members of `lost`. */
  hasQuorumWithout(lost: ReadonlySet<string>): boolean {
    if (!this.#isFoundedWithout(lost)) return false;
    const written = [...this.#logs.values()].flatMap((log) => log.configurationsFrom(this.commitIndex));
    // A member with a full disk may use a configuration that it has not written yet.
    const inForce = [...this.#members.values()].map(({ configuration }) => configuration);
    const wanted = [...this.#wanted].map((voters) => ({ voters, outgoing: [] }));
    return [this.#configuration, ...written, ...inForce, ...wanted].every(
      ({ voters, outgoing }) => isMajorityLeft(voters, lost) && isMajorityLeft(outgoing, lost),
    );
  }

  /** Records that a write was acknowledged to a client. */
  acknowledged(value: string): void {
    check(
      this.hasForked || this.#writtenAt.has(value),
      () => `the write of ${value} was acknowledged and never happened`,
    );
  }

  /** Until the founding entry is committed, only one disk may hold it. If that disk were lost, no member could ever campaign. */
  #isFoundedWithout(lost: ReadonlySet<string>): boolean {
    if (this.commitIndex >= FOUNDING_INDEX) return true;
    return [...this.#logs].some(
      ([memberId, log]) => !lost.has(memberId) && log.durableTerm(FOUNDING_INDEX) !== undefined,
    );
  }

  #observeLeader(leader: Standing): void {
    const { id, term, commitIndex } = leader;
    if (this.#leaders.get(term) !== id) this.#newLeader(leader);
    if (commitIndex <= this.#counted.index) return;
    // Counting replicas commits only entries of the current term, and with them all earlier ones (Raft 5.4.2, figure 8).
    const found = leader.termAt(commitIndex);
    check(found === term, () => `${id} committed ${commitIndex}/${found} by counting in term ${term}`);
    this.#checkConfiguration(leader);
    this.#checkDurable(leader);
    this.#counted = { index: commitIndex, by: leader.configuration };
  }

  #newLeader(leader: Standing): void {
    const { id, term, base } = leader;
    this.#checkOnlyLeader(leader);
    this.#checkConfiguration(leader);
    this.#checkElected(leader);
    for (const [index, committedTerm] of this.#committed.entries()) {
      // Votes may arrive after a later term has committed more entries. Raft 5.4.3 covers earlier terms only.
      if (index < base.index || (this.#committedIn[index] ?? 0) >= term) continue;
      const found = leader.termAt(index);
      check(
        found === committedTerm,
        () => `${id} leads term ${term} with ${index}/${found} in place of ${index}/${committedTerm}`,
      );
    }
  }

  #checkOnlyLeader({ id, term }: Pick<Standing, "id" | "term">): void {
    const known = this.#leaders.get(term) ?? id;
    check(known === id, () => `${id} and ${known} both lead term ${term}`);
    this.#leaders.set(term, id);
  }

  /**
   * A member's configuration must be in its log, even after a truncation (Raft 6), or be the last one in the compacted prefix. A member
   * that has lost its databases may not know it.
   */
  #checkInForce(member: Standing, replicaFault: ReplicaFault | null): void {
    const { id, base, configurationIndex: index } = member;
    if (index <= base.index) {
      const last = this.#configurations.findLast((placed) => placed.index <= base.index);
      const isUnknown = index === 0 && replicaFault !== null;
      check(
        isUnknown || index === (last?.index ?? 0),
        () =>
          `${id} goes by the configuration of ${index}, the last one of its snapshot is of ${last?.index}`,
      );
      return;
    }
    const log = this.logOf(id);
    const term = member.termAt(index);
    check(
      term !== undefined && (log.term(index) !== term || log.configurationAt(index) !== undefined),
      () => `${id} goes by a configuration of ${index}, where its log has none`,
    );
  }

  /** A leader must use the last configuration in its log, committed or not (Raft 6). That entry may not be written yet. */
  #checkConfiguration(leader: Standing): void {
    const { id, configuration, configurationIndex: index } = leader;
    const log = this.logOf(id);
    const term = leader.termAt(index);
    // A full disk may still hold a configuration that the member has since truncated in memory.
    const last = log.configurationIndex;
    const isCutOff = leader.termAt(last) !== log.term(last) && last > leader.base.index;
    check(
      index >= last || isCutOff,
      () => `${id} goes by the configuration of ${index}, its log has one at ${log.configurationIndex}`,
    );
    // A snapshot replaces all earlier entries.
    if (index <= log.baseIndex || (term !== undefined && log.term(index) !== term)) return;
    check(
      JSON.stringify(configuration) === JSON.stringify(log.configurationAt(index)),
      () => `${id} goes by a configuration that does not stand in its log at ${index}`,
    );
  }

  /** A leader needs votes from a majority of each set of its configuration. Every voter counts once. */
  #checkElected({ id, term, configuration }: Standing): void {
    const votes = this.#votes.get(term);
    for (const set of [configuration.voters, configuration.outgoing]) {
      const granted = set.filter((voter) => voter === id || votes?.get(voter) === id);
      check(
        set.length === 0 || granted.length * 2 > set.length,
        () => `${id} leads term ${term} with ${granted.length} votes of ${set.length}`,
      );
    }
  }

  #commit(member: Standing, index: number): void {
    const { id, base } = member;
    const known = this.#committed[index];
    if (index < base.index) {
      check(
        known !== undefined,
        () => `${id} has a snapshot of ${base.index}, and nobody committed ${index}`,
      );
      return;
    }
    const term = member.termAt(index);
    check(
      known === undefined || known === term,
      () => `${id} committed ${index}/${term}, others ${index}/${known}`,
    );
    if (known !== undefined) return;
    check(term !== undefined, () => `${id} committed ${index}, which it does not hold`);
    this.#committed[index] = term;
    this.#committedIn[index] = member.term;
    const holder = [...this.#logs.values()].find((log) => log.durableTerm(index) === term);
    const configuration = holder?.configurationAt(index);
    if (configuration === undefined) return;
    this.#checkNewcomers(configuration);
    this.#configurations.push({ index, configuration });
  }

  /** A removed member must never return: its log may lack entries that it acknowledged. */
  #checkNewcomers(next: Configuration): void {
    const staying = membersOf(next);
    for (const id of staying)
      check(!this.#left.has(id), () => `${id} was removed from the cluster and is a member again`);
    for (const id of membersOf(this.#configuration)) if (!staying.has(id)) this.#left.add(id);
  }

  /**
   * A majority of disks must hold what a leader commits, in both sets of a joint configuration. A leader never changes its configuration in
   * the step that commits, so the configuration seen here is the one that it counted with.
   */
  #checkDurable({ id, term, commitIndex, configuration }: Standing): void {
    for (const set of [configuration.voters, configuration.outgoing]) {
      const holders = set.filter((voter) => this.#logs.get(voter)?.durableTerm(commitIndex) === term);
      check(
        set.length === 0 || holders.length * 2 > set.length,
        () => `${id} committed ${commitIndex}/${term}, which ${holders.length} of ${set.length} disks hold`,
      );
    }
  }
}

export function isMajorityLeft(voters: readonly string[], lost: ReadonlySet<string>): boolean {
  return voters.length === 0 || voters.filter((voter) => lost.has(voter)).length * 2 < voters.length;
}
