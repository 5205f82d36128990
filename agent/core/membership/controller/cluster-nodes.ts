import type { Context } from "../../../platform/async/context.ts";
import { bool, int, json, lenientObject, text } from "../../../platform/encoding/codec.ts";
import { ObjectMirror } from "../../datastore/object-mirror.ts";
import {
  type ObjectListOptions,
  type ObjectsService,
  retryConflict,
} from "../../datastore/objects-service.ts";
import { revokeNode } from "../../security/keys/join-tokens.ts";
import type { MemberStatus } from "../../status/agent-status.ts";
import type { ObjectKey, ObjectWrite, StoredObject } from "../../store/data/objects.ts";

/** Objects of this kind record the cluster's nodes, including those without a replica. */
const NODE_KIND = "node";
const NAMESPACE = "";
const TIMEOUT_MS = 5_000;
const LISTING = {
  kind: NODE_KIND,
  namespace: NAMESPACE,
  level: "applied",
  limit: 500,
  timeoutMs: TIMEOUT_MS,
} as const;
const DAY_MS = 86_400_000;

/** The cluster's record of one node, stored as JSON in the object `node//<node id>`. */
export interface ClusterNode {
  readonly nodeId: string;
  readonly name: string;
  /** The day on which the node was last seen, in days since 1970 (UTC). A finer resolution would need more writes. */
  readonly seenDay: number;
  /** True if the node is leaving the cluster permanently. */
  readonly isLeaving: boolean;
  readonly revision: number;
}

type NodeBody = Pick<ClusterNode, "name" | "seenDay" | "isLeaving">;

/** The defaults for an unreadable record. A node with such a record still belongs to the cluster. */
const UNKNOWN_NODE: NodeBody = { name: "", seenDay: 0, isLeaving: false };
const NODE_BODY = json(lenientObject<NodeBody>({ name: text, seenDay: int, isLeaving: bool }, UNKNOWN_NODE));

/** The cluster's node list. It is kept in the replicated store, so every leader sees the same list. */
export class ClusterNodes {
  readonly #objects: Pick<ObjectsService, "get" | "list" | "write">;

  constructor(objects: Pick<ObjectsService, "get" | "list" | "write">) {
    this.#objects = objects;
  }

  /** Lists the records in this node's replica, which may be stale. Rejects like `ObjectsService.list`. */
  async list(): Promise<readonly ClusterNode[]> {
    const nodes: ClusterNode[] = [];
    for (let after: ObjectListOptions["after"]; ;) {
      const page = await this.#objects.list(after ? { ...LISTING, after } : LISTING);
      nodes.push(...page.objects.map(nodeOf));
      after = page.objects.at(-1);
      if (page.isComplete || after === undefined) return nodes;
    }
  }

  /** Null if the node does not belong to the cluster. Rejects as `ObjectsService.get` does. */
  async get(nodeId: string): Promise<ClusterNode | null> {
    const options = { level: "weak", timeoutMs: TIMEOUT_MS } as const;
    const { object } = await this.#objects.get(keyOf(nodeId), options);
    return object === null ? null : nodeOf(object);
  }

  /** Records new nodes atomically. Rejects with `conflict` if one is already recorded, and can also reject like `ObjectsService.write`. */
  async add(nodes: readonly Pick<ClusterNode, "nodeId" | "name" | "seenDay">[]): Promise<void> {
    await this.#write(nodes.map((node) => putOf({ ...node, isLeaving: false, revision: 0 })));
  }

  /** Updates a record. Rejects with `conflict` if it has changed since `node` was read, and can also reject like `ObjectsService.write`. */
  async change(node: ClusterNode, change: Partial<NodeBody>): Promise<void> {
    await this.#write([putOf({ ...node, ...change })]);
  }

  /** Deletes the node's record. The node can rejoin by itself as long as it knows a key that the cluster uses. Rejects like `change`. */
  async remove({ nodeId, revision }: ClusterNode): Promise<void> {
    await this.#write([{ kind: "delete", key: keyOf(nodeId), revision }]);
  }

