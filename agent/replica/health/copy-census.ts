import type { Scope } from "../../platform/async/scope.ts";
import { bool, struct, text } from "../../platform/codec.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { blocksQuorum, hasQuorum, votersOf } from "../../raft/quorum.ts";
import type { Configuration, MemberId } from "../../raft/types.ts";
import { POSITION } from "../../store/data/codecs.ts";
import type { LogPosition } from "../../store/data/types.ts";
import { nodeIdOf } from "../member-id.ts";
import type { Transport } from "../ports.ts";

/** Asks a member whether it holds everything up to an entry. */
const HOLDS = "replica/holds";
const HOLDS_REQUEST = struct({ member: text, position: POSITION });
const HOLDS_RESPONSE = struct<Holding>({ isHeld: bool, hasEntry: bool });

interface Holding {
  readonly isHeld: boolean;
  readonly hasEntry: boolean;
}
/** Who has not answered by then counts as one that holds nothing. */
const ASK_TIMEOUT_MS = 2_000;

interface CopyCensusOptions {
  readonly memberId: MemberId;
  /** True if this member holds everything up to that entry, which is committed. */
  readonly holds: (position: LogPosition) => boolean;
  /** True if the log of this member still has that very entry: so all before it is the same, too. */
  readonly hasEntry: (position: LogPosition) => boolean;
  readonly transport: Pick<Transport, "request" | "handle">;
  readonly scope: Scope;
}

/** What is counted. */
interface CopyCount {
  /** Both of its sets must agree while it is joint. */
  readonly configuration: Configuration;
  /** Of an entry that is committed. */
  readonly position: LogPosition;
  /** It may not be committed, or be of another history: who has dropped it from the log cannot tell, and does not count. */
  readonly isDoubtful?: boolean;
  /** The members of this node do not count. */
  readonly withoutNode?: string;
  readonly timeoutMs: number;
}

/**
 * Counts who holds the data, before somebody gives up what may be the last copy of it.
 *
 * The members are asked anew each time. What one has told or acknowledged before is no answer: it may have lost its databases since,
 * and its log, which it has kept, acknowledges entries as ever.
 */
export class CopyCensus {
  readonly #options: CopyCensusOptions;

  constructor(options: CopyCensusOptions) {
    const { memberId, transport, scope } = options;
    this.#options = options;
    scope.defer(
      transport.handle(HOLDS, async (_from, body) => {
        const { member, position } = HOLDS_REQUEST.decode(body);
        // An earlier incarnation of this node may be asked: it is gone.
        if (member !== memberId)
          throw new TrivetError("not-this-member", "This node now has a different member ID.");
        return HOLDS_RESPONSE.encode(this.#judge(position));
      }),
    );
  }

  /** True if a quorum says now that it holds everything up to the entry. Takes no longer than that needs to be known. */
  async isHeldByQuorum(count: CopyCount): Promise<boolean> {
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
