import type { Message } from "../../../agent/core/raft/messages.ts";
import type { Raft } from "../../../agent/core/raft/raft.ts";
import type { MemberId, RaftLimits } from "../../../agent/core/raft/types.ts";
import { describeConfiguration, describeMessage, describeWrite } from "./describe.ts";
import { bootstrapDisk, type Disk, type Store, votersOnly } from "./disk.ts";
import { Member } from "./member.ts";

export interface ConversationOptions {
  /** The members with their disks, or only their names. With names only, all are voters and hold that configuration. */
  readonly members: readonly MemberId[] | Readonly<Record<MemberId, Disk>>;
  /**
   * Where in [T, 2T) each member's election timeouts fall, as a float in [0, 1). By default they follow the order of the members, so that
   * the first one campaigns first.
   */
  readonly jitter?: Readonly<Record<MemberId, number>>;
  /** See `RaftOptions`. By default, terms increase by one. */
  readonly termLeapMax?: number;
  readonly limits?: RaftLimits;
  /** By default, leaders never go quiescent. */
  readonly idleHeartbeatMs?: number;
  /** By default, a member that starts waits for a whole election timeout. */
  readonly firstElectionMs?: number;
}

/** Selects messages by kind, sender and recipient. All given fields must match. */
export type Selection = Partial<Pick<Message, "kind" | "from" | "to">>;

/** What happens to a message when it is sent. */
export type Fate = "arrives" | "is lost" | "arrives twice" | "waits";

const ARROWS: Record<Fate, string> = { arrives: "->", "is lost": "-x", "arrives twice": "=>", waits: "-|" };

/** Round numbers, so that the times in tests are easy to follow. */
export const HEARTBEAT_MS = 100;
export const ELECTION_MS = 1000;
export const ELECTION_MAX_MS = 10_000;

/**
 * A scripted cluster that records a transcript of its messages.
 *
 * Nothing happens by itself. Time advances with `run`. After each step, messages are delivered in the order they were sent and disks finish
 * their writes, until nothing is left to do. `fate` decides what happens to each message, `holdDisk` delays writes, and `crash` loses them.
 *
 *     a -> b  text      sent, and delivered later (-x lost, => duplicated, -| held until `release`)
 *     a disk  text      a write became durable
 *     a: text           an event on a
 */
export class Conversation {
  readonly #members = new Map<MemberId, Member>();
  /** Decides what happens to each message as it is sent. */
  fate: (message: Message) => Fate = () => "arrives";
  readonly #heldDisks = new Set<MemberId>();
  readonly #said = new Map<MemberId, string>();
  #network: Message[] = [];
  #held: Message[] = [];
  #lines: { readonly from: string; readonly to: string[]; readonly arrow: string; readonly text: string }[] =
    [];
  readonly #ofMembers: Pick<ConversationOptions, "termLeapMax" | "limits">;
  readonly #idleHeartbeatMs: number | undefined;
  readonly #firstElectionMs: number | undefined;
  #nowMs = 0;

  constructor(options: ConversationOptions) {
    this.#ofMembers = options;
    this.#idleHeartbeatMs = options.idleHeartbeatMs;
    this.#firstElectionMs = options.firstElectionMs;
    const disks = disksOf(options.members);
    for (const [at, [id, disk]] of disks.entries()) {
      this.#add(id, disk, options.jitter?.[id] ?? at / disks.length);
    }
    this.takeTranscript();
  }

  get nowMs(): number {
    return this.#nowMs;
  }

  raft(id: MemberId): Raft {
    return this.#member(id).raft;
  }

  disk(id: MemberId): Disk {
    return this.#member(id).disk;
  }

  /** The current state machine of `id`, which also serves as its snapshot. */
  store(id: MemberId): Store {
    return this.#member(id).store;
  }

  /** `id` makes its state machine durable and compacts its log up to there. */
  compact(id: MemberId): void {
    this.#member(id).compact();
    const { index, term } = this.raft(id).base;
    this.#note(id, `log begins behind ${index}/${term}`);
  }

  /** `id` has fetched a snapshot and installs it. */
  restore(id: MemberId, snapshot: Store): boolean {
    this.#note(id, `installs the snapshot ${snapshot.index}/${snapshot.term}`);
    this.#member(id).install(snapshot);
    return this.act(id, (raft) => raft.restore(snapshot));
  }

