import type { Bus } from "../../bus/bus.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import type { Random } from "../../platform/random.ts";
import { Deadline } from "../../replica/deadline.ts";
import { ClientWrites, type ReadLog } from "../../replica/member/client-writes.ts";
import type { Replica, ReplicaOptions } from "../../replica/member/replica.ts";
import type { ObjectFound } from "../../replica/objects-service.ts";
import { writeTimeout } from "../../replica/sql-errors.ts";
import type { JoinToken } from "../../security/keys/join-token.ts";
import { isOutranked } from "../cluster-merge.ts";
import type { DataDirectory } from "../data/data-directory.ts";
import type { MemberStorage } from "../data/open-storage.ts";
import { isOwnWork } from "../own-kinds.ts";

/**
 * How a cluster that holds nothing ends for another one of its name: its leader writes an object that says so, with the log index that it
 * must get. A write of a client that came in between has taken that index: then the farewell is void, and the cluster stays. A write that
 * comes later is not acknowledged any more, because each member stops with the entry.
 *
 * Members do not trust the leader in this: each ends only if its own log, from the first entry to that one, has no write of a client or an
 * operator.
 */
export const END_KEY = { kind: "cluster", namespace: "", name: "farewell" } as const;
const TIMEOUT_MS = 5_000;
/** At a start: a small box may have much to do then. */
const START_TIMEOUT_MS = 60_000;

type Stored = NonNullable<ObjectFound["object"]>;

export interface ClusterEndOptions {
  readonly replica: Pick<Replica, "raft" | "proposer">;
  /** Of clients and operators. */
  readonly writes: Pick<ClientWrites, "areThere">;
  readonly clusterId: string;
  readonly bus: Pick<Bus, "peers">;
  readonly clock: Clock;
}

/**
 * Ends the cluster that this node leads, if it holds nothing and there is another one to go to. `size`: how many nodes belong to it. Rejects
 * as a write does.
 */
export async function maybeEndCluster(options: ClusterEndOptions, size: number): Promise<void> {
  const { replica, writes, clusterId, bus, clock } = options;
  const { lastIndex, term } = replica.raft;
  if (!isOutranked(bus.peers(), { id: clusterId, size }) || writes.areThere(lastIndex)) return;
  const body = bodyAt(lastIndex + 1);
  const write = { kind: "put", key: END_KEY, body, revision: null } as const;
  const draft = { kind: "objects", session: null, writes: [write] } as const;
  // Here and in this term only: in the log of another leader, the place may have come behind a write that this one does not know.
  const deadline = new Deadline(clock, TIMEOUT_MS);
  await deadline.race(replica.proposer.propose(draft, deadline, term), writeTimeout);
}

/** True if the cluster has ended with this object, which `log` holds. */
export function isClusterEnd({ kind, namespace, name, revision, body }: Stored, log: ReadLog): boolean {
  if (kind !== END_KEY.kind || namespace !== END_KEY.namespace || name !== END_KEY.name) return false;
  return (
    Buffer.from(body).equals(bodyAt(revision)) && !new ClientWrites(() => log, isOwnWork).areThere(revision)
  );
}

/** True if the cluster has ended that this data is of: the process before may have died before it had done what follows from that. */
export async function hasEnded({
  store,
  recovered,
}: Pick<ReplicaOptions, "store" | "recovered">): Promise<boolean> {
  const { object } = await store.ask({ kind: "get-object", key: END_KEY }, { timeoutMs: START_TIMEOUT_MS });
  return object !== null && isClusterEnd(object, logOf(recovered));
}

/** Before a node takes part: alone, and with nothing, it goes to the cluster of another name that it has a join token of. */
export async function maybeFollowToken({
  token,
  data,
  storage,
  random,
  logger,
}: {
  readonly token: Pick<JoinToken, "cluster">;
  readonly data: DataDirectory;
  readonly storage: MemberStorage;
  readonly random: Random;
  readonly logger: Logger;
}): Promise<void> {
  const { clusterId, clusterName, hasCompanions } = data;
  if (clusterId === null || clusterName === null || clusterName === token.cluster || hasCompanions) return;
  const { recovered } = await storage.open({});
  await storage.close();
  const lastIndex = recovered.entries.at(-1)?.index ?? recovered.base.index;
  if (new ClientWrites(() => logOf(recovered), isOwnWork).areThere(lastIndex)) return;
  await data.beginAnew(random, { leavesCluster: true, isWorthless: true });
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
