import type { Clock } from "../../platform/clock.ts";
import type { Random } from "../../platform/random.ts";
import type { Neighbour, Neighbours } from "./measures.ts";

/** In a large cluster, a small sample of nodes is enough. */
const ASKED_MAX = 5;
/** The faster of two pings is used, since the first may have been queued after other traffic. */
const TRIES = 2;

/** Returns the median round-trip time to a random sample of other nodes in milliseconds, or null if none responds. */
export async function measureRoundTrip(options: {
  readonly neighbours: Neighbours;
  readonly clock: Clock;
  readonly random: Random;
  readonly signal: AbortSignal;
}): Promise<number | null> {
  const { neighbours, clock, random, signal } = options;
  const drawn = [...neighbours.reachable()]
    .map(({ nodeId }) => ({ nodeId, order: random.float() }))
    .sort((a, b) => a.order - b.order)
    .slice(0, ASKED_MAX);
  const times = await Promise.all(
    drawn.map(({ nodeId }) => measureOne(() => neighbours.echo(nodeId, signal), clock)),
  );
  const known = times.filter((ms) => ms !== null).sort((a, b) => a - b);
  return known[Math.floor((known.length - 1) / 2)] ?? null;
}

async function measureOne(echo: () => Promise<boolean>, clock: Clock): Promise<number | null> {
  let bestMs: number | null = null;
  for (let nth = 0; nth < TRIES; nth += 1) {
    const sinceMs = clock.nowMs();
    if (!(await echo())) return bestMs;
    bestMs = Math.min(bestMs ?? Number.POSITIVE_INFINITY, clock.nowMs() - sinceMs);
  }
  return bestMs;
}

/** Nodes lost within this window count as lost together. Each connection times out separately. */
const TOGETHER_MS = 30_000;
/** With only one other node, there is no way to know which side lost its link. */
const OTHERS_MIN = 2;

/**
 * Detects that this node was cut off, as opposed to the other nodes being down. That is the case if all of them became unreachable, several
 * at once, and one returns without having restarted. After a site-wide power cut they would return as new processes.
 */
export class LostLinks {
  #up: readonly Neighbour[] = [];
  #went: readonly { readonly neighbour: Neighbour; readonly atMs: number }[] = [];
  /** The nodes that were lost together in the current outage. */
  #lost: readonly Neighbour[] = [];

  /** Takes the currently reachable nodes. Returns true if this node has just reconnected after being cut off. */
  update(up: readonly Neighbour[], nowMs: number): boolean {
    const gone = this.#up.filter((neighbour) => !isAmong(up, neighbour));
    this.#up = up;
    this.#went = [
      ...this.#went.filter(({ neighbour, atMs }) => nowMs - atMs <= TOGETHER_MS && !isAmong(gone, neighbour)),
      ...gone.map((neighbour) => ({ neighbour, atMs: nowMs })),
    ];
    if (up.length === 0) {
      const together = new Set(this.#went.map(({ neighbour }) => neighbour.nodeId));
      if (gone.length > 0 && together.size >= OTHERS_MIN)
        this.#lost = this.#went.map(({ neighbour }) => neighbour);
      return false;
    }
    if (!up.some((neighbour) => isAmong(this.#lost, neighbour))) return false;
    this.#lost = [];
    return true;
  }
}

function isAmong(neighbours: readonly Neighbour[], { nodeId, session }: Neighbour): boolean {
  return neighbours.some((each) => each.nodeId === nodeId && each.session === session);
}
