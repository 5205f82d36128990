import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, Backoff, retry } from "../../../platform/async/retry.ts";
import { bool, bytes, list, nullable, struct, text, uint } from "../../../platform/encoding/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { membersOf } from "../../raft/quorum.ts";
import { HASH_ROWS } from "../../store/command.ts";
import { fileTimeoutMs } from "../../store/data/limits.ts";
import type { Baseline, RowsHash } from "../../store/data/types.ts";
import { quoteName } from "../../store/sql/sql-tokens.ts";
import type { Store } from "../../store/store.ts";
import { findDivergence } from "../consensus/divergence.ts";
import { Deadline } from "../deadline.ts";
import { INDIVISIBLE_DRY_RUN_MS } from "../member/dry-run-rules.ts";
import type { Replica } from "../member/replica.ts";
import { nodeIdOf } from "../member-id.ts";
import type { Transport } from "../ports.ts";
import { checkProposal } from "../proposal.ts";
import { notLeader } from "../sql-errors.ts";

/** Asks for the hash of a member's rows at an entry. The response is null until the member has it. */
const HASH = "replica/rows-hash";
const HASH_RESPONSE = nullable(struct<RowsHash>({ hash: bytes, staleIndexes: list(text) }));
/** Tells a member whether that hash is the right one. */
const VERDICT = "replica/rows-verdict";
const VERDICT_REQUEST = struct<Verdict>({ index: uint, isRight: bool });

const TICK_MS = 1_000;
const REQUEST_TIMEOUT_MS = 10_000;
/** How long the announcements must stay the same before a comparison starts. They lag behind the nodes by a second or two. */
const SETTLE_MS = 3_000;
/** The same while a member is down or unsound. It may be restarting for its upgrade, and its rows may decide who is right. */
const SETTLE_WITHOUT_MEMBER_MS = 300_000;
/** Each attempt makes every member read all its rows, so attempts that keep failing become rare. */
const RETRY_MS_MIN = 5_000;
const RETRY_MS_MAX = 3_600_000;

interface Verdict {
  readonly index: number;
  readonly isRight: boolean;
}

export interface ReplicaBaseline extends Baseline {
  readonly member: string;
  /** False while the replica is catching up, stuck or being replaced. */
  readonly isSound: boolean;
}

/** `mixed` replicas cannot be compared yet, because they run different versions of SQLite. */
export function standingOf(baselines: readonly Baseline[]): "compared" | "uncompared" | "mixed" {
  const [first] = baselines;
  if (baselines.some(({ sqlite }) => sqlite !== first?.sqlite)) return "mixed";
  return baselines.every(({ index }) => index !== null && index === first?.index) ? "compared" : "uncompared";
}

interface RowComparisonOptions extends Context {
  readonly replica: Pick<
    Replica,
    "raft" | "leadership" | "proposer" | "snapshots" | "state" | "dropEntriesUpTo"
  >;
  readonly store: Pick<Store, "rowsHashAt" | "confirmRows" | "size">;
  readonly transport: Transport;
  /** The members that are up, with this one. */
  readonly baselines: () => readonly ReplicaBaseline[];
  /** True if no client has written to the cluster. Only its whole log can show that. */
  readonly isBlank: () => boolean;
}

/**
 * Compares the members' rows. The running hash covers only the results of entries, and two versions of SQLite may store different rows for
 * the same result. So once all members run one version, and unless they all have the same `Baseline`:
 *
 * 1. The leader appends `HASH_ROWS`. Each store hashes its rows as of that entry, in another thread, while it applies later entries.
 * 2. The leader collects the hashes, and `findDivergence` decides which are right.
 * 3. A member whose hash is right takes that entry as its baseline. Any other member replaces its replica with a snapshot.
 * 4. If a member has a stale index, nobody takes the baseline yet. The leader has that index rebuilt, and compares again.
 *
 * An attempt may fail at any step. The baselines then still differ, so this leader or the next one tries again.
 */
