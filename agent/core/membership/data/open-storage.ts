import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import type { Clock } from "../../../platform/clock.ts";
import type { ErrorCode } from "../../../platform/errors.ts";
import type { Random } from "../../../platform/random.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { Deadline } from "../../replica/deadline.ts";
import type { ReplicaCensus } from "../../replica/health/replica-census.ts";
import type { Leadership } from "../../replica/member/leadership.ts";
import type { Proposer } from "../../replica/member/proposer.ts";
import type { Replica, ReplicaOptions } from "../../replica/member/replica.ts";
import type { Transport } from "../../replica/ports.ts";
import { BARRIER } from "../../replica/proposal.ts";
import { changePending } from "../../replica/sql-errors.ts";
import { handleAsLeader, type LeaderRole, type Requester, sendToLeader } from "../leader-requests.ts";
import type { DataDirectory } from "./data-directory.ts";
import type { Identity } from "./identity.ts";

export type Storage = Pick<ReplicaOptions, "log" | "recovered" | "store">;

export interface StoreOwner {
  /** Called once when the databases fail permanently. */
  readonly onFailed?: (error: TrivetError) => void;
}

/** Opens and closes the node's log and databases. */
export interface MemberStorage {
  /** Opens the log and the databases, and checks that they match. A failed call leaves the log unchanged, and may be retried. */
  open(owner: StoreOwner): Promise<Storage>;
  /** Closes the log and the databases. They may be opened again afterwards. */
  close(): Promise<void>;
}

/** A storage error, and the condition that its repair is waiting for. */
export interface Damage {
  readonly error: TrivetError;
  readonly waitsFor: string;
}

/** The part of `DataDirectory` that is needed to replace damaged storage. */
export interface DamagedData
  extends Pick<
    DataDirectory,
    "clusterId" | "hasOtherMembers" | "memberId" | "beginIncarnation" | "quarantineDatabases"
  > {
  readonly identity: Pick<Identity, "nodeId">;
}

/** A way to continue without the damaged data, once a quorum of other nodes has confirmed that it holds the data. */
interface Remedy {
  readonly found: string;
  /** Quarantines the damaged data, and resolves with its new path. */
  readonly apply: (data: DamagedData, random: Random) => Promise<string>;
  readonly applied: string;
  /** The source that the operator should restore from if no other node has the data. */
  readonly restoreWith: string;
}

/** The node rejoins as a new member. The old member must stay silent, because it may have forgotten its votes and acknowledgements. */
const ANOTHER_MEMBER: Remedy = {
  found: "This node has stopped voting: its log is corrupt or cannot be verified.",
  apply: (data, random) => data.beginIncarnation(random),
  applied: "A quorum of other nodes has the data. Rejoining as a new member.",
  restoreWith: "the old app.db, which may lack the last few seconds of writes",
};

/** The node keeps its member ID and fetches a snapshot. This is safe because the log still has its votes and acknowledgements. */
const ANOTHER_REPLICA: Remedy = {
  found: "This node is out of service: its databases are corrupt and cannot be rebuilt from its log.",
  apply: (data) => data.quarantineDatabases(),
  applied: "A quorum of other nodes has the data. Fetching a snapshot.",
  restoreWith: "your newest backup",
};

/** Maps the error code from opening the storage to its remedy. */
const REMEDIES: ReadonlyMap<ErrorCode, Remedy> = new Map([
  ["log-behind-store", ANOTHER_MEMBER],
  ["log-corrupt", ANOTHER_MEMBER],
  ["log-lost", ANOTHER_MEMBER],
  ["log-unproven", ANOTHER_MEMBER],
  ["store-damaged", ANOTHER_REPLICA],
]);

interface OpenOptions extends Omit<Context, "scope">, Pick<Requester, "bus" | "signal"> {
  readonly open: () => Promise<Storage>;
  readonly data: DamagedData;
  /** Reports the damage and what its repair is waiting for. Called with null once the damage is repaired. */
  readonly onDamage: (damage: Damage | null) => void;
}

/**
 * Opens the storage. If it is damaged and the cluster has other members, this function waits until a quorum of them is confirmed to hold
 * the data. It then quarantines the damaged part and tries again. The node ends up either as a new member with an empty log, or with empty
 * databases that are later filled from a snapshot. Damage that only shows up on the retry is handled the same way.
 *
 * Rejects like `open`, and with the reason of `signal` if it aborts the wait.
 */
