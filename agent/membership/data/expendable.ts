import { AGAIN, retry } from "../../platform/async/retry.ts";
import type { Clock } from "../../platform/clock.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { BARRIER } from "../../replica/command-draft.ts";
import { Deadline } from "../../replica/deadline.ts";
import type { CopyCensus } from "../../replica/health/copy-census.ts";
import type { Leadership } from "../../replica/member/leadership.ts";
import type { Proposer } from "../../replica/member/proposer.ts";
import type { Replica } from "../../replica/member/replica.ts";
import type { Transport } from "../../replica/ports.ts";
import { type AskedLeader, type Asker, askLeaders, readAsked } from "../ask-leaders.ts";

/**
 * What a node does with damaged data without a person:
 *
 *     node                                     leader
 *     cluster/may-rejoin
 *       [cluster, member id, term]         ->  commits an entry, and asks the others after that: a quorum of them, without this
 *                                              node, must say that it holds everything up to there (see `confirmQuorum`)
 *                                          <-  yes
 *     puts the damaged data into quarantine
 *
 * With a damaged log it comes back as another member then (see `join.ts`); with damaged databases behind a sound log, it stays who it is.
 * Until the yes nothing of the damaged data is touched: it could be the last copy.
 */
const MAY_REJOIN = "cluster/may-rejoin";

const RETRY_MS = 1_000;
/** Less than `askLeaders` waits, so that the node hears why. */
const CONFIRM_TIMEOUT_MS = 8_000;

/** What the leader's side needs of the replica. */
interface QuorumTarget extends AskedLeader {
  /**
   * Resolves once a quorum without this node says that it holds all that was committed when it was called. Rejects if there is none,
   * at the latest after `timeoutMs`.
   */
  readonly confirmQuorum: (withoutNode: string, timeoutMs: number) => Promise<void>;
}

/** Answers nodes whose data is damaged. Returns what ends that. */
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
  /** Told why the node has to wait, each time. */
  readonly onWait: (reason: string) => void;
}

/** Asks once whether the cluster does without the data of `memberId`. */
export async function isExpendable(options: Asker, memberId: string): Promise<boolean> {
  return (await askLeaders(options, MAY_REJOIN, memberId)).kind === "granted";
}

/** Resolves once the leader has confirmed that the cluster does without the data of `memberId`. Rejects when aborted. */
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
  readonly census: Pick<CopyCensus, "isHeldByQuorum">;
  readonly clock: Clock;
}

/**
 * Resolves once a quorum without this node holds all that was committed when it was called: a new entry is committed, and so is
 * everything before it; and the others say after that that they hold everything up to there.
 *
 * The quorum is one of a configuration that is committed. One that is not may be taken back: by the one before it, which is in force
 * again then, they could be too few (simulator seed 696).
 *
 * Rejects with `no-quorum`, at the latest after `timeoutMs`; with `change-pending`; and as `Proposer.propose` does.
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
  // Only who leads still knows what is in force.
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