  /** Removes and bans the node. If it `isStolen`, its disk becomes useless too (see `revokeNode`). Rejects like `change`. */
  async expel({ nodeId, revision }: ClusterNode, isStolen = false): Promise<void> {
    const expulsion = await revokeNode(nodeId, this.#objects, isStolen);
    await this.#write([{ kind: "delete", key: keyOf(nodeId), revision }, ...expulsion]);
  }

  /** Makes all nodes ignore the stolen node `nodeId`. Resolves with false if there is no key record yet. Rejects like `ObjectsService`. */
  async silence(nodeId: string): Promise<boolean> {
    // Retry on a conflict, since the leader also writes the key record when it replaces the cluster key.
    return retryConflict(async () => {
      const silencing = await revokeNode(nodeId, this.#objects, true);
      if (silencing.length > 0) await this.#write(silencing);
      return silencing.length > 0;
    });
  }

  async #write(writes: readonly ObjectWrite[]): Promise<void> {
    await this.#objects.write(writes, { timeoutMs: TIMEOUT_MS });
  }
}

/** Converts a wall clock time to the unit of `ClusterNode.seenDay`. */
export function dayOf(wallMs: number): number {
  return Math.floor(wallMs / DAY_MS);
}

function keyOf(nodeId: string): ObjectKey {
  return { kind: NODE_KIND, namespace: NAMESPACE, name: nodeId };
}

function putOf(node: ClusterNode): ObjectWrite {
  return { kind: "put", key: keyOf(node.nodeId), body: NODE_BODY.encode(node), revision: node.revision };
}

function nodeOf({ name: nodeId, revision, body }: StoredObject): ClusterNode {
  return { nodeId, revision, ...(NODE_BODY.tryDecode(body) ?? UNKNOWN_NODE) };
}

interface WatchClusterNodesOptions extends Pick<Context, "scope" | "logger"> {
  readonly objects: Pick<ObjectsService, "list" | "changes">;
  readonly clusterId: () => string | null;
  /** Returns the members that have a replica. They are reported even if the leader has not recorded them yet. */
  readonly members: () => readonly Pick<MemberStatus, "nodeId">[];
}

/**
 * Calls `report` with the cluster's nodes, as a map from ID to name (empty if not recorded), whenever they may have changed. Works without
 * a quorum.
 */
export function watchClusterNodes(
  { members, ...options }: WatchClusterNodesOptions,
  report: (names: ReadonlyMap<string, string>) => void,
): void {
  const records = new ObjectMirror({ ...options, kind: NODE_KIND, limit: LISTING.limit, read: nodeOf });
  records.onChanged(() => {
    const names = new Map(members().map(({ nodeId }) => [nodeId, ""]));
    for (const { nodeId, name } of records.all?.values() ?? []) names.set(nodeId, name);
    if (names.size > 0) report(names);
  });
}

/** A non-voting node that is offline for this long is removed from the cluster. It can join again if it returns. */
const FORGOTTEN_DAYS = 7;

export interface RecordsInput {
  readonly nodes: readonly ClusterNode[];
  /** The nodes in the Raft configuration. They have a replica or are about to get one. */
  readonly holders: ReadonlySet<string>;
  /** The nodes that are voters or are becoming voters. */
  readonly voters: ReadonlySet<string>;
  /** True once this leader has waited long enough for nodes to return from a site-wide outage. Until then, offline standbys are kept. */
  readonly isSettled: boolean;
  readonly isHere: (nodeId: string) => boolean;
  /** True if the node's presence shows it as up. This detects a dead node sooner than `isHere`, which waits for Raft responses to stop. */
  readonly isPresent: (nodeId: string) => boolean;
  /** Returns the node's announced name, or an empty string if it is unknown. */
  readonly nameOf: (nodeId: string) => string;
  readonly wallMs: number;
}

type RecordChange =
  | { readonly kind: "add"; readonly nodes: readonly Pick<ClusterNode, "nodeId" | "name" | "seenDay">[] }
  | { readonly kind: "change"; readonly node: ClusterNode; readonly change: Partial<ClusterNode> }
  /** `expel` also bans the node. */
  | { readonly kind: "remove" | "expel"; readonly node: ClusterNode; readonly why: string };

/** Returns the next change that brings the node records up to date, or null. Pure. */
export function nextRecordChange(input: RecordsInput): RecordChange | null {
  const { nodes, holders, voters, isSettled, isHere, isPresent, nameOf, wallMs } = input;
  const today = dayOf(wallMs);
  const known = new Set(nodes.map(({ nodeId }) => nodeId));
  // Add the founders, because they never send a join request. Also add any live node that has a replica but whose record was removed.
  const isLiving = (nodeId: string): boolean => isHere(nodeId) && isPresent(nodeId);
  const missing = [...holders].filter(
    (nodeId) => !known.has(nodeId) && (known.size === 0 || isLiving(nodeId)),
  );
  const added = missing.map((nodeId) => ({ nodeId, name: nameOf(nodeId), seenDay: today }));
  if (added.length > 0) return { kind: "add", nodes: added };
  for (const node of nodes) {
    const isSpare = !holders.has(node.nodeId);
    // Wait until its agent has stopped. The ban would cut off its response to `trivet node leave`, which another box may have to relay.
    if (node.isLeaving && isSpare && !isHere(node.nodeId) && !isPresent(node.nodeId))
      return { kind: "expel", node, why: "the node left the cluster" };
    const days = today - node.seenDay;
    // An offline node is normally removed as soon as `days` exceeds `FORGOTTEN_DAYS`. So if its record is even older, or is dated in the
    // future, then the whole site was off or a clock was changed. In that case, start counting again from today.
    const isMisdated = days < 0 || days > FORGOTTEN_DAYS + 1;
    if (isHere(node.nodeId) || isMisdated) {
      const name = nameOf(node.nodeId) || node.name;
      if (node.seenDay !== today || node.name !== name)
        return { kind: "change", node, change: { name, seenDay: today } };
    } else if ((isSpare || (isSettled && !voters.has(node.nodeId))) && days > FORGOTTEN_DAYS) {
      return { kind: "remove", node, why: `the node was offline for ${days} days` };
    }
  }
  return null;
}
