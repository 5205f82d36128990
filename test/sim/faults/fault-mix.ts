import type { RaftLimits } from "../../../agent/core/raft/types.ts";
import type { SimRandom } from "../model/sim-random.ts";
import { type BusMix, drawBusMix } from "./bus-refusals.ts";
import { type DamageMix, drawDamageMix } from "./damage-mix.ts";
import { drawKvMix, type KvMix } from "./kv-mix.ts";
import { drawObjectMix, type ObjectMix } from "./object-mix.ts";
import { drawPlacementMix, type PlacementMix } from "./placement-mix.ts";
import { drawRaftLimits } from "./raft-limits-mix.ts";
import { drawResultMix, type ResultMix } from "./result-mix.ts";
import { drawSpaceMix, type SpaceMix } from "./space-mix.ts";
import { drawStoreFaultMix, type StoreFaultMix } from "./store-mix.ts";

/** The faults of one run and their frequencies. Probabilities are per datagram, call or start. Intervals are means. */
export interface FaultMix {
  readonly network: {
    readonly lossRate: number;
    readonly duplicateRate: number;
    /** The probability that a duplicate arrives minutes later. */
    readonly lateRate: number;
    /** The probability that a request or response gets a duplicate so slow that a process may restart and be elected meanwhile. */
    readonly slowCopyRate: number;
    readonly delayMs: number;
    /** The probability of an extra delay of up to `tailMs`. Most such delays are far shorter. */
    readonly tailRate: number;
    readonly tailMs: number;
    readonly partitionEveryMs: number;
    readonly flapEveryMs: number;
    readonly falseHintEveryMs: number;
    /** The probability that another node is notified at once when a node dies. */
    readonly hintRate: number;
  };
  readonly disk: {
    readonly syncMs: number;
    readonly slowRate: number;
    readonly slowMs: number;
    readonly failedSyncRate: number;
    readonly failedWriteRate: number;
    /** The probability that the process dies in the middle of a call. */
    readonly diesInCallRate: number;
  };
  readonly space: SpaceMix;
  readonly results: ResultMix;
  readonly damage: DamageMix;
  readonly storeFaults: StoreFaultMix;
  readonly bus: BusMix;
  readonly objects: ObjectMix;
  readonly kv: KvMix;
  readonly process: {
    readonly crashEveryMs: number;
    /** The probability that a crash is a power cut, which loses unsynced data. */
    readonly powerCutRate: number;
    /** The probability that a crash hits all nodes at once. */
    readonly allRate: number;
    /** The probability that a process dies again soon after it starts. */
    readonly crashLoopRate: number;
    readonly pauseEveryMs: number;
    readonly wipeEveryMs: number;
    /** A lost node returns as a new member. */
    readonly comeBackEveryMs: number;
    /** The probability that the log's medium is damaged while a crashed node is down (`MediumFault`). */
    readonly rotRate: number;
    /** See `LeadershipSwing`. */
    readonly swingEveryMs: number;
  };
  readonly clock: {
    readonly driftMax: number;
    readonly jumpEveryMs: number;
  };
  readonly placement: PlacementMix;
  readonly operator: {
    readonly changeEveryMs: number;
    readonly handOverEveryMs: number;
    readonly stopEveryMs: number;
    /** The probability that the leader is cut off in the middle of a membership change. */
    readonly cutOffRate: number;
  };
  readonly clients: {
    readonly count: number;
    readonly thinkMs: number;
    readonly timeoutMs: number;
    readonly keys: number;
    readonly readRate: number;
    /** The probability that a client uses a session, and retries its writes until they are answered. */
    readonly sessionRate: number;
    /** The maximum size that writes are padded to. 0 means no padding. */
    readonly writeBytesMax: number;
  };
  readonly store: {
    readonly applyMs: number;
    readonly checkpointEveryMs: number;
    readonly snapshotBytesMin: number;
    /** See `ModelStoreOptions`. */
    readonly plainTables: readonly string[];
  };
  readonly raftLimits: RaftLimits;
  readonly logRetainBytes: number;
  readonly segmentBytes: number;
}

const NEVER = Number.POSITIVE_INFINITY;

/** The log retains at least this many of the largest writes, so that a member that lags by a few does not need a snapshot. */
const RETAINED_WRITES_MIN = 16;

/**
 * Every fault is left out of some runs, because a bug may only show when another fault is *absent*. `streamOf` gives each purpose its own
 * random stream, so that adding one does not change any other draw.
 */
