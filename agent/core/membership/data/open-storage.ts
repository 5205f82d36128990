import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import type { Clock } from "../../../platform/clock.ts";
import type { ErrorCode } from "../../../platform/errors.ts";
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
  /** Writes the tables of the replica in the directory `from` to the SQLite file `to`; see `salvageReplica`. */
  salvage(from: string, to: string, leaveBytes: number): Promise<void>;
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

/**
 * For each error of `open` that a node can repair: how long it waits for the other nodes to confirm that they can do without it.
 *
 * - A damaged log may have lost votes and acknowledgements, so its member must never speak again. The node waits for as long as it takes.
 * - If only the databases are damaged, the log still has the member's promises. The member goes on at once, and the site may need its vote.
 * - Databases that a power cut has damaged point to a card that ignores syncs, so the log may have lost its end. A new member is safer, but
 *   is not worth an outage: the node trusts its log, as after any other power cut, if the others have no quorum without it.
 */
const WAIT_MS: Partial<Record<ErrorCode, number>> = {
  "log-behind-store": Number.POSITIVE_INFINITY,
  "log-corrupt": Number.POSITIVE_INFINITY,
  "log-lost": Number.POSITIVE_INFINITY,
  "log-unproven": 10_000,
  "store-damaged": 0,
};

interface OpenOptions extends Omit<Context, "scope">, Pick<Requester, "bus" | "signal"> {
  readonly open: () => Promise<Storage>;
  readonly data: DamagedData;
  /** Reports the damage and what its repair is waiting for. Called with null once the damage is repaired. */
  readonly onDamage: (damage: Damage | null) => void;
}

/**
 * Opens the storage. If it is damaged and the cluster has other members, this function quarantines the damaged part and tries again (see
 * `WAIT_MS`). The node ends up either as a new member with an empty log, or as the same member with empty databases, which a snapshot
 * fills later. Damage that only shows up on the retry is handled the same way.
 *
 * Rejects like `open`, and with the reason of `signal` if it aborts the wait.
 */
export async function openOrRepairStorage(options: OpenOptions): Promise<Storage> {
  const { open, data, onDamage } = options;
  // Repair each error only once. If it comes back afterwards, repeating the repair would not help.
  for (const repaired = new Set<ErrorCode>(); ;) {
    try {
      return await open();
    } catch (error) {
      if (!isTrivetError(error) || repaired.has(error.code)) throw error;
      const { clusterId, hasOtherMembers } = data;
      const waitMs = WAIT_MS[error.code];
      if (waitMs === undefined || clusterId === null) throw error;
      if (!hasOtherMembers) throw lastReplica(error);
      repaired.add(error.code);
      await repair({ ...options, nodeId: data.identity.nodeId, clusterId }, error, waitMs);
      onDamage(null);
    }
  }
}

async function repair(options: OpenOptions & Requester, error: TrivetError, waitMs: number): Promise<void> {
  const { data, random, logger, onDamage } = options;
  // mark: membership: a member has damaged data
  logger.log("error", "This node is out of service: its data is corrupt.", { reason: error.message });
  const onWait = (waitsFor: string): void => onDamage({ error, waitsFor });
  onWait("contacting the leader");
  if (await untilExpendable({ ...options, onWait }, data.memberId, waitMs)) {
    const quarantine = await data.beginIncarnation(random);
    const message = "A quorum of other nodes has the data. Rejoining as a new member.";
    logger.log("warn", message, { quarantine, member: data.memberId });
  } else {
    const quarantine = await data.quarantineDatabases();
    logger.log("warn", "Quarantined the corrupt databases. This node keeps its log and its vote.", {
      quarantine,
    });
  }
}

/** Builds the error for a single-node cluster, where no other node has the data. */
function lastReplica(error: TrivetError): TrivetError {
  const source =
    error.code === "store-damaged"
      ? "your newest backup"
      : "the old app.db, which may lack the last few seconds of writes";
  const advice = `No other node has this data. Move the data directory aside, restart the agent, and run \`trivet restore\` with ${source}. Then create new tokens, and run \`trivet site join\` if the site is in a fleet.`;
  return new TrivetError(error.code, `${error.message} ${advice}`, { cause: error });
}

/**
 * A node recovers from a damaged log without an operator:
 * 1. It sends `cluster/may-rejoin` to the leader.
 * 2. The leader commits an entry, and checks that a quorum without this node holds everything up to it (see `confirmQuorum`).
 * 3. Once the leader has confirmed that, the node quarantines its data, and rejoins as a new member (see `join.ts`).
 *
 * The data is not touched before the confirmation, because it could be the last replica.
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

/**
 * Resolves with true once the leader has confirmed that the cluster can do without the data of `memberId`, or with false if it has not
 * after `waitMs`. Rejects when aborted.
 */
export function untilExpendable(
  options: DamagedRequester,
  memberId: string,
  waitMs: number,
): Promise<boolean> {
  const deadline = new Deadline(options.clock, waitMs);
  return retry(options, RETRY_MS, async () => {
    if (deadline.hasPassed) return false;
    const response = await sendToLeader(options, MAY_REJOIN, memberId);
    if (response.kind === "granted") return true;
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
