import { AGAIN, retry } from "../../platform/async/retry.ts";
import type { Clock } from "../../platform/clock.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { Deadline } from "../../replica/deadline.ts";
import type { ReplicaCensus } from "../../replica/health/replica-census.ts";
import type { Leadership } from "../../replica/member/leadership.ts";
import type { Proposer } from "../../replica/member/proposer.ts";
import type { Replica } from "../../replica/member/replica.ts";
import type { Transport } from "../../replica/ports.ts";
import { BARRIER } from "../../replica/proposal.ts";
import { type AskedLeader, type Asker, askLeaders, readAsked } from "../ask-leaders.ts";

/**
 * A node recovers from damaged data without an operator:
 * 1. It sends `cluster/may-rejoin` to the leader.
 * 2. The leader commits an entry, and checks that a quorum without this node holds everything up to it (see `confirmQuorum`).
 * 3. Once the leader has confirmed that, the node quarantines the damaged data.
 *
 * A node with a damaged log then rejoins as a new member (see `join.ts`). If only its databases are damaged, it keeps its member ID. The
 * damaged data is not touched before the confirmation, because it could be the last replica.
 */
const MAY_REJOIN = "cluster/may-rejoin";

const RETRY_MS = 1_000;
/** Shorter than the timeout of `askLeaders`, so that the node receives the reason for a failure. */
const CONFIRM_TIMEOUT_MS = 8_000;

interface QuorumTarget extends AskedLeader {
  /** Resolves once a quorum without this node confirms that it holds all entries committed so far. Rejects within `timeoutMs` otherwise. */
  readonly confirmQuorum: (withoutNode: string, timeoutMs: number) => Promise<void>;
}

/** Handles requests from nodes with damaged data. Returns a function that removes the handler. */
export function answerDamaged(bus: Pick<Transport, "handle">, target: QuorumTarget): () => void {
  return bus.handle(MAY_REJOIN, async (from, body) => {
    readAsked(from, body, target);
    // mark: rejoin: the leader confirms that a quorum of others holds the data
    await target.confirmQuorum(from, CONFIRM_TIMEOUT_MS);
    return new Uint8Array(0);
  });
}

export interface DamagedAsker extends Asker {
  readonly clock: Clock;
  /** Called with the reason after each refusal. */
  readonly onWait: (reason: string) => void;
}

/** Asks the leader once whether the cluster can do without the data of `memberId`. */
export async function isExpendable(options: Asker, memberId: string): Promise<boolean> {
  return (await askLeaders(options, MAY_REJOIN, memberId)).kind === "granted";
}

/** Resolves once the leader has confirmed that the cluster can do without the data of `memberId`. Rejects when aborted. */
export async function untilExpendable(options: DamagedAsker, memberId: string): Promise<void> {
  await retry(options, RETRY_MS, async () => {
    const answer = await askLeaders(options, MAY_REJOIN, memberId);
    if (answer.kind === "granted") return answer;
    options.onWait(answer.reason);
    return AGAIN;
  });
}

interface ConfirmingLeader {
  readonly replica: {
    readonly proposer: Pick<Proposer, "propose">;
    readonly leadership: Pick<Leadership, "isLeader">;
    readonly raft: Pick<Replica["raft"], "term" | "configuration" | "configurationIndex">;
  };
  readonly census: Pick<ReplicaCensus, "isHeldByQuorum">;
  readonly clock: Clock;
}

/**
 * Resolves once a quorum without `withoutNode` holds all entries that were committed at the time of the call. It commits a barrier, and
 * then asks the other members whether they hold everything up to the barrier.
 *
 * The quorum must come from a committed configuration. An uncommitted one can be rolled back, and the same members might not be a quorum of
 * the previous configuration (simulator seed 696).
 *
 * Rejects with `no-quorum` within `timeoutMs`, with `change-pending`, and like `Proposer.propose`.
 */
export async function confirmQuorum(
  { replica, census, clock }: ConfirmingLeader,
  withoutNode: string,
  timeoutMs: number,
): Promise<void> {
  const deadline = new Deadline(clock, timeoutMs);
  const { position } = await deadline.race(replica.proposer.propose(BARRIER, deadline), noQuorum);
  const { raft, leadership } = replica;
  const { configuration, configurationIndex } = raft;
  if (configurationIndex > position.index) throw changePending();
  const count = { configuration, position, withoutNode, timeoutMs: deadline.remainingMs };
  if (!(await census.isHeldByQuorum(count))) throw noQuorum();
  // Only a node that is still the leader knows the current configuration.
  if (!leadership.isLeader || raft.term !== position.term) throw noQuorum();
  if (raft.configurationIndex !== configurationIndex) throw changePending();
}

function noQuorum(): TrivetError {
  return new TrivetError(
    "no-quorum",
    "The leader could not confirm that a quorum of the other nodes has the data.",
  );
}

function changePending(): TrivetError {
  return new TrivetError("change-pending", "A membership change is in progress. Retry when it has finished.");
}
