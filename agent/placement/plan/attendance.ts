/** Another node's availability, as observed by this node. */
interface Attendance {
  /** How long the node has been online without interruption. 0 while it is offline. */
  readonly presentMs: number;
  /** How long the node has been offline. 0 while it is online. */
  readonly awayMs: number;
  /** How often the node came back online in the last hour, at most 32. A flapping node should not vote, whatever its score. */
  readonly returns: number;
}

/** How long an absence counts against a node. */
export const REMEMBERED_MS = 3_600_000;
const RETURNS_MAX = 32;

interface Entry {
  readonly isUp: boolean;
  readonly sinceMs: number;
  readonly returnsMs: readonly number[];
}

/** Tracks how long each node has been online or offline. Every node does this, because any node may become the next leader. */
export class AttendanceList {
  readonly #entries = new Map<string, Entry>();

  /** Call whenever a node comes online or goes offline. Repeated calls with the same state are ignored. */
  note(nodeId: string, isUp: boolean, nowMs: number): void {
    const before = this.#entries.get(nodeId);
    // A node's first appearance does not count as a return.
    if (before === undefined ? !isUp : before.isUp === isUp) return;
    const isReturn = before !== undefined && isUp;
    const returnsMs = [...(before?.returnsMs ?? []), ...(isReturn ? [nowMs] : [])].slice(-RETURNS_MAX);
    this.#entries.set(nodeId, { isUp, sinceMs: nowMs, returnsMs });
  }

  /** A node that has never been seen counts as offline forever. */
  of(nodeId: string, nowMs: number): Attendance {
    const entry = this.#entries.get(nodeId);
    if (entry === undefined) return { presentMs: 0, awayMs: Number.POSITIVE_INFINITY, returns: 0 };
    const ms = nowMs - entry.sinceMs;
    const returns = entry.returnsMs.filter((atMs) => nowMs - atMs < REMEMBERED_MS).length;
    return { presentMs: entry.isUp ? ms : 0, awayMs: entry.isUp ? 0 : ms, returns };
  }

  /** Drops the nodes for which `isKnown` returns false. */
  forget(isKnown: (nodeId: string) => boolean): void {
    for (const nodeId of this.#entries.keys()) if (!isKnown(nodeId)) this.#entries.delete(nodeId);
  }
}
