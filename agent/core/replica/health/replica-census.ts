import type { Scope } from "../../../platform/async/scope.ts";
import { bool, struct, text } from "../../../platform/encoding/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { RequestOptions } from "../../bus/requests/request-client.ts";
import { blocksQuorum, hasQuorum, votersOf } from "../../raft/quorum.ts";
import type { Configuration, MemberId } from "../../raft/types.ts";
import { POSITION } from "../../store/data/codecs.ts";
import type { LogPosition } from "../../store/data/types.ts";
import { nodeIdOf } from "../member-id.ts";
import type { Transport } from "../ports.ts";

/** Asks a member whether it has all data up to a given entry. */
const HOLDS = "replica/holds";
const HOLDS_REQUEST = struct({ member: text, position: POSITION });
const HOLDS_RESPONSE = struct({ isHeld: bool, hasEntry: bool });

/** A member that does not respond within this time counts as having no data. */
const REQUEST_TIMEOUT_MS = 2_000;

interface ReplicaCensusOptions {
  readonly memberId: MemberId;
  /** Returns true if this member has all data up to the committed entry at `position`. */
  readonly holds: (position: LogPosition) => boolean;
  /** Returns true if this member's log still contains the entry at `position`, which implies that all earlier entries match too. */
  readonly hasEntry: (position: LogPosition) => boolean;
  readonly transport: Pick<Transport, "request" | "handle">;
  readonly scope: Scope;
}

interface CensusRequest {
  /** The configuration whose voters are asked. If it is joint, a majority of both voter sets must confirm. */
  readonly configuration: Configuration;
  /** The entry up to which the voters must have all data. It is committed, unless `isDoubtful` is set. */
  readonly position: LogPosition;
  /** True if `position` may be uncommitted or from a conflicting log. A voter then counts only if its own log still contains that entry. */
  readonly isDoubtful?: boolean;
  /** The ID of a node to leave out: its members are not asked, and are assumed to have no data. */
  readonly withoutNode?: string;
  readonly timeoutMs: number;
}

/** Resolves with true if a quorum confirms that it has all data up to `request.position`. Resolves as soon as the outcome is certain. */
export type ReplicaCensus = (request: CensusRequest) => Promise<boolean>;

/**
 * Returns a function that checks whether a quorum has the data. Also registers the handler that answers other members' checks. A node runs
 * the check before it discards what might be the last replica.
 *
 * Every check queries the members again. Earlier reports may be out of date. Raft acknowledgements prove nothing either, because a member
 * that has lost its databases still acknowledges entries as long as its log is intact.
 */
export function startCensus({
  memberId,
  holds,
  hasEntry,
  transport,
  scope,
}: ReplicaCensusOptions): ReplicaCensus {
  const ownResponse = (position: LogPosition) => ({ isHeld: holds(position), hasEntry: hasEntry(position) });
  scope.defer(
    transport.handle(HOLDS, async (_from, body) => {
      const { member, position } = HOLDS_REQUEST.decode(body);
      // The request may be addressed to an earlier incarnation of this node.
      if (member !== memberId) throw new TrivetError("failed", "This node now has a different member ID.");
      return HOLDS_RESPONSE.encode(ownResponse(position));
    }),
  );

  async function query(member: MemberId, position: LogPosition, options: RequestOptions) {
    if (member === memberId) return ownResponse(position);
    const body = HOLDS_REQUEST.encode({ member, position });
    try {
      return HOLDS_RESPONSE.decode(await transport.request(nodeIdOf(member), HOLDS, body, options));
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      return { isHeld: false, hasEntry: false };
    }
  }

  return async ({ configuration, position, isDoubtful = false, withoutNode, timeoutMs }) => {
    const voters = [...votersOf(configuration)];
    const responses = new Map<MemberId, boolean>();
    for (const voter of voters) if (nodeIdOf(voter) === withoutNode) responses.set(voter, false);
    const isHeld = (): boolean => hasQuorum(configuration, (voter) => responses.get(voter) === true);
    const isDecided = (): boolean =>
      isHeld() || blocksQuorum(configuration, (voter) => responses.get(voter) === false);
    const counting = scope.child();
    const options = { timeoutMs: Math.min(REQUEST_TIMEOUT_MS, timeoutMs), signal: counting.signal };
    const count = async (voter: MemberId): Promise<void> => {
      const response = await query(voter, position, options);
      responses.set(voter, response.isHeld && (response.hasEntry || !isDoubtful));
      if (isDecided()) void counting.close();
    };
    try {
      if (!isDecided()) await Promise.all(voters.filter((voter) => !responses.has(voter)).map(count));
    } finally {
      void counting.close();
    }
    return isHeld();
  };
}
