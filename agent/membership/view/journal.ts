import type { Clock } from "../../platform/clock.ts";
import type { AgentStatus, MemberStatus } from "./agent-status.ts";

/** What a person would want to have seen. */
export interface JournalEvent {
  /** Wall clock of this node, milliseconds. */
  readonly atMs: number;
  /** Another node leads; a node came or went; who votes or holds data has changed. */
  readonly kind: "leader" | "node" | "members";
  readonly text: string;
}

const EVENTS_MAX = 50;

type Seen = Pick<AgentStatus, "raft" | "members">;

const ROLE_TEXTS: Readonly<Record<MemberStatus["role"], string>> = {
  voter: "is now a voter",
  incoming: "is becoming a voter",
  outgoing: "is giving up its vote",
  learner: "is now a standby",
};

/** What has happened in the cluster as this node saw it, the newest last; it begins anew with the process. */
export class Journal {
  readonly #clock: Clock;
  readonly #events: (Omit<JournalEvent, "text"> & { readonly nodeId: string; readonly what: string })[] = [];
  /** Of members and those that events tell of, by node id: a name may be heard after what its node did, and not any more once it has gone. */
  readonly #names = new Map<string, string>();
  #before: Seen | null = null;
  /** The last one there was: between two of them there is none for a moment. */
  #leader: { readonly nodeId: string; readonly term: number } | null = null;
  #leaderChanges = 0;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  get events(): readonly JournalEvent[] {
    return this.#events.map(({ atMs, kind, nodeId, what }) => {
      return { atMs, kind, text: `${this.#names.get(nodeId) ?? nodeId.slice(0, 8)} ${what}` };
    });
  }

  /** How often another node has begun to lead, or the same one again, since this one looks. */
  get leaderChanges(): number {
    return this.#leaderChanges;
  }

  /** To be called with each new status. */
  look(now: Seen): void {
    for (const { nodeId, name } of now.members) if (name !== "") this.#names.set(nodeId, name);
    this.#lookAtLeader(now.raft);
    const before = this.#before;
    this.#before = { raft: now.raft, members: now.members };
    // All that a node hears first is how things stand.
    if (before === null || before.members.length === 0 || now.members.length === 0) return;
    for (const member of now.members) {
      const isSame = ({ memberId }: MemberStatus): boolean => memberId === member.memberId;
      // Who gives up its vote is listed twice meanwhile: its first role counts.
      if (now.members.find(isSame) !== member) continue;
      const known = before.members.find(isSame);
      const { nodeId } = member;
      if (known?.role !== member.role) this.#add("members", nodeId, ROLE_TEXTS[member.role]);
      if (known !== undefined && known.reachable !== member.reachable)
        this.#add("node", nodeId, member.reachable ? "is reachable" : "is unreachable");
    }
    const gone = before.members.filter(
      (member) => !now.members.some(({ memberId }) => memberId === member.memberId),
    );
    for (const { nodeId } of gone) this.#add("members", nodeId, "no longer has a replica");
  }

  #add(kind: JournalEvent["kind"], nodeId: string, what: string): void {
    this.#events.push({ atMs: this.#clock.wallMs(), kind, nodeId, what });
    if (this.#events.length <= EVENTS_MAX) return;
    const oldest = this.#events.shift();
    // That of a member comes again with the next status.
    if (oldest !== undefined && !this.#events.some((event) => event.nodeId === oldest.nodeId))
      this.#names.delete(oldest.nodeId);
  }

  #lookAtLeader({ leader, term }: Seen["raft"]): void {
    if (leader === null) return;
    const { nodeId } = leader;
    if (this.#leader?.nodeId === nodeId && this.#leader.term === term) return;
    this.#leader = { nodeId, term };
    this.#leaderChanges += 1;
    this.#add("leader", nodeId, "became the leader");
  }
}
