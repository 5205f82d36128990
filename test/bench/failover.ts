import { setTimeout as delay } from "node:timers/promises";
import type { Contender, Member } from "./contender.ts";

/** The interval between writes through each survivor, whether or not they are answered. */
const EVERY_MS = 5;
const DEADLINE_MS = 30_000;
const SETTLE_MS = 1_000;

/** Milliseconds from the leader's `kill -9` to the next write that a survivor acknowledges. Restarts the old leader afterwards. */
export async function measureFailover(contender: Contender): Promise<number> {
  const leader = await contender.untilLed();
  const startMs = performance.now();
  const gone = leader.kill();
  const survivors = contender.members.filter((member) => member !== leader);
  const tookMs = (await firstWrite(survivors)) - startMs;
  await gone;
  await recover(contender, leader);
  return tookMs;
}

/**
 * Freezes the leader, which closes no socket, as in a power cut. Resolves with the milliseconds until a follower has acknowledged a write
 * that it got at that moment. Before that, the follower gets `writesPerSecond` for a few seconds. Restarts the old leader afterwards.
 */
export async function measureFreeze(contender: Contender, writesPerSecond: number): Promise<number> {
  const leader = await contender.untilLed();
  const follower = contender.members.find((member) => member !== leader);
  if (follower === undefined) throw new Error("The cluster has no follower.");
  await follower.write();
  const writes: Promise<void>[] = [];
  const till =
    writesPerSecond > 0
      ? setInterval(() => writes.push(follower.write()), 1_000 / writesPerSecond)
      : undefined;
  // The random part keeps the freeze out of step with the writes and the heartbeats.
  await delay(SETTLE_MS * (4 + Math.random()));
  clearInterval(till);
  process.kill(leader.pid, "SIGSTOP");
  const startMs = performance.now();
  await Promise.all([...writes, follower.write()]);
  const tookMs = performance.now() - startMs;
  await leader.kill();
  await recover(contender, leader);
  return tookMs;
}

/** Counts the writes that are sent through the other members while the leader stops gracefully, and how many of them fail. */
export async function measureCleanStop(contender: Contender): Promise<{ failed: number; sent: number }> {
  const leader = await contender.untilLed();
  const others = contender.members.filter((member) => member !== leader);
  const count = { failed: 0, sent: 0 };
  let isOver = false;
  const client = async (member: Member): Promise<void> => {
    while (!isOver) {
      count.sent++;
      await member.write().catch(() => count.failed++);
    }
  };
  const clients = [...others, ...others].map(client);
  await delay(SETTLE_MS);
  await leader.stop();
  await delay(SETTLE_MS);
  isOver = true;
  await Promise.all(clients);
  await recover(contender, leader);
  return count;
}

/**
 * Resolves with the `performance.now()` of the first acknowledged write. Sends one every few milliseconds, because a write that was sent
 * too early may wait a long time while later ones succeed.
 */
async function firstWrite(members: readonly Member[]): Promise<number> {
  const deadlineMs = performance.now() + DEADLINE_MS;
  const acknowledgedMs: number[] = [];
  while (acknowledgedMs.length === 0) {
    if (performance.now() > deadlineMs)
      throw new Error(`No write was acknowledged within ${DEADLINE_MS} ms.`);
    for (const member of members) {
      const acknowledge = () => acknowledgedMs.push(performance.now());
      // Failures are expected during a failover, and the next write follows anyway.
      member.write().then(acknowledge, () => undefined);
    }
    await delay(EVERY_MS);
  }
  return Math.min(...acknowledgedMs);
}

async function recover(contender: Contender, stopped: Member): Promise<void> {
  stopped.start();
  await contender.untilLed();
  // A member that has just started is still busy, so let it settle.
  await delay(SETTLE_MS);
}
