import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, Backoff, retry } from "../../../platform/async/retry.ts";
import { bool, bytes, nullable, struct, uint } from "../../../platform/encoding/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { membersOf } from "../../raft/quorum.ts";
import { HASH_ROWS } from "../../store/command.ts";
import { fileTimeoutMs } from "../../store/data/limits.ts";
import type { Baseline } from "../../store/data/types.ts";
import type { Store } from "../../store/store.ts";
import { type Digest, findDivergence } from "../consensus/divergence.ts";
import { Deadline } from "../deadline.ts";
import type { Replica } from "../member/replica.ts";
import { nodeIdOf } from "../member-id.ts";
import type { Transport } from "../ports.ts";
import { notLeader } from "../sql-errors.ts";

/** Asks for the hash of a member's rows at an entry. The response is null until the member has it. */
const HASH = "replica/rows-hash";
const HASH_RESPONSE = nullable(bytes);
/** Tells a member whether that hash is the right one. */
const VERDICT = "replica/rows-verdict";
const VERDICT_REQUEST = struct({ index: uint, isRight: bool });

const TICK_MS = 1_000;
const REQUEST_TIMEOUT_MS = 10_000;
/** How long the announcements must stay the same before a comparison starts. They lag behind the nodes by a second or two. */
const SETTLE_MS = 3_000;
/** The same while a member is down. It may be restarting for its upgrade, and its rows may decide who is right. */
const SETTLE_WITHOUT_MEMBER_MS = 300_000;
/** Each attempt makes every member read all its rows, so attempts that keep failing become rare. */
const RETRY_MS_MIN = 5_000;
const RETRY_MS_MAX = 3_600_000;

export interface ReplicaBaseline extends Baseline {
  readonly member: string;
  /** False while the replica is catching up, stuck or being replaced. */
  readonly isSound: boolean;
}

/** `mixed` replicas cannot be compared yet, because they run different versions of SQLite. */
export function standingOf([first, ...others]: readonly Baseline[]): "compared" | "uncompared" | "mixed" {
  if (others.some(({ sqlite }) => sqlite !== first?.sqlite)) return "mixed";
  return others.every(({ index }) => index !== null && index === first?.index) ? "compared" : "uncompared";
}

interface RowComparisonOptions extends Context {
  readonly replica: Pick<Replica, "raft" | "leadership" | "proposer" | "snapshots">;
  readonly store: Pick<Store, "rowsHashAt" | "confirmRows" | "size">;
  readonly transport: Transport;
  /** The members that are up, with this one. */
  readonly baselines: () => readonly ReplicaBaseline[];
}

/**
 * Compares the members' rows. The running hash covers only the results of entries, and two versions of SQLite may store different rows for
 * the same result. So once all members run one version, and unless they all have the same `Baseline`:
 *
 * 1. The leader appends `HASH_ROWS`. Each store hashes its rows as of that entry, in another thread, while it applies later entries.
 * 2. The leader collects the hashes, and `findDivergence` decides which are right.
 * 3. A member whose hash is right takes that entry as its baseline. Any other member replaces its replica with a snapshot.
 *
 * An attempt may fail at any step. The baselines then still differ, so this leader or the next one tries again.
 */
export class RowComparison {
  readonly #options: RowComparisonOptions;
  readonly #backoff: Backoff;
  #retryAtMs = 0;
  /** What the members have announced at the last tick, and since when. */
  #announced = { text: "", sinceMs: 0 };
  /** Null while all replicas have the same baseline. */
  #uncomparedSinceMs: number | null = null;

