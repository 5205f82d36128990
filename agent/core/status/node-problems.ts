import { lenientList, literal, object, optional, text, withDefault } from "../../platform/encoding/codec.ts";
import type { DuplicateIdentity } from "../bus/mesh/epoch.ts";
import type { Peer } from "../bus/mesh/peer-table.ts";
import { describeTime } from "../placement/plan/explain.ts";
import { isBehind } from "../replica/consensus/applier.ts";
import { type DiskWatch, describeShortfall, describeSpace } from "../replica/disk-state.ts";
import { isHung, isStuck, type ReplicaStatus } from "../replica/member/replica-status.ts";
import type { ReplicaFault } from "../replica/snapshot-request.ts";
import { type Ability, PROBLEM_IDS, type ProblemId, SEVERITIES } from "./problem-kinds.ts";
import { createProblem, kindOf, type Problem } from "./problems.ts";

/** A node finds its own problems, and announces their ids in its presence. The other nodes show them, and judge what the node can still do. */

/** Reads the problems that a service on another node announces. It never throws, and skips the kinds that this release does not know. */
export const PROBLEM_LIST = withDefault(
  lenientList(
    object<Problem>({
      id: literal(PROBLEM_IDS),
      severity: literal(SEVERITIES),
      subject: text,
      text,
      remedy: text,
      digest: optional(text),
    }),
  ),
  [],
);

/** Returns the ids of a node's own problems, from its presence. */
export function announcedProblems({ up, presence }: Peer): readonly ProblemId[] {
  const ids = presence?.extra?.["problems"];
  return up && Array.isArray(ids) ? PROBLEM_IDS.filter((id) => ids.includes(id)) : [];
}

/** Returns the first of a node's problems that takes this ability from it, or undefined. */
export function findPreventing(ability: Ability, ids: readonly ProblemId[]): ProblemId | undefined {
  return ids.find((id) => kindOf(id).prevents?.includes(ability));
}

export function mayStandIn(ids: readonly ProblemId[]): boolean {
  return findPreventing("stand in", ids) === undefined;
}

/** Returns a clause such as `shop-3 is low on disk space`. */
export function summarize(node: string, id: ProblemId): string {
  return `${node} ${kindOf(id).summary ?? "has a problem"}`;
}

/** Adds a box's name to a problem that a service on that box has announced. */
export function onBox(name: string, problem: Problem): Problem {
  return { ...problem, text: `${name}: ${problem.text}` };
}

const UNTIL_SNAPSHOT = "It serves no data until it has downloaded a snapshot from another node.";

const FAULTS: Readonly<Record<ReplicaFault, readonly [id: ProblemId, text: string]>> = {
  empty: ["a-node-is-catching-up", `This node's database is incomplete. ${UNTIL_SNAPSHOT}`],
  diverged: [
    "a-replica-has-diverged",
    `This node's database differs from the other replicas. ${UNTIL_SNAPSHOT}`,
  ],
  damaged: ["data-is-corrupt", `This node's database is corrupt. ${UNTIL_SNAPSHOT}`],
  forked: [
    "logs-conflict",
    "Log conflict: this node has committed entries that the leader does not have, because a disk lost writes.",
  ],
  doubtful: ["a-database-page-is-corrupt", `This node's database has a corrupt page. ${UNTIL_SNAPSHOT}`],
};

type DiskFigures = Pick<DiskWatch, "state" | "freeBytes" | "watermarkBytes">;
type AddProblem = (id: ProblemId, text: string, remedy?: string) => void;

/** Returns this node's own problems, worst first. */
export function findNodeProblems(state: {
  readonly name: string;
  /** Another agent that uses this node's identity. */
  readonly duplicate: DuplicateIdentity | null;
  /** A storage error, and the condition that its repair is waiting for. */
  readonly damage: { readonly error: Error; readonly waitsFor: string } | null;
  readonly isRejoining: boolean;
  readonly disk: DiskFigures;
  readonly replica: ReplicaStatus | null;
  readonly time?: ClockState | null;
  readonly exceededQuota?: ExceededQuota | null;
}): readonly Problem[] {
  const { name, duplicate, damage, isRejoining, disk, replica, time } = state;
  const problems: Problem[] = [];
  const add: AddProblem = (id, text, remedy) => problems.push(createProblem(id, name, text, remedy));
  if (duplicate !== null)
    add(
      "two-agents-share-an-identity",
      `Another agent has this node's identity key: ${describeDuplicate(duplicate)}.`,
    );
  if (damage !== null)
    add(
      "data-is-corrupt",
      `${damage.error.message} This node will rebuild its data once enough other nodes confirm that they have a replica (${damage.waitsFor}).`,
      "Bring back any missing nodes. You can also restore the files and restart.",
    );
  else if (isRejoining)
    add(
      "a-node-is-rejoining",
      "This node's log may have been corrupt, so it is rejoining and downloading the data again.",
    );
  // A damaged member keeps running only to hand over leadership. Its damage is reported above, so skip its replica's problems.
  if (replica !== null && damage === null) addReplicaProblems(replica, add);
  if (disk.state === "low")
    add(
      "a-disk-is-nearly-full",
      `Low disk space (${describeFreeSpace(disk)}): this node rejects writes and gives up leadership.`,
    );
  else if (disk.state === "critical")
    add("a-disk-is-full", `Disk full (${describeFreeSpace(disk)}): writes are blocked on this node.`);
  if (time) addClockProblems(time, add);
  if (state.exceededQuota) {
    const { bytes, quotaBytes } = state.exceededQuota;
    const usage = `${describeSpace(bytes)} of ${describeSpace(quotaBytes)}`;
    add("the-etcd-quota-is-exceeded", `etcd quota exceeded (${usage}): new data is rejected.`);
  }
  return problems;
}

