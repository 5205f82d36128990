import type { Context } from "../../../platform/async/context.ts";
import type { Clock } from "../../../platform/clock.ts";
import type { Bus } from "../../bus/bus.ts";
import { Deadline } from "../../replica/deadline.ts";
import { ClientWrites, type ReadLog } from "../../replica/member/client-writes.ts";
import type { Replica, ReplicaOptions } from "../../replica/member/replica.ts";
import { writeTimeout } from "../../replica/sql-errors.ts";
import type { JoinToken } from "../../security/keys/join-tokens.ts";
import type { StoredObject } from "../../store/data/objects.ts";
import { isOutranked } from "../cluster-merge.ts";
import type { DataDirectory } from "../data/data-directory.ts";
import type { MemberStorage } from "../data/open-storage.ts";
import { isAutomaticWrite } from "../own-kinds.ts";

/**
 * The leader writes this object to dissolve a blank cluster (one that no client or operator has written to), so that its nodes can join
 * another cluster with the same name. The body holds the log index that the leader expects the entry to get. If a client's write takes that
 * index first, the object has no effect. Otherwise every member stops applying at this entry, so no later write is acknowledged.
 *
 * Each member also checks for itself: it leaves only if its own log has no write by a client or an operator up to this entry.
 */
export const END_KEY = { kind: "cluster", namespace: "", name: "dissolved" } as const;
const TIMEOUT_MS = 5_000;
/** The timeout for reading `END_KEY` at startup. It is long because a small box may be very busy then. */
const START_TIMEOUT_MS = 60_000;

export interface ClusterEndOptions {
  readonly replica: Pick<Replica, "raft" | "proposer">;
  /** Detects writes by clients and operators. */
  readonly writes: Pick<ClientWrites, "existUpTo">;
  readonly clusterId: string;
  readonly bus: Pick<Bus, "peers">;
  readonly clock: Clock;
}

/** Dissolves the cluster if no client or operator has written to it and another cluster outranks it. `size` is its number of nodes. */
export async function maybeEndCluster(options: ClusterEndOptions, size: number): Promise<void> {
  const { replica, writes, clusterId, bus, clock } = options;
  const { lastIndex, term } = replica.raft;
  if (!isOutranked(bus.peers(), { id: clusterId, size }) || writes.existUpTo(lastIndex)) return;
  const body = bodyAt(lastIndex + 1);
  const write = { kind: "put", key: END_KEY, body, revision: null } as const;
  const proposal = { kind: "objects", session: null, writes: [write] } as const;
  // Do not forward the proposal or let it outlive this term. In another leader's log, it could follow a write that this node has not seen.
  const deadline = new Deadline(clock, TIMEOUT_MS);
  await deadline.race(replica.proposer.propose(proposal, deadline, { term }), writeTimeout);
}

/** True if the object is a valid request to dissolve the cluster (see `END_KEY`). `log` must contain the entry that wrote the object. */
export function isClusterEnd({ kind, namespace, name, revision, body }: StoredObject, log: ReadLog): boolean {
  if (kind !== END_KEY.kind || namespace !== END_KEY.namespace || name !== END_KEY.name) return false;
  return (
    Buffer.from(body).equals(bodyAt(revision)) && !new ClientWrites(log, isAutomaticWrite).existUpTo(revision)
  );
}

/** True if the stored data belongs to a dissolved cluster. That happens if the previous process died before it could leave the cluster. */
export async function hasEnded({
  store,
  recovered,
}: Pick<ReplicaOptions, "store" | "recovered">): Promise<boolean> {
  const { object } = await store.readState(
    { kind: "get-object", key: END_KEY },
    { timeoutMs: START_TIMEOUT_MS },
  );
  return object !== null && isClusterEnd(object, logOf(recovered));
}

interface FollowTokenOptions extends Context {
  readonly token: Pick<JoinToken, "cluster">;
  readonly data: DataDirectory;
  readonly storage: MemberStorage;
}

/** At startup, leaves the cluster if this node is its only member, no user has written to it, and the join token names another cluster. */
export async function maybeFollowToken(options: FollowTokenOptions): Promise<void> {
  const { token, data, storage, random, logger } = options;
  const { clusterId, clusterName, hasOtherMembers } = data;
  if (clusterId === null || clusterName === null || clusterName === token.cluster || hasOtherMembers) return;
  const { recovered } = await storage.open({});
  await storage.close();
  const lastIndex = recovered.entries.at(-1)?.index ?? recovered.base.index;
  if (new ClientWrites(logOf(recovered), isAutomaticWrite).existUpTo(lastIndex)) return;
  await data.beginIncarnation(random, { leavesCluster: true, isWorthless: true });
  const message = "Leaving an empty single-node cluster to join the cluster that issued the join token.";
  logger.log("info", message, { cluster: token.cluster, left: clusterName });
}

function logOf({ base, entries, hardState }: ReplicaOptions["recovered"]): ReadLog {
  return {
    firstIndex: base.index + 1,
    commitIndex: hardState.commit,
    entries: (from, to) => entries.slice(from - base.index - 1, to - base.index),
  };
}

function bodyAt(index: number): Buffer {
  return Buffer.from(JSON.stringify({ index }));
}
