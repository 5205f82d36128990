import { Stuck } from "./checks/violation.ts";
import { SimNetwork } from "./model/sim-network.ts";
import { SimRandom } from "./model/sim-random.ts";
import { type Site, SiteBox } from "./model/site-box.ts";
import { NOBODY, World } from "./model/world.ts";

const FAULT_PHASE_MS_MIN = 2_000;
const FAULT_PHASE_MS_MAX = 60_000;
/** Counted from the time when the last box returns. */
const SETTLED_MS_MAX = 60_000;
const POLL_MS = 500;
const LONG_MS = 5_000;

/**
 * New boxes start and found a cluster, on slow disks and a bad network, while some of them hang, die and return at each step. Then the
 * faults end, and within a minute all boxes must be in one cluster with a leader. Resolves with the failure, or null.
 */
export async function runFounding(seed: number, log: ((line: string) => void) | null): Promise<unknown> {
  const random = SimRandom.forPurpose(seed, "founding");
  const world = new World();
  const maybe = (probability: number, low: number, high: number) =>
    random.isTrue(probability) ? random.magnitude(low, high) : 0;
  const network = new SimNetwork(
    world,
    { random: random.fork(), copyRandom: random.fork() },
    {
      lossRate: maybe(0.4, 0.01, 0.4),
      duplicateRate: 0,
      lateRate: 0,
      slowCopyRate: 0,
      delayMs: random.magnitude(0.5, 50),
      tailRate: maybe(0.3, 0.01, 0.2),
      tailMs: 3_000,
      partitionEveryMs: 0,
      flapEveryMs: 0,
      falseHintEveryMs: 0,
      hintRate: 0,
    },
  );
  const count = random.pick([2, 3, 3, 3, 4, 5]);
  const faultPhaseMs = random.magnitude(FAULT_PHASE_MS_MIN, FAULT_PHASE_MS_MAX);
  const boxes: SiteBox[] = [];
  const site: Site = {
    world,
    network,
    boxes,
    random: random.fork(),
    disk: {
      syncMs: random.magnitude(0.5, 300),
      slowRate: maybe(0.3, 0.01, 0.2),
      slowMs: 5_000,
      failedSyncRate: 0,
      failedWriteRate: 0,
      diesInCallRate: maybe(0.8, 0.005, 0.3),
    },
    nodeIds: Array.from({ length: count }, () => Buffer.from(random.bytes(16)).toString("hex")),
    isFaultPhase: () => world.nowMs < faultPhaseMs,
    openingMs: () => (world.nowMs < faultPhaseMs ? maybe(0.3, 100, 10_000) : 0),
    onDiscard: () => undefined,
    log: (box, text) => log?.(`${world.nowMs.toFixed(0).padStart(8)} box ${box} ${text}`),
  };
  const expect = random.pick([1, Math.min(3, count), count]);
  const areAlike = random.isTrue(0.7);
  for (const number of site.nodeIds.keys())
    boxes.push(new SiteBox(number, areAlike ? expect : 1 + random.below(count), site));
  log?.(`founding of seed ${seed}: expect ${boxes.map((box) => box.expect)}, ${JSON.stringify(site.disk)}`);
  for (const box of boxes) world.at(random.magnitude(1, 20_000), box.number, () => box.start());

  if (random.isTrue(0.7)) strikeFounder(site);

  let returnedMs = faultPhaseMs;
  const poll = (): void => {
    const isWhole = boxes.every(({ process, clock }) => process !== null && !clock.isPaused);
    if (!isWhole) returnedMs = world.nowMs;
    if (isWhole && isOneCluster(boxes)) world.end({ kind: "done", error: null });
    else if (world.nowMs - returnedMs > SETTLED_MS_MAX)
      world.end({ kind: "violation", error: new Stuck(describe(boxes)) });
    else world.at(POLL_MS, NOBODY, poll);
  };
  world.at(faultPhaseMs, NOBODY, () => {
    network.becomeGood();
    poll();
  });
  const end = await world.run();
  for (const { process } of boxes) process?.died();
  log?.(`one cluster ${Math.round(world.nowMs - returnedMs)} ms after the last return`);
  return end.error;
}

/** Takes the founder down for a long time after some boxes have joined, but before it can lead them. Sometimes takes down a second box. */
function strikeFounder({ world, random, boxes }: Site): void {
  const joinedCount = random.below(boxes.length);
  const alsoCount = random.pick([0, 0, 1]);
  let founder: SiteBox | undefined;
  world.onStep = () => {
    const members = boxes.filter(({ clusterId }) => clusterId !== null);
    founder ??= members[0];
    if (founder === undefined || members.length <= joinedCount) return;
    world.onStep = () => undefined;
    const others = boxes.filter((box) => box !== founder);
    for (const box of [founder, ...others.slice(0, alsoCount)]) box.strike(LONG_MS);
  };
}

function isOneCluster(boxes: readonly SiteBox[]): boolean {
  const all = boxes.map(({ process }) => process?.status);
  const clusters = new Set(all.map((status) => status?.cluster.id));
  const leaders = new Set(all.map((status) => status?.raft.leader?.nodeId));
  return clusters.size === 1 && leaders.size === 1 && !clusters.has(null) && !leaders.has(undefined);
}

function describe(boxes: readonly SiteBox[]): string {
  return `after ${SETTLED_MS_MAX} ms the boxes are not one cluster: ${boxes.join(" / ")}`;
}