export class RowComparison {
  readonly #options: RowComparisonOptions;
  readonly #backoff: Backoff;
  #retryAtMs = 0;
  /** What the members have announced at the last tick, and since when. */
  #announced = { json: "", sinceMs: 0 };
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
      this.#announced = { json: "", sinceMs: 0 };
      this.#retryAtMs = 0;
      this.#backoff.reset();
      return;
    }
    const sound = baselines.filter(({ isSound }) => isSound);
    const isDue =
      this.#hasSettled(sound) && standingOf(sound) === "uncompared" && clock.nowMs() >= this.#retryAtMs;
    if (!isDue || !replica.leadership.isLeader || !replica.state.isIntact) return;
    try {
      await this.#compare(sound.map(({ member }) => member));
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      logger.log("warn", "Failed to compare the replicas' rows. Will retry.", { reason: error.message });
    }
    this.#retryAtMs = clock.nowMs() + this.#backoff.nextMs();
  }

  #hasSettled(sound: readonly ReplicaBaseline[]): boolean {
    const { replica, clock } = this.#options;
    const json = JSON.stringify(sound);
    if (json !== this.#announced.json) this.#announced = { json, sinceMs: clock.nowMs() };
    const hasAll = membersOf(replica.raft.configuration).isSubsetOf(
      new Set(sound.map(({ member }) => member)),
    );
    return clock.nowMs() - this.#announced.sinceMs >= (hasAll ? SETTLE_MS : SETTLE_WITHOUT_MEMBER_MS);
  }

  async #compare(members: readonly string[]): Promise<void> {
    const { replica, clock, logger } = this.#options;
    const { id: leader, term, configuration } = replica.raft;
    const { position } = await replica.proposer.propose(HASH_ROWS, new Deadline(clock, REQUEST_TIMEOUT_MS));
    const { index } = position;
    logger.log("info", "Comparing the replicas' rows.", { index });
    const found = new Map<string, RowsHash>();
    for (const member of members) found.set(member, await this.#hashOf(member, index, term));
    if (!replica.leadership.leadsIn(term)) throw notLeader();
    const divergence = findDivergence({
      leader,
      configuration,
      digests: new Map(found.entries().map(([member, { hash }]) => [member, [{ index, hash }]])),
      // Every sound member has responded, so no more hashes are to come.
      responsive: new Set(),
      // A replica with a corrupt page has no hash.
      isLeaderDamaged: false,
    });
    if (divergence.kind === "leader-diverged") {
      this.#replace(index, divergence.successor);
      replica.leadership.yieldTo(divergence.successor);
      return;
    }
    const staleIndexes = new Set(found.values().flatMap((each) => each.staleIndexes));
    logger.log("info", "Compared the replicas' rows.", { index, diverged: divergence.members });
    // The right ones come first, so that the snapshots which the leader is about to send have the new baseline.
    const right = members.filter((member) => !divergence.members.includes(member));
    if (staleIndexes.size === 0)
      for (const member of right) await this.#tell(member, { index, isRight: true });
    for (const member of divergence.members) await this.#tell(member, { index, isRight: false });
    for (const name of staleIndexes) await this.#rebuild(name);
  }

  /** Rebuilds an index on all members, by an ordinary write. Rejects if SQLite refuses, for example because of a UNIQUE constraint. */
  async #rebuild(name: string): Promise<void> {
    const { replica, clock, logger } = this.#options;
    logger.log("warn", "Rebuilding an index that another version of SQLite has computed differently.", {
      name,
    });
    const statements = [{ sql: `REINDEX ${quoteName(name)}`, parameters: [] }];
    const write = checkProposal({ kind: "sql", session: null, transaction: false, statements });
    const deadline = new Deadline(clock, INDIVISIBLE_DRY_RUN_MS + REQUEST_TIMEOUT_MS);
    const { result } = await replica.proposer.propose(
      { kind: "batch", session: null, of: "sql", writes: [write] },
      deadline,
    );
    const [outcome] = result.flatMap((each) => (each.kind === "batch" ? each.results.flat() : each));
    if (outcome?.kind === "error")
      throw new TrivetError("failed", `The index ${name} cannot be rebuilt: ${outcome.message}`);
  }

  async #tell(member: string, verdict: Verdict): Promise<void> {
    if (member === this.#options.replica.raft.id) await this.#obey(nodeIdOf(member), verdict);
    else await this.#request(member, VERDICT, VERDICT_REQUEST.encode(verdict));
  }

  #hashOf(member: string, index: number, term: number): Promise<RowsHash> {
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

  async #obey(fromNode: string, { index, isRight }: Verdict): Promise<void> {
    const { replica, store, isBlank } = this.#options;
    const { leader } = replica.raft;
    if (leader === null || nodeIdOf(leader) !== fromNode) throw notLeader();
    // This throws if a snapshot has replaced the rows that the verdict is about.
    if (store.rowsHashAt(index) === null) return;
    if (!isRight) return this.#replace(index, leader);
    await store.confirmRows(index);
    // A new member that replayed the earlier entries could get other rows from them. Without them, it gets a snapshot.
    if (!isBlank()) replica.dropEntriesUpTo(index);
  }

  #replace(index: number, reference: string): void {
    const { replica, logger } = this.#options;
    logger.log("error", "Replica diverged: this node's rows differ from those of the other nodes.", {
      index,
    });
    replica.snapshots.quarantine("diverged", reference);
  }
}