  /** Lets `id` act, and then runs the cluster until it is idle. */
  act<Result>(id: MemberId, input: (raft: Raft) => Result): Result {
    const member = this.#member(id);
    member.advance(this.#nowMs);
    const result = input(member.raft);
    this.#collect(member);
    this.settle();
    return result;
  }

  /** Advances time. Each member acts at its deadlines. */
  run(ms: number): void {
    const endMs = this.#nowMs + ms;
    for (;;) {
      const due = [...this.#members.values()].reduce((a, b) => (b.deadlineMs < a.deadlineMs ? b : a));
      if (due.deadlineMs > endMs) break;
      this.#nowMs = Math.max(this.#nowMs, due.deadlineMs);
      this.#collect(due);
      this.settle();
    }
    this.#nowMs = endMs;
  }

  /** Delivers messages and completes writes until the cluster is idle. */
  settle(): void {
    for (;;) {
      const message = this.#network.shift();
      if (message !== undefined) {
        this.#deliver(message);
        continue;
      }
      const writers = [...this.#members.values()].filter(
        (member) => member.writes.length > 0 && !this.#heldDisks.has(member.id),
      );
      if (writers.length === 0) return;
      for (const writer of writers) this.#persist(writer);
    }
  }

  /** Delivers an old message, or one that the test has made up. */
  inject(message: Message): void {
    this.#line(message.from, message.to, "late", describeMessage(message));
    this.#network.push(message);
    this.settle();
  }

  /** The messages that are waiting for `release`. */
  get held(): readonly Message[] {
    return this.#held;
  }

  /** Delivers the held messages in the given order, by default as they were sent. Those that `order` leaves out are lost. */
  release(order: (held: readonly Message[]) => readonly Message[] = (held) => held): void {
    const messages = order(this.#held);
    this.#held = [];
    for (const message of messages) this.inject(message);
  }

  /** Writes of `id` stay unfinished from now on. */
  holdDisk(id: MemberId): void {
    this.#heldDisks.add(id);
  }

  releaseDisk(id: MemberId): void {
    this.#heldDisks.delete(id);
    this.settle();
  }

  /** See `Member.forgetVoidWrites`. */
  forgetVoidWrites(id: MemberId): void {
    this.#member(id).forgetVoidWrites();
  }

  /** Completes a single write of a held disk. */
  persistOne(id: MemberId): void {
    this.#persist(this.#member(id));
    this.settle();
  }

  /** Drops the selected messages until `heal`. All others arrive. */
  lose(selection: Selection): void {
    this.fate = (message) => (fits(message, selection) ? "is lost" : "arrives");
  }

  /** Holds the selected messages until `release`. All others arrive. */
  hold(selection: Selection): void {
    this.fate = (message) => (fits(message, selection) ? "waits" : "arrives");
  }

  /** Drops all messages to and from these members until `heal`, even those between them. */
  cutOff(...ids: readonly MemberId[]): void {
    this.fate = ({ from, to }) => (ids.includes(from) || ids.includes(to) ? "is lost" : "arrives");
  }

  /** Lets all messages arrive again. */
  heal(): void {
    this.fate = () => "arrives";
  }

  crash(id: MemberId): void {
    this.#member(id).crash();
    this.#network = this.#network.filter(({ to }) => to !== id);
    this.#said.delete(id);
    this.#note(id, "crashes");
  }

  restart(id: MemberId): void {
    const member = this.#member(id);
    member.start(this.#nowMs);
    this.#note(id, "starts");
    this.#collect(member);
    this.settle();
  }

  /** `id` campaigns at once, as if its leader had asked it to. */
  campaign(id: MemberId): void {
    this.act(id, (raft) =>
      raft.step({ kind: "timeout-now", from: raft.leader ?? id, to: id, term: raft.term }),
    );
  }

  /** Notifies `id` that `leader` is gone, so that it campaigns after `delayMs`. */
  leaderLost(id: MemberId, leader: MemberId, delayMs: number): void {
    this.act(id, (raft) => raft.leaderLost(leader, delayMs));
  }

  /** Asks `id` to hand over to `to`, or to anyone. */
  transfer(id: MemberId, to: MemberId | null = null): boolean {
    return this.act(id, (raft) => raft.transferLeadership(to));
  }

  /** Makes `id` the leader, and lets all members learn that and the commit index. Clears the transcript. */
  elect(id: MemberId): void {
    this.campaign(id);
    if (this.raft(id).role !== "leader") throw new Error(`${id} was not elected`);
    this.run(HEARTBEAT_MS);
    this.takeTranscript();
  }

  propose(id: MemberId, command: string): void {
    this.#note(id, `proposes "${command}"`);
    const { kind } = this.act(id, (raft) => raft.propose(Buffer.from(command)));
    if (kind !== "proposed") this.#note(id, `refuses "${command}"`);
  }

  /** Asks the leader `id` to change the membership. */
  change(id: MemberId, voters: readonly MemberId[], learners: readonly MemberId[] = []): string {
    this.#note(id, `is asked for ${describeConfiguration({ voters, outgoing: [], learners })}`);
    const result = this.act(id, (raft) => raft.changeConfiguration({ voters, learners }));
    return result.kind === "proposed" ? "proposed" : result.reason;
  }

  /** Adds a new member with an empty log. */
  join(id: MemberId, jitter = 0.9): void {
    this.#add(id, { entries: [], hardState: { term: 0, vote: null, commit: 0 } }, jitter);
  }

  read(id: MemberId, read: number): boolean {
    this.#note(id, `reads, ${read}`);
    return this.act(id, (raft) => raft.read(read));
  }

  /** Returns the transcript since the last call. With `only`, returns just what that member sent, received and did. */
  takeTranscript(only?: MemberId): string {
    const text = this.#lines
      .map(({ to, ...line }) => ({
        ...line,
        to: only === undefined || line.from === only ? to : to.filter((id) => id === only),
      }))
      .filter(({ from, to }) => only === undefined || from.split(" ")[0] === only || to.length > 0)
      .map(({ from, to, arrow, text }) =>
        arrow === "" ? `${from}${text}` : `${from} ${arrow} ${to.join(", ")}  ${text}`,
      )
      .join("\n");
    this.#lines = [];
    return text;
  }

  #add(id: MemberId, disk: Disk, jitter: number): void {
    const timing = {
      heartbeatMs: HEARTBEAT_MS,
      electionMs: ELECTION_MS,
      electionMaxMs: ELECTION_MAX_MS,
      ...(this.#idleHeartbeatMs && { idleHeartbeatMs: this.#idleHeartbeatMs }),
      ...(this.#firstElectionMs && { firstElectionMs: this.#firstElectionMs }),
    };
    const member = new Member({ ...this.#ofMembers, id, disk, timing, random: () => jitter });
    this.#members.set(id, member);
    member.start(this.#nowMs);
    this.#observe(member);
  }

  #member(id: MemberId): Member {
    const member = this.#members.get(id);
    if (member === undefined) throw new Error(`unknown member ${id}`);
    return member;
  }

  #deliver(message: Message): void {
    const member = this.#members.get(message.to);
    if (member === undefined || !member.isUp) return;
    member.advance(this.#nowMs);
    member.raft.step(message);
    this.#collect(member);
  }

  #persist(member: Member): void {
    const write = member.writeOldest();
    if (write === undefined) return;
    this.#line(`${member.id} disk`, "", "", `  ${describeWrite(write)}`);
    member.advance(this.#nowMs);
    member.raft.persisted(write.sequence);
    this.#collect(member);
  }

  #collect(member: Member): void {
    const messages = member.collect(this.#nowMs);
    this.#observe(member);
    for (const { id, index } of member.reads) {
      this.#note(member.id, index === null ? `read ${id} is aborted` : `read ${id} is good at ${index}`);
    }
    if (member.snapshotFrom !== null) this.#note(member.id, `needs a snapshot from ${member.snapshotFrom}`);
    for (const message of messages) {
      const fate = this.fate(message);
      this.#line(message.from, message.to, ARROWS[fate], describeMessage(message));
      if (fate === "arrives" || fate === "arrives twice") this.#network.push(message);
      if (fate === "arrives twice") this.#network.push(message);
      if (fate === "waits") this.#held.push(message);
    }
  }

  /** Adds changes of role, commit index and membership to the transcript. */
  #observe({ id, raft }: Member): void {
    const role = raft.role === "follower" ? `follower of ${raft.leader ?? "nobody"}` : raft.role;
    this.#noteChange(id, "role", `${role}, term ${raft.term}`);
    this.#noteChange(id, "commit", `commit ${raft.commitIndex}`);
    if (raft.configurationIndex > 1) {
      this.#noteChange(id, "members", `members ${describeConfiguration(raft.configuration)}`);
    }
  }

  #noteChange(id: MemberId, what: string, text: string): void {
    if (this.#said.get(`${id} ${what}`) === text) return;
    this.#said.set(`${id} ${what}`, text);
    this.#note(id, text);
  }

  #note(id: MemberId, text: string): void {
    this.#line(id, "", "", `: ${text}`);
  }

  /** Merges identical messages to several members into one line. */
  #line(from: string, to: string, arrow: string, text: string): void {
    const last = this.#lines.at(-1);
    if (arrow !== "" && last?.from === from && last.arrow === arrow && last.text === text) last.to.push(to);
    else this.#lines.push({ from, to: to === "" ? [] : [to], arrow, text });
  }
}

/** A cluster of these voters, in which all know that the first one leads. */
export function ledByFirst(...ids: readonly [MemberId, ...MemberId[]]): Conversation {
  const conversation = new Conversation({ members: ids });
  conversation.elect(ids[0]);
  return conversation;
}

function fits(message: Message, { kind, from, to }: Selection): boolean {
  return (
    (kind === undefined || message.kind === kind) &&
    (from === undefined || message.from === from) &&
    (to === undefined || message.to === to)
  );
}

function disksOf(members: ConversationOptions["members"]): readonly (readonly [MemberId, Disk])[] {
  if (!isNames(members)) return Object.entries(members);
  return members.map((id) => [id, bootstrapDisk(votersOnly(members))] as const);
}

function isNames(members: ConversationOptions["members"]): members is readonly MemberId[] {
  return Array.isArray(members);
}