export async function openOrRepairStorage(options: OpenOptions): Promise<Storage> {
  const { open, data, random, logger, onDamage } = options;
  // Try each remedy only once. If the same error comes back afterwards, repeating the remedy would not help.
  for (const untried = new Map(REMEDIES); ; ) {
    try {
      return await open();
    } catch (error) {
      const { clusterId, hasOtherMembers, identity, memberId } = data;
      const remedy = isTrivetError(error) ? untried.get(error.code) : undefined;
      if (!isTrivetError(error) || remedy === undefined || clusterId === null) throw error;
      if (!hasOtherMembers) throw lastReplica(error, remedy);
      untried.delete(error.code);
      // mark: membership: a member with damaged data waits for the others
      logger.log("error", remedy.found, { reason: error.message });
      const onWait = (waitsFor: string): void => onDamage({ error, waitsFor });
      onWait("contacting the leader");
      await untilExpendable({ ...options, nodeId: identity.nodeId, clusterId, onWait }, memberId);
      const quarantine = await remedy.apply(data, random);
      logger.log("warn", remedy.applied, { quarantine, member: data.memberId });
      onDamage(null);
    }
  }
}

/** Builds the error for a single-node cluster, where no other node has the data. */
function lastReplica(error: TrivetError, { restoreWith }: Remedy): TrivetError {
  const advice = `No other node has this data. Move the data directory aside, restart the agent, and run \`trivet restore\` with ${restoreWith}. Then create new tokens, and run \`trivet site join\` if the site is in a fleet.`;
  return new TrivetError(error.code, `${error.message} ${advice}`, { cause: error });
}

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
/** The leader's time limit for confirming a quorum. It is shorter than the timeout of `sendToLeader`, so the requester gets the error. */
const CONFIRM_TIMEOUT_MS = 8_000;

interface QuorumTarget extends LeaderRole {
  /** Resolves once a quorum that excludes `withoutNode` is known to hold all committed entries. Otherwise rejects within `timeoutMs`. */
  readonly confirmQuorum: (withoutNode: string, timeoutMs: number) => Promise<void>;
}

/** Handles requests from nodes with damaged data. Returns a function that removes the handler. */
export function handleRejoinRequests(bus: Pick<Transport, "handle">, target: QuorumTarget): () => void {
  return handleAsLeader(bus, target, MAY_REJOIN, async (from) => {
    // mark: rejoin: the leader confirms that a quorum of others holds the data
    await target.confirmQuorum(from, CONFIRM_TIMEOUT_MS);
    return new Uint8Array(0);
  });
}

export interface DamagedRequester extends Requester {
  readonly clock: Clock;
  /** Called with the reason after each refusal. */
  readonly onWait: (reason: string) => void;
}

/** Asks the leader once whether the cluster can do without the data of `memberId`. */
export async function isExpendable(options: Requester, memberId: string): Promise<boolean> {
  return (await sendToLeader(options, MAY_REJOIN, memberId)).kind === "granted";
}

/** Resolves once the leader has confirmed that the cluster can do without the data of `memberId`. Rejects when aborted. */
export async function untilExpendable(options: DamagedRequester, memberId: string): Promise<void> {
  await retry(options, RETRY_MS, async () => {
    const response = await sendToLeader(options, MAY_REJOIN, memberId);
    if (response.kind === "granted") return response;
    options.onWait(response.reason);
    return AGAIN;
  });
}

interface ConfirmingLeader {
  readonly replica: {
    readonly proposer: Pick<Proposer, "propose">;
    readonly leadership: Pick<Leadership, "isLeader">;
    readonly raft: Pick<Replica["raft"], "term" | "configuration" | "configurationIndex">;
  };
  readonly census: ReplicaCensus;
  readonly clock: Clock;
}

/**
 * Resolves once a quorum that excludes `withoutNode` holds all entries that were committed at the time of the call. The leader commits a
 * barrier, and then asks the other members whether they hold everything up to the barrier.
 *
 * The quorum must come from a committed configuration. An uncommitted one can be rolled back, and the same members might not be a quorum of
 * the previous configuration (simulator seed 696).
 *
 * Rejects with `no-quorum` within `timeoutMs`, or with `change-pending` if the configuration changes. Also rejects like `Proposer.propose`.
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
  if (!(await census(count))) throw noQuorum();
  // Check that this node still leads in the same term, because otherwise it may have missed a configuration change.
  if (!leadership.isLeader || raft.term !== position.term) throw noQuorum();
  if (raft.configurationIndex !== configurationIndex) throw changePending();
}

function noQuorum(): TrivetError {
  return new TrivetError(
    "no-quorum",
    "The leader could not confirm that a quorum of the other nodes has the data.",
  );
}