  constructor(options: RowComparisonOptions) {
    const { transport, store, scope, random } = options;
    this.#options = options;
    this.#backoff = new Backoff(RETRY_MS_MIN, RETRY_MS_MAX, random);
    scope.defer(
      transport.handle(HASH, async (_, body) => HASH_RESPONSE.encode(store.rowsHashAt(uint.decode(body)))),
    );
    scope.defer(
      transport.handle(VERDICT, async (from, body) => {
        await this.#obey(from, VERDICT_REQUEST.decode(body));
        return new Uint8Array();
      }),
    );
    scope.every(TICK_MS, () => this.#tick());
  }

  /** How long the replicas have been mixed or uncompared, as far as this process has seen. Null if they are compared. */
  get uncomparedMs(): number | null {
    return this.#uncomparedSinceMs === null ? null : this.#options.clock.nowMs() - this.#uncomparedSinceMs;
  }

  async #tick(): Promise<void> {
    const { replica, clock, logger } = this.#options;
    const baselines = this.#options.baselines();
    const standing = standingOf(baselines);
    this.#uncomparedSinceMs = standing === "compared" ? null : (this.#uncomparedSinceMs ?? clock.nowMs());
    if (standing !== "uncompared") {
      this.#announced = { text: "", sinceMs: 0 };
      this.#retryAtMs = 0;
      this.#backoff.reset();
      return;
    }
    if (!this.#hasSettled(baselines) || !replica.leadership.isLeader || clock.nowMs() < this.#retryAtMs)
      return;
    try {
      await this.#compare(baselines.map(({ member }) => member));
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      logger.log("warn", "Failed to compare the replicas' rows. Will retry.", { reason: error.message });
    }
    this.#retryAtMs = clock.nowMs() + this.#backoff.nextMs();
  }

  #hasSettled(baselines: readonly ReplicaBaseline[]): boolean {
    const { replica, clock } = this.#options;
    const text = JSON.stringify(baselines);
    if (text !== this.#announced.text) this.#announced = { text, sinceMs: clock.nowMs() };
    const isUp = (member: string): boolean => baselines.some((each) => each.member === member);
    const settleMs = [...membersOf(replica.raft.configuration)].every(isUp)
      ? SETTLE_MS
      : SETTLE_WITHOUT_MEMBER_MS;
    return baselines.every(({ isSound }) => isSound) && clock.nowMs() - this.#announced.sinceMs >= settleMs;
  }

  async #compare(members: readonly string[]): Promise<void> {
    const { replica, clock, logger } = this.#options;
    const { id: leader, term } = replica.raft;
    const { position } = await replica.proposer.propose(HASH_ROWS, new Deadline(clock, REQUEST_TIMEOUT_MS));
    const { index } = position;
    logger.log("info", "Comparing the replicas' rows.", { index });
    const digests = new Map<string, readonly Digest[]>();
    for (const member of members)
      digests.set(member, [{ index, hash: await this.#hashOf(member, index, term) }]);
    if (!replica.leadership.leadsIn(term)) throw notLeader();
    const divergence = findDivergence({
      leader,
      configuration: replica.raft.configuration,
      digests,
      // Every member that is up has responded, so no more hashes are to come.
      responsive: new Set(),
      // A replica with a corrupt page has no hash.
      isLeaderDamaged: false,
    });
    if (divergence.kind === "leader-diverged") {
      this.#replace(index, divergence.successor);
      replica.leadership.yieldTo(divergence.successor);
      return;
    }
    logger.log("info", "Compared the replicas' rows.", { index, diverged: divergence.members });
    // The leader comes first, so that the snapshots which it is about to send have the new baseline.
    await this.#obey(nodeIdOf(leader), { index, isRight: true });
    for (const member of members.filter((each) => each !== leader)) {
      const isRight = !divergence.members.includes(member);
      await this.#request(member, VERDICT, VERDICT_REQUEST.encode({ index, isRight }));
    }
  }

  #hashOf(member: string, index: number, term: number): Promise<Uint8Array> {
    const { replica, store, scope, clock } = this.#options;
    const deadline = new Deadline(clock, fileTimeoutMs(store.size.fileBytes));
    return retry(scope, TICK_MS, async () => {
      if (!replica.leadership.leadsIn(term)) throw notLeader();
      if (deadline.hasPassed) throw new TrivetError("failed", `${member} has not hashed its rows in time.`);
      if (member === replica.raft.id) return store.rowsHashAt(index) ?? AGAIN;
      return HASH_RESPONSE.decode(await this.#request(member, HASH, uint.encode(index))) ?? AGAIN;
    });
  }

  #request(member: string, method: string, body: Uint8Array): Promise<Uint8Array> {
    const { transport, scope } = this.#options;
    return transport.request(nodeIdOf(member), method, body, {
      timeoutMs: REQUEST_TIMEOUT_MS,
      signal: scope.signal,
    });
  }

  async #obey(fromNode: string, { index, isRight }: { index: number; isRight: boolean }): Promise<void> {
    const { replica, store } = this.#options;
    const { leader } = replica.raft;
    if (leader === null || nodeIdOf(leader) !== fromNode) throw notLeader();
    // This throws if a snapshot has replaced the rows that the verdict is about.
    if (store.rowsHashAt(index) === null) return;
    if (isRight) await store.confirmRows(index);
    else this.#replace(index, leader);
  }

  #replace(index: number, reference: string): void {
    const { replica, logger } = this.#options;
    logger.log("error", "Replica diverged: this node's rows differ from those of the other nodes.", {
      index,
    });
    replica.snapshots.quarantine("diverged", reference);
  }
}
