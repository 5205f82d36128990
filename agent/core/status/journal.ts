import type { Clock } from "../../platform/clock.ts";
import type { AgentStatus, MemberStatus } from "./agent-status.ts";

/** A cluster event that is of interest to an operator. */
export interface JournalEvent {
  /** The time of the event on this node's wall clock, in milliseconds. */
  readonly atMs: number;
  /** `leader`: a new leader was elected. `node`: a node's reachability changed. `members`: a node's role changed. */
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

/** Recent cluster events as this node observed them, oldest first. The journal is not persisted. */
export class Journal {
  readonly #clock: Clock;
  readonly #events: (Omit<JournalEvent, "text"> & { readonly nodeId: string; readonly what: string })[] = [];
  /** Node names by ID. They are cached because a name may arrive after the event, and a node that is gone no longer announces one. */
  readonly #names = new Map<string, string>();
  #before: Seen | null = null;
  /** The last known leader, which is remembered during elections. */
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

  /** The number of leader changes, including re-elections, since this process started. */
  get leaderChanges(): number {
    return this.#leaderChanges;
  }

  /** Call this with each new status. */
  onStatus(now: Seen): void {
    for (const { nodeId, name } of now.members) if (name !== "") this.#names.set(nodeId, name);
    this.#trackLeader(now.raft);
    const before = this.#before;
    this.#before = { raft: now.raft, members: now.members };
    // The first status with members is the baseline, not a change.
    if (before === null || before.members.length === 0 || now.members.length === 0) return;
    for (const member of now.members) {
      const isSame = ({ memberId }: MemberStatus): boolean => memberId === member.memberId;
      // A voter that is becoming a standby is listed twice, as `outgoing` and as `learner`. Use only the first entry.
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
    // Forget a node's name along with its last event. If the node is still a member, the next status restores the name.
    if (oldest !== undefined && !this.#events.some((event) => event.nodeId === oldest.nodeId))
      this.#names.delete(oldest.nodeId);
  }

  #trackLeader({ leader, term }: Seen["raft"]): void {
    if (leader === null) return;
    const { nodeId } = leader;
    if (this.#leader?.nodeId === nodeId && this.#leader.term === term) return;
    this.#leader = { nodeId, term };
    this.#leaderChanges += 1;
    this.#add("leader", nodeId, "became the leader");
  }
}