export function drawFaultMix(random: SimRandom, streamOf: (purpose: string) => SimRandom): FaultMix {
  const writes = streamOf("large writes");
  const writeBytesMax = writes.isTrue(0.25) ? writes.magnitude(2_000, 40_000) : 0;
  const cutOffs = streamOf("cut-offs");
  const copies = streamOf("slow copies");
  const swings = streamOf("swings");
  const placement = drawPlacementMix(streamOf("placement mix"));
  const maybe = (probability: number, low: number, high: number) =>
    random.isTrue(probability) ? random.magnitude(low, high) : 0;
  const every = (probability: number, low: number, high: number) =>
    random.isTrue(probability) ? random.magnitude(low, high) : NEVER;
  return {
    network: {
      lossRate: maybe(0.6, 0.002, 0.3),
      duplicateRate: maybe(0.6, 0.005, 0.5),
      lateRate: maybe(0.5, 0.01, 0.3),
      slowCopyRate: copies.isTrue(0.4) ? copies.magnitude(0.02, 0.5) : 0,
      delayMs: random.magnitude(0.2, 30),
      tailRate: maybe(0.5, 0.002, 0.2),
      tailMs: random.magnitude(100, 10_000),
      partitionEveryMs: every(0.6, 1500, 20_000),
      flapEveryMs: every(0.3, 500, 10_000),
      falseHintEveryMs: every(0.4, 200, 10_000),
      hintRate: random.pick([0, 0.5, 1]),
    },
    disk: {
      syncMs: random.magnitude(0.1, 30),
      slowRate: maybe(0.3, 0.001, 0.05),
      slowMs: random.magnitude(50, 3_000),
      failedSyncRate: maybe(0.25, 0.0003, 0.01),
      failedWriteRate: maybe(0.2, 0.0003, 0.01),
      diesInCallRate: maybe(0.4, 0.0005, 0.02),
    },
    space: drawSpaceMix(streamOf("space mix")),
    results: drawResultMix(streamOf("result mix")),
    damage: drawDamageMix(streamOf("damage mix"), streamOf("silent damage mix"), streamOf("lost writes mix")),
    storeFaults: drawStoreFaultMix(streamOf("store fault mix")),
    bus: drawBusMix(streamOf("bus mix")),
    objects: drawObjectMix(streamOf("object mix"), streamOf("absences of watchers")),
    kv: drawKvMix(streamOf("key space mix")),
    process: {
      crashEveryMs: every(0.7, 1_000, 20_000),
      powerCutRate: random.pick([0, 0.5, 1, 1]),
      allRate: random.pick([0, 0, 0.2, 0.6]),
      crashLoopRate: maybe(0.3, 0.1, 0.6),
      pauseEveryMs: every(0.4, 1_000, 20_000),
      wipeEveryMs: every(0.25, 3_000, 30_000),
      comeBackEveryMs: random.magnitude(500, 5_000),
      rotRate: maybe(0.2, 0.05, 0.4),
      swingEveryMs: swings.isTrue(0.3) ? swings.magnitude(1_000, 10_000) : NEVER,
    },
    clock: {
      driftMax: maybe(0.5, 0.0001, 0.05),
      jumpEveryMs: every(0.3, 500, 10_000),
    },
    placement,
    operator: {
      changeEveryMs: operatorEvery(placement, every(0.5, 300, 8_000)),
      handOverEveryMs: every(0.3, 1_000, 10_000),
      stopEveryMs: every(0.2, 3_000, 20_000),
      cutOffRate: cutOffs.isTrue(0.4) ? cutOffs.between(0.1, 0.8) : 0,
    },
    clients: {
      count: 2 + random.below(5),
      thinkMs: random.magnitude(2, 300),
      timeoutMs: random.magnitude(200, 8_000),
      keys: 1 + random.below(4),
      readRate: random.between(0.2, 0.7),
      sessionRate: random.pick([0, 0.5, 1]),
      writeBytesMax,
    },
    store: {
      plainTables: ["put", "cas"].filter((table) => !streamOf(`trigger on ${table}`).isTrue(0.25)),
      applyMs: random.magnitude(0.05, 20),
      checkpointEveryMs: random.magnitude(500, 10_000),
      snapshotBytesMin: random.pick([0, 0, 300_000]),
    },
    raftLimits: drawRaftLimits(streamOf("raft limits")),
    logRetainBytes: random.magnitude(2_000, 100_000) + RETAINED_WRITES_MIN * writeBytesMax,
    segmentBytes: random.pick([4096, 4096, 8192, 16_384, 65_536]),
  };
}

/** An operator and a planner would undo each other's membership changes. */
function operatorEvery({ policy }: PlacementMix, everyMs: number): number {
  return policy === null ? everyMs : NEVER;
}
