import type { Scope } from "../../platform/async/scope.ts";
import { bool, int, json, lenientObject, text } from "../../platform/codec.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { type ObjectListOptions, type ObjectsService, retryConflict } from "../../replica/objects-service.ts";
import { revokeNode, silencingOf } from "../../security/keys/join-tokens.ts";
import type { MemberStatus } from "../view/agent-status.ts";

/** Objects of this kind say which nodes belong to the cluster, whether they hold data or not. */
const NODE_KIND = "node";
const NAMESPACE = "";
const PAGE = 500;
const TIMEOUT_MS = 5_000;
const DAY_MS = 86_400_000;

/** A node that belongs to the cluster, as the cluster has recorded it: an object `node//<node id>` with a body of JSON. */
export interface ClusterNode {
  readonly nodeId: string;
  /** What people call it. */
  readonly name: string;
  /** When it was last there, in days since 1970 (UTC): more would cost a write more often. */
  readonly seenDay: number;
  /** It is about to leave the cluster, for good. */
  readonly isLeaving: boolean;
  /** Of the object. */
  readonly revision: number;
}

type ObjectKey = Parameters<ObjectsService["get"]>[0];
type ObjectWrite = Parameters<ObjectsService["write"]>[0][number];
type StoredObject = Awaited<ReturnType<ObjectsService["list"]>>["objects"][number];

type NodeBody = Pick<ClusterNode, "name" | "seenDay" | "isLeaving">;

/** A node with an unreadable record still belongs to the cluster. */
const UNKNOWN_NODE: NodeBody = { name: "", seenDay: 0, isLeaving: false };
const NODE_BODY = json(lenientObject<NodeBody>({ name: text, seenDay: int, isLeaving: bool }, UNKNOWN_NODE));

/** Which nodes belong to the cluster. Kept in the replicated store, so that every leader knows the same. */
export class ClusterNodes {
  readonly #objects: Pick<ObjectsService, "get" | "list" | "write">;

  constructor(objects: Pick<ObjectsService, "get" | "list" | "write">) {
    this.#objects = objects;
  }

  /** Those that this node has applied. Rejects as `ObjectsService.list` does. */
  async list(): Promise<readonly ClusterNode[]> {
    const nodes: ClusterNode[] = [];
    for (let after: ObjectListOptions["after"]; ; ) {
      const page = await this.#objects.list({
        ...{ kind: NODE_KIND, namespace: NAMESPACE, level: "applied", limit: PAGE, timeoutMs: TIMEOUT_MS },
        ...(after && { after }),
      });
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

  /** Records nodes that are new, all or none. Rejects with `conflict` if one of them is not, and as `ObjectsService.write` does. */
  async add(nodes: readonly Pick<ClusterNode, "nodeId" | "name" | "seenDay">[]): Promise<void> {
    await this.#write(nodes.map((node) => putOf({ ...node, isLeaving: false, revision: 0 })));
  }

  /** Rejects with `conflict` if the record was changed since `node` was read, and as `ObjectsService.write` does. */
  async change(node: ClusterNode, change: Partial<NodeBody>): Promise<void> {
    await this.#write([putOf({ ...node, ...change })]);
  }

  /** As `change`. The node may come back by itself, as long as the cluster has the keys that it knows. */
  async remove({ nodeId, revision }: ClusterNode): Promise<void> {
    await this.#write([{ kind: "delete", key: keyOf(nodeId), revision }]);
  }

  /** As `change`. Whoever has the node, or its disk, has nothing of this cluster from then on: see `revokeNode`. */
  async expel({ nodeId, revision }: ClusterNode): Promise<void> {
    const expulsion = await revokeNode(nodeId, this.#objects);
    await this.#write([{ kind: "delete", key: keyOf(nodeId), revision }, ...expulsion]);
  }

  /** Nobody hears the node from then on, though it may run. False without a cluster key. Rejects as `ObjectsService` does. */
  async silence(nodeId: string): Promise<boolean> {
    // The leader writes the same record when it replaces the key.
    return retryConflict(async () => {
      const silencing = await silencingOf(nodeId, this.#objects);
      if (silencing !== null) await this.#write([silencing]);
      return silencing !== null;
    });
  }

  async #write(writes: readonly ObjectWrite[]): Promise<void> {
    await this.#objects.write(writes, { timeoutMs: TIMEOUT_MS });
  }
}

/** As `ClusterNode.seenDay`. */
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

/** Nodes seldom come and go, and nothing but the search for lost ones depends on it. */
const READ_MS = 60_000;
/** Until this node belongs to a cluster, and something is known of that. */
const RETRY_MS = 5_000;

interface WatchClusterNodesOptions {
  readonly nodes: Pick<ClusterNodes, "list">;
  /** Those that have a copy of the data. Where the members stay as they were founded, the cluster has no records of its nodes. */
  readonly members: () => readonly Pick<MemberStatus, "nodeId">[];
  readonly scope: Scope;
  readonly logger: Logger;
}

/**
 * Calls `tell` with the nodes that belong to this one's cluster, again and again, with a quorum or without: their names by their ids, empty
 * where the cluster has recorded none.
 */
export function watchClusterNodes(
  { nodes, members, scope, logger }: WatchClusterNodesOptions,
  tell: (names: ReadonlyMap<string, string>) => void,
): void {
  const read = async (): Promise<ReadonlyMap<string, string>> => {
    try {
      const recorded = (await nodes.list()).map(({ nodeId, name }) => [nodeId, name] as const);
      return new Map([...members().map(({ nodeId }) => [nodeId, ""] as const), ...recorded]);
    } catch (error) {
      const level = isTrivetError(error) ? "debug" : "error";
      logger.log(level, "Failed to read the cluster's node list.", { reason: error });
      return new Map();
    }
  };
  const refresh = async (): Promise<number> => {
    const names = await read();
    // If nothing could be read, the last report still holds.
    if (names.size === 0 || scope.isClosed) return RETRY_MS;
    tell(names);
    return READ_MS;
  };
  scope.every(READ_MS, refresh, "now");
}
