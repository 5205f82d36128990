import { check } from "../checks/violation.ts";
import type { SimNode } from "../model/sim-node.ts";
import type { World } from "../model/world.ts";
import type { FaultMix } from "./fault-mix.ts";

/**
 * Successive voters campaign at least about 30 ms apart (`Leadership.nodeLost`). If a round trip plus a sync takes longer, the vote is
 * sometimes split and a second election is needed.
 */
const DELAY_MS_MAX = 4;
const SYNC_MS_MAX = 5;

/** Far less than the remaining election timeout when the leader dies, and more than seven voters need to campaign in turn. */
const HINTED_MS_MAX = 600;
/** A campaign can fail by chance, so only one of this many failovers must be fast. */
const TRIES = 3;

export interface FailoverDrillOptions {
  readonly mix: FaultMix;
  readonly world: World;
  /** Returns the healthy members of the cluster. */
  readonly members: () => readonly SimNode[];
  readonly leader: () => SimNode | undefined;
  /** Resolves once the condition holds. The run fails if that takes too long. */
  readonly until: (what: string, isMet: () => boolean) => Promise<void>;
  readonly hasConverged: () => boolean;
  readonly log: (text: string) => void;
}

/** Kills the leader of the healthy cluster and notifies the others at once. They must not wait for an election timeout. */
export async function drillFailover(options: FailoverDrillOptions): Promise<void> {
  const { mix, world, members, leader, until, hasConverged, log } = options;
  const isReliable = mix.network.delayMs <= DELAY_MS_MAX && mix.disk.syncMs <= SYNC_MS_MAX;
  if (!isReliable) return;
  const tookMs: number[] = [];
  while (tookMs.length < TRIES) {
    await until("all members have converged before the leader is killed", hasConverged);
    const victim = leader();
    if (victim === undefined || !victim.isSpare) return;
    const others = members().filter((node) => node !== victim);
    const killedMs = world.nowMs;
    log(`the leader, node ${victim.number}, is killed, and the others are notified`);
    victim.crash({ isPowerCut: false });
    for (const { process } of others) process?.peerDown(victim.number);
    await until("there is a new leader", () => leader() !== undefined);
    const ms = world.nowMs - killedMs;
    if (ms <= HINTED_MS_MAX) return;
    tookMs.push(Math.round(ms));
  }
  check(
    false,
    () => `failovers took ${tookMs} ms although all nodes were notified that the leader was killed`,
  );
}
