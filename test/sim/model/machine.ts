import type { Peer } from "../../../agent/bus/mesh/peer-table.ts";
import type { ClusterWatch } from "../checks/cluster-watch.ts";
import type { CopyWatch } from "../checks/copy-watch.ts";
import type { KvWatch } from "../checks/kv-watch.ts";
import type { ObjectWatch } from "../checks/object-watch.ts";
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
export interface Surroundings {
  readonly world: World;
  readonly random: SimRandom;
  /** The chance of one purpose, the same stream for as long as the run takes. */
  readonly streamOf: (purpose: string) => SimRandom;
  readonly mix: FaultMix;
  readonly network: SimNetwork;
  readonly watch: ClusterWatch;
  readonly copies: CopyWatch;
  readonly objects: ObjectWatch;
  readonly kv: KvWatch;
  readonly values: ValueWatch;
  readonly nodeIds: readonly string[];
  /** The members that the cluster is founded with. */
  readonly founders: readonly string[];
  /** Members whose disks are lost, or may be found damaged. */
  readonly lost: Set<string>;
  /** Which process of a node runs, or ran last. */
  readonly sessionOf: (node: number) => number;
  /** What a node has heard of the others. */
  readonly peersOf: (node: number) => ReadonlyMap<string, Peer>;
  /** False in the end, when nothing goes wrong any more. */
  readonly isBad: () => boolean;
  /** The process of a node is gone: told to the others, sometimes. */
  readonly onDown: (node: number) => void;
  readonly log: (node: number, text: string) => void;
}

/** What a process sees of the node that it runs on. */
export interface Machine {
  readonly number: number;
  readonly around: Surroundings;
  readonly clock: SimClock;
  readonly data: NodeData;
  readonly space: SimDiskSpace;
  readonly results: WrongResults;
  readonly hang: StoreHang;
  readonly score: BoxScore;
  crash(options: { readonly isPowerCut: boolean }): void;
  /** The cluster has put out the member that the process of this session is. */
  memberRetired(session: string): void;
  /** The process of this session ended by itself. */
  processFailed(session: string, error: unknown): void;
}