/** The report ends by itself, because nobody logs in to dismiss it. The files stay until the quarantine is pruned. */
const REPLACED_MS = 14 * 86_400_000;

/** Returns the problem of a node whose diverged replica was replaced `agoMs` ago, and is kept in `path`. */
export function describeReplaced(name: string, path: string, agoMs: number): readonly Problem[] {
  const text = `This node's database differed from the other replicas, and was replaced. The old one is in ${path}.`;
  return agoMs < REPLACED_MS ? [createProblem("a-replica-was-replaced", name, text)] : [];
}

export interface ExceededQuota {
  readonly bytes: number;
  readonly quotaBytes: number;
}

/** Each value is 0 if there is no problem. */
export interface ClockState {
  /** How far this node's clock is ahead of the cluster's time, or behind if negative. */
  readonly offMs: number;
  /** See `ClockWatch.apartMs`. */
  readonly apartMs: number;
  /** How far the log's timestamps last jumped backwards on this node, if that happened within the last hour. */
  readonly steppedBackMs: number;
}

function addClockProblems({ offMs, apartMs, steppedBackMs }: ClockState, add: AddProblem): void {
  if (offMs !== 0) {
    const off = `${describeTime(Math.abs(offMs))} ${offMs > 0 ? "ahead of" : "behind"}`;
    add("a-clock-is-wrong", `This node's clock is ${off} the cluster's time.`);
  }
  if (apartMs !== 0)
    add(
      "a-clock-is-wrong",
      `The nodes' clocks are ${describeTime(apartMs)} apart, and it is unclear which is right.`,
    );
  if (steppedBackMs > 0)
    add(
      "a-clock-is-wrong",
      `Recently written timestamps are ${describeTime(steppedBackMs)} ahead of this node's clock.`,
      "Check the affected rows and every node's clock.",
    );
}

/** Report a full log once an entry has waited this long to be appended. The log normally frees up space by itself in less time. */
const LOG_FULL_MS = 10_000;

function addReplicaProblems(replica: ReplicaStatus, add: AddProblem): void {
  const { replicaFault, replicaDamage, snapshotLackBytes, snapshot, entryWait, appliedIndex, stalledMs } =
    replica;
  if (replicaFault === "empty" && replica.leader === null && snapshot === null)
    add(
      "no-node-can-send-a-snapshot",
      `This node has lost its database, and needs a snapshot from a node that has log entry ${replica.firstIndex - 1}.`,
    );
  else if (replicaFault !== null) add(...FAULTS[replicaFault]);
  else if (snapshot !== null)
    add("a-node-is-catching-up", "This node fell too far behind, and is downloading a snapshot.");
  else if (isBehind(replica))
    add("a-node-is-catching-up", `This node is catching up: its database is at log entry ${appliedIndex}.`);
  if (replicaFault === null && replicaDamage !== null)
    add(
      "a-database-page-is-corrupt",
      `Corrupt page on this node (${replicaDamage}). The node keeps serving until another one can send a snapshot.`,
      "Bring back the missing nodes, and check this disk.",
    );
  if (snapshotLackBytes > 0)
    add(
      "a-snapshot-does-not-fit",
      `This node needs ${describeShortfall(snapshotLackBytes)} to download a snapshot.`,
    );
  const stalledS = Math.round(stalledMs / 1000);
  if (isHung(replica))
    add(
      "a-node-is-stuck",
      `This node's database has been stuck at log entry ${appliedIndex} for ${stalledS} s.`,
    );
  else if (isStuck(replica))
    add("a-node-is-catching-up", `This node has been applying one large write for ${stalledS} s.`);
  if (entryWait !== null && entryWait.ms > LOG_FULL_MS) {
    const waitS = Math.round(entryWait.ms / 1000);
    add(
      "a-log-is-full",
      `This node has been unable to append to its log for ${waitS} s. ${entryWait.reason}`,
    );
  }
}

function describeDuplicate({ name, address }: DuplicateIdentity): string {
  const who = name === "" ? "an unnamed agent" : name;
  return address === null ? who : `${who} at ${address}`;
}

function describeFreeSpace({ freeBytes, watermarkBytes }: DiskFigures): string {
  return `${describeSpace(freeBytes)} free, disk-watermark is ${describeSpace(watermarkBytes)}`;
}
