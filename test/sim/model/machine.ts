import type { Peer } from "../../../agent/core/bus/mesh/peer-table.ts";
import type { ClusterWatch } from "../checks/cluster-watch.ts";
import type { KvWatch } from "../checks/kv-watch.ts";
import type { ObjectWatch } from "../checks/object-watch.ts";
import type { ReplicaWatch } from "../checks/replica-watch.ts";
import type { StreamWatch } from "../checks/stream-watch.ts";
import type { ValueWatch } from "../checks/value-watch.ts";
import type { FaultMix } from "../faults/fault-mix.ts";
import type { StoreHang } from "../faults/store-hang.ts";
import type { WrongResults } from "../faults/wrong-results.ts";
import type { BoxScore } from "./box-score.ts";
import type { NodeData } from "./node-data.ts";
import type { SimClock } from "./sim-clock.ts";
import type { SimDiskSpace } from "./sim-disk-space.ts";
import type { SimNetwork } from "./sim-network.ts";
import type { SimRandom } from "./sim-random.ts";
import type { World } from "./world.ts";

/** What all nodes of a run share. */
export interface SimEnvironment {
  readonly world: World;
  readonly random: SimRandom;
  /** Returns the random stream for a purpose, which is the same one throughout the run. */
  readonly streamOf: (purpose: string) => SimRandom;
  readonly mix: FaultMix;
  readonly network: SimNetwork;
  readonly watch: ClusterWatch;
  readonly replicas: ReplicaWatch;
  readonly objects: ObjectWatch;
  readonly kv: KvWatch;
  readonly stream: StreamWatch;
  readonly values: ValueWatch;
  readonly nodeIds: readonly string[];
  /** The founding members of the cluster. */
  readonly founders: readonly string[];
  /** Members whose disks are lost or may be damaged. */
  readonly lost: Set<string>;
  /** The number of a node's current or last process. */
  readonly epochOf: (node: number) => number;
  /** A node's view of the other nodes. */
  readonly peersOf: (node: number) => ReadonlyMap<string, Peer>;
  /** True during the fault phase. */
  readonly isFaultPhase: () => boolean;
  /** Called when a node's process ends. The other nodes are sometimes notified. */
  readonly onDown: (node: number) => void;
  readonly log: (node: number, text: string) => void;
}

/** A process's view of the node that it runs on. */
export interface Machine {
  readonly number: number;
  readonly env: SimEnvironment;
  readonly clock: SimClock;
  readonly data: NodeData;
  readonly space: SimDiskSpace;
  readonly results: WrongResults;
  readonly hang: StoreHang;
  readonly score: BoxScore;
  crash(options: { readonly isPowerCut: boolean }): void;
  /** Called when the cluster has removed the member that this process runs. */
  memberRetired(processId: string): void;
  /** Called when this process exits with an error. */
  processFailed(processId: string, error: unknown): void;
}
