import type { Scope } from "../../platform/async/scope.ts";
import { bool, struct, text } from "../../platform/codec.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { blocksQuorum, hasQuorum, votersOf } from "../../raft/quorum.ts";
import type { Configuration, MemberId } from "../../raft/types.ts";
import { POSITION } from "../../store/data/codecs.ts";
import type { LogPosition } from "../../store/data/types.ts";
import { nodeIdOf } from "../member-id.ts";
import type { Transport } from "../ports.ts";

/** Asks a member whether it has all data up to a given entry. */
const HOLDS = "replica/holds";
const HOLDS_REQUEST = struct({ member: text, position: POSITION });
const HOLDS_RESPONSE = struct<Holding>({ isHeld: bool, hasEntry: bool });

interface Holding {
  readonly isHeld: boolean;
  readonly hasEntry: boolean;
}
/** A member that does not respond within this time counts as having no data. */
const ASK_TIMEOUT_MS = 2_000;

interface ReplicaCensusOptions {
  readonly memberId: MemberId;
  /** Returns true if this member has all data up to the committed entry at `position`. */
  readonly holds: (position: LogPosition) => boolean;
  /** Returns true if this member's log still contains that exact entry, which implies that all earlier entries match too. */
  readonly hasEntry: (position: LogPosition) => boolean;
  readonly transport: Pick<Transport, "request" | "handle">;
  readonly scope: Scope;
}

interface CensusRequest {
  /** A joint configuration needs a majority of both voter sets. */
  readonly configuration: Configuration;
  /** The position of a committed entry. */
  readonly position: LogPosition;
  /** The entry may be uncommitted or from another history. Members that have compacted it cannot verify it, and do not count. */
  readonly isDoubtful?: boolean;
  /** Members on this node do not count. */
  readonly withoutNode?: string;
  readonly timeoutMs: number;
}

/**
 * Counts the members that have the data, before a node discards what might be the last replica.
 *
 * Every count queries the members again. Earlier reports and acknowledgements prove nothing: a member may have lost its databases since,
 * while its intact log keeps acknowledging entries.
 */
export class ReplicaCensus {
  readonly #options: ReplicaCensusOptions;

  constructor(options: ReplicaCensusOptions) {
    const { memberId, transport, scope } = options;
    this.#options = options;
    scope.defer(
      transport.handle(HOLDS, async (_from, body) => {
        const { member, position } = HOLDS_REQUEST.decode(body);
        // The request may be addressed to an earlier incarnation of this node.
        if (member !== memberId)
          throw new TrivetError("not-this-member", "This node now has a different member ID.");
        return HOLDS_RESPONSE.encode(this.#judge(position));
      }),
    );
  }

  /** Resolves with true if a quorum confirms that it has all data up to the entry. Returns as soon as the outcome is certain. */
  async isHeldByQuorum(count: CensusRequest): Promise<boolean> {
    const { configuration, position, isDoubtful = false, withoutNode, timeoutMs } = count;
    const voters = [...votersOf(configuration)];
    const answers = new Map<MemberId, boolean>();
    for (const voter of voters) if (nodeIdOf(voter) === withoutNode) answers.set(voter, false);
    const isHeld = (): boolean => hasQuorum(configuration, (voter) => answers.get(voter) === true);
    const isDecided = (): boolean =>
      isHeld() || blocksQuorum(configuration, (voter) => answers.get(voter) === false);
    const asking = this.#options.scope.child();
    const ask = async (voter: MemberId): Promise<void> => {
      const options = { timeoutMs: Math.min(ASK_TIMEOUT_MS, timeoutMs), signal: asking.signal };
      const { isHeld, hasEntry } = await this.#ask(voter, position, options);
      answers.set(voter, isHeld && (hasEntry || !isDoubtful));
      if (isDecided()) void asking.close();
    };
    try {
      if (!isDecided()) await Promise.all(voters.filter((voter) => !answers.has(voter)).map(ask));
    } finally {
      void asking.close();
    }
    return isHeld();
  }

  async #ask(
    member: MemberId,
    position: LogPosition,
    options: Parameters<Transport["request"]>[3],
  ): Promise<Holding> {
    const { memberId, transport } = this.#options;
    if (member === memberId) return this.#judge(position);
    const body = HOLDS_REQUEST.encode({ member, position });
    try {
      const answer = await transport.request(nodeIdOf(member), HOLDS, body, options);
      return HOLDS_RESPONSE.decode(answer);
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      return { isHeld: false, hasEntry: false };
    }
  }

  #judge(position: LogPosition): Holding {
    const { holds, hasEntry } = this.#options;
    return { isHeld: holds(position), hasEntry: hasEntry(position) };
  }
}
