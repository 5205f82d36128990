import type { Mutation } from "./mutation.ts";

/** Disables term leaps. With them, a voter is never asked twice in one term, whatever it has forgotten. */
const NO_TERM_LEAPS = { file: "core/raft/core.ts", find: "options.termLeapMax", replace: "0" };

/** Bugs in the consensus algorithm. */
export const RAFT_MUTATIONS: readonly Mutation[] = [
  {
    name: "count a duplicated vote twice",
    file: "core/raft/campaign.ts",
    find: "if (this.#responses.has(member)) return; this.#responses.set(member, granted);",
    replace: `
      const voters = [...votersOf(this.#core.configuration)];
      const other = this.#responses.has(member) && voters.find((voter) => !this.#responses.has(voter));
      this.#responses.set(other || member, granted);
    `,
    seeds: 250,
  },
  {
    name: "commit an old-term entry by counting",
    file: "core/raft/leader.ts",
    find: "if (index <= commit || log.term(index) !== term) return;",
    replace: "if (index <= commit) return;",
    seeds: 800,
  },
  {
    name: "skip the vote's sync",
    file: "core/raft/roles.ts",
    find: 'core.outbox.sendAfterHardState({ kind: "vote-response",',
    replace: 'core.outbox.send({ kind: "vote-response",',
    also: [NO_TERM_LEAPS],
    seeds: 1000,
  },
  {
    name: "answer a read without the round",
    file: "core/raft/leader.ts",
    find: "this.#reads.confirmed(this.#peers.quorumReadContext(this.#reads.context));",
    replace: "this.#reads.confirmed(this.#reads.context);",
    seeds: 150,
  },
  {
    name: "grant a vote to a log that is behind",
    file: "core/raft/roles.ts",
    find: "const isComplete = core.log.isCoveredBy(request.lastTerm, request.lastIndex) && request.lastIndex >= core.commit &&",
    replace: "const isComplete =",
    seeds: 50,
  },
  {
    name: "append entries without checking the previous one",
    file: "core/raft/follower.ts",
    find: "if (core.log.term(previousIndex) !== previousTerm) {",
    replace: "if (core.log.term(previousIndex) === undefined) {",
    seeds: 100,
  },
  {
    name: "a reordered append truncates the log",
    file: "core/raft/follower.ts",
    find: "return start === -1 ? [] : entries.slice(start);",
    replace: "return entries;",
    seeds: 30,
  },
  {
    name: "the leader counts itself before its own sync",
    file: "core/raft/raft.ts",
    find: "this.#roles.current.flush(); isSettled = true;",
    replace:
      "this.#roles.current.flush(); isSettled = true; this.#roles.leader?.persisted(this.#core.log.lastIndex);",
    seeds: 30,
  },
  {
    name: "count a member for what it does not hold",
    file: "core/raft/leader.ts",
    find: "if (isForked || isLacking || index > log.lastIndex) {",
    replace: "if (false) {",
    also: [
      {
        file: "core/raft/follower.ts",
        find: "const index = isForked ? 0 : committed.index;",
        replace: "const index = committed.index;",
      },
    ],
    seeds: 60,
  },
  {
    name: "apply before the own log is durable",
    file: "core/raft/raft.ts",
    find: "return this.#core.applicable;",
    replace: "return this.#core.commit;",
    seeds: 40,
  },
  {
    name: "forget the vote in a crash",
    file: "core/raft/core.ts",
    find: "this.#vote = options.hardState.vote;",
    replace: "this.#vote = null;",
    also: [NO_TERM_LEAPS],
    seeds: 30,
  },
  {
    name: "serve reads before an entry of the own term is committed",
    file: "core/raft/leader.ts",
    find: "this.#core.commit >= this.#firstIndex && this.#reads",
    replace: "this.#reads",
    seeds: 30,
  },
  {
    name: "never send a lost append again",
    stops: true,
    file: "core/raft/progress.ts",
    find: "this.#retriedMs = nowMs; this.#isProbeOut = false; return true;",
    replace: "this.#retriedMs = nowMs; return false;",
    seeds: 50,
  },
  {
    name: "forget the rollback of a configuration",
    file: "core/raft/configuration-change.ts",
    find: "this.#later = this.#later.filter(({ index }) => index < from);",
    replace: ";",
    // About one seed in 100 shows it.
    seeds: 700,
  },
  {
    name: "judge a log by its length alone",
    file: "core/raft/entry-log.ts",
    find: "return lastTerm > this.lastTerm || (lastTerm === this.lastTerm && lastIndex >= this.lastIndex);",
    replace: "return lastIndex >= this.lastIndex;",
    seeds: 1500,
  },
  {
    name: "ask for votes before the own one is durable",
    file: "core/raft/campaign.ts",
    find: "core.outbox.sendAfterHardState( to === core.id",
    replace: "core.outbox.send(to === core.id",
    also: [NO_TERM_LEAPS],
    seeds: 4000,
  },
  {
    name: "count learners as voters",
    file: "core/raft/quorum.ts",
    find: ": [configuration.voters];",
    replace: ": [[...configuration.voters, ...configuration.learners]];",
    seeds: 50,
  },
  {
    name: "the outgoing voters of a joint configuration decide nothing",
    file: "core/raft/quorum.ts",
    find: "? [configuration.voters, configuration.outgoing]",
    replace: "? [configuration.voters]",
    seeds: 50,
  },
  {
    name: "leave the joint configuration before it is committed",
    file: "core/raft/leader.ts",
    find: "if (commit < configurationIndex) return; if (isJoint(configuration)) {",
    replace:
      "if (commit < configurationIndex && !isJoint(configuration)) return; if (isJoint(configuration)) {",
    seeds: 50,
  },
  {
    name: "a snapshot leaves the old configuration in force",
    file: "core/raft/core.ts",
    find: "this.#configurations.replace(configuration);",
    replace: ";",
    seeds: 120,
  },
  {
    name: "a heartbeat commits what its follower may not hold",
    file: "core/raft/peers.ts",
    find: "commit: Math.min(commit, match),",
    replace: "commit,",
    seeds: 30,
  },
  {
    name: "know a committed entry by its index alone",
    file: "core/raft/core.ts",
    find: "if (this.log.term(position.index) === position.term) {",
    replace: "if (position.index <= this.log.lastIndex) {",
    seeds: 300,
  },
  {
    name: "replacement entries count as durable at once",
    file: "core/raft/durability.ts",
    find: "this.#persisted = Math.min(this.#persisted, from - 1);",
    replace: ";",
    seeds: 80,
  },
  {
    name: "any heartbeat's answer confirms the newest read round",
    file: "core/raft/leader.ts",
    find: "progress.confirmedRead(readContext);",
    replace: "progress.confirmedRead(this.#reads.context);",
    seeds: 1000,
  },
  {
    name: "reads outlive the leadership in which they were asked",
    file: "core/raft/roles.ts",
    find: "if (this.#current instanceof Leader) this.#reads.abort();",
    replace: ";",
    seeds: 300,
  },
  {
    name: "a leader that is voted out stays",
    stops: true,
    file: "core/raft/leader.ts",
    find: "} else if (!configuration.voters.includes(id) && !this.#handover.isFinal) {",
    replace: "} else if (false) {",
    seeds: 60,
  },
  {
    name: "the new voters of a joint configuration confirm reads alone",
    file: "core/raft/peers.ts",
    find: "return quorumWatermark(this.#core.configuration, (voter) => voter === this.#core.id ? own",
    replace:
      "return quorumWatermark({ ...this.#core.configuration, outgoing: [] }, (voter) => voter === this.#core.id ? own",
    seeds: 1300,
  },
  {
    // This needs an empty append, because one with entries first truncates whatever conflicts with them.
    name: "commit past the position of an empty append",
    file: "core/raft/follower.ts",
    find: "core.commitTo(Math.min(request.commit, agreedIndex));",
    replace: "core.commitTo(Math.min(request.commit, core.log.lastIndex));",
    also: [
      {
        file: "core/raft/peers.ts",
        find: "const entries = progress.canSend ?",
        replace: 'const entries = progress.canSend && progress.state !== "probe" ?',
      },
    ],
    seeds: 50,
  },
  {
    name: "committed bytes count as uncommitted forever",
    stops: true,
    file: "core/raft/leader.ts",
    find: "this.#uncommittedBytes -= entryBytes(entry);",
    replace: ";",
    seeds: 20,
  },
  {
    name: "a leader that hears no quorum stays",
    stops: true,
    file: "core/raft/leader.ts",
    find: "if (!this.#peers.hearsQuorum()) {",
    replace: "if (false) {",
    seeds: 80,
  },
  {
    name: "wait for the election timeout when the leader is known to be gone",
    file: "core/raft/raft.ts",
    find: "if (follower?.leader === leader) follower.campaignWithin(delayMs);",
    replace: ";",
    seeds: 80,
  },
];
