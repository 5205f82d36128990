import type { Context } from "../../../platform/async/context.ts";
import { Waiters } from "../../../platform/async/waiters.ts";
import type { Bus } from "../../bus/bus.ts";
import { LeaderClient, type LeaderTracker } from "../../datastore/client/leader-client.ts";
import { RemoteDatastore, type ReplicaHolder } from "../../datastore/client/remote-datastore.ts";
import type { Servers } from "../../datastore/datastore.ts";
import type { Leader } from "../../replica/member/leadership.ts";
import type { Transport } from "../../replica/ports.ts";
import { noLeader, stopping } from "../../replica/sql-errors.ts";
import {
  type AnnouncedMembers,
  announcedMembers,
  isMember,
  reachableLeader,
  replicaHolders,
  routeReads,
} from "../presence.ts";
import type { Member } from "./member.ts";

interface OtherNodesOptions extends Pick<Context, "scope" | "clock"> {
  readonly bus: Pick<Bus, "peers" | "onPeer"> & Pick<Transport, "request">;
  readonly clusterId: string;
  readonly nodeId: string;
}

/** Forwards requests to the other nodes while this node has no usable replica. It learns the leader from their presence. */
export class OtherNodes implements LeaderTracker {
  readonly isLeader = false;
  readonly datastore: RemoteDatastore;
  readonly #options: OtherNodesOptions;
  readonly #waiters: Waiters;
  readonly #listeners = new Set<(leader: string) => void>();
  #current: Leader | null;

  constructor(options: OtherNodesOptions) {
    const { bus, clusterId, scope, clock } = options;
    this.#options = options;
    this.#current = reachableLeader(bus.peers(), clusterId);
    this.#waiters = new Waiters(clock);
    scope.defer(() => this.#waiters.fail(stopping()));
    scope.defer(bus.onPeer(() => this.#refresh()));
    const leader = new LeaderClient({ leaders: this, proposer: null, transport: bus, scope, clock });
    this.datastore = new RemoteDatastore({ leader, holders: () => this.#holders, transport: bus, clock });
  }

  /** True if at least one other node has a replica with no known fault. */
  get haveReplica(): boolean {
    return this.#holders.some(({ isSound }) => isSound);
  }

  /** The Raft configuration that a reachable leader announces, or null. */
  get members(): AnnouncedMembers | null {
    const { bus, clusterId } = this.#options;
    return announcedMembers(bus.peers(), clusterId);
  }

  get #holders(): readonly ReplicaHolder[] {
    const { bus, clusterId, nodeId } = this.#options;
    return replicaHolders(bus.peers(), clusterId, nodeId);
  }

  get current(): Leader | null {
    return this.#current;
  }

  wait(isMet: () => boolean, timeoutMs: number): Promise<void> {
    return this.#waiters.until(isMet, timeoutMs, noLeader);
  }

  onChange(listener: (leader: string) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  #refresh(): void {
    const before = this.#current;
    const current = reachableLeader(this.#options.bus.peers(), this.#options.clusterId);
    this.#current = current;
    if (current?.member === before?.member && current?.term === before?.term) return;
    this.#waiters.changed();
    if (current !== null) for (const listener of this.#listeners) listener(current.member);
  }
}

/**
 * Chooses where this node's requests are served:
 * - A node with a sound (fault-free) replica handles both reads and writes.
 * - A node with a faulty replica handles writes, and forwards reads if another node has a sound replica.
 * - A node that is fetching its first snapshot handles writes, and forwards reads.
 * - A spare forwards both.
 *
 * Handling a write means sending it to the leader that Raft knows. A spare instead finds the leader in the other nodes' presence.
 */
export function chooseServers(member: Pick<Member, "replica" | "datastore">, others: OtherNodes): Servers {
  const { raft, state } = member.replica;
  const { id: memberId, leader, configuration } = raft;
  const isInConfiguration = isMember({ memberId, leader, ...configuration }, () => others.members);
  const isSound = isInConfiguration && state.fault === null;
  // Check `isSound` first, so that most requests need not scan the peers.
  const othersHaveReplica = !isSound && others.haveReplica;
  const reads = routeReads({ isMember: isInConfiguration, replicaFault: state.fault, othersHaveReplica });
  return {
    writer: isInConfiguration || leader !== null ? member.datastore : others.datastore,
    reader: reads === "here" ? member.datastore : others.datastore,
  };
}
