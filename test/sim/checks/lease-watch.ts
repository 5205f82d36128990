import { COMMAND } from "../../../agent/core/store/command.ts";
import { isBatchOf, type StoreEntry } from "../../../agent/core/store/data/types.ts";
import type { KvState } from "../../harness/store/kv-model.ts";
import type { FaultMix } from "../faults/fault-mix.ts";
import { check } from "./violation.ts";

/** The leader does not notice a clock jump of less than a second in either direction. */
const UNNOTICED_MS = 2_000;

/**
 * Checks that a lease lasts its whole TTL in real time, whatever the wall clocks do. The TTL restarts at each keep-alive and at each
 * election.
 */
export class LeaseWatch {
  readonly #nowMs: () => number;
  readonly #clocks: FaultMix["clock"];
  /** By term. */
  readonly #electedMs = new Map<number, number>();
  /** By lease: when the last successful keep-alive was sent. */
  readonly #keptMs = new Map<number, number>();

  constructor(nowMs: () => number, clocks: FaultMix["clock"]) {
    this.#nowMs = nowMs;
    this.#clocks = clocks;
  }

  leads(term: number): void {
    if (!this.#electedMs.has(term)) this.#electedMs.set(term, this.#nowMs());
  }

  keptAlive(id: number, sentMs: number): void {
    this.#keptMs.set(id, Math.max(sentMs, this.#keptMs.get(id) ?? 0));
  }

  /** Call this when the first member applies an entry. */
  applied({ term, command }: StoreEntry, before: KvState, after: KvState): void {
    if (command === null || after.leases.length >= before.leases.length) return;
    const decoded = COMMAND.decode(command);
    if (!isBatchOf("kv", decoded) || decoded.writes[0]?.method !== "lease-expire") return;
    if (after.revision > before.revision) {
      // mark: leases: one expires with its keys
    }
    for (const { id, ttl } of before.leases)
      if (!after.leases.some((lease) => lease.id === id)) this.#expired(id, ttl, term);
  }

  #expired(id: number, ttl: number, term: number): void {
    const keptMs = this.#keptMs.get(id);
    const electedMs = this.#electedMs.get(term) ?? 0;
    if (keptMs === undefined) return;
    if (keptMs < electedMs) {
      // mark: leases: one expires that was kept alive under an earlier leader
    }
    const { driftMax, jumpEveryMs } = this.#clocks;
    const leastMs = 1_000 * ttl * (1 - driftMax) - (Number.isFinite(jumpEveryMs) ? UNNOTICED_MS : 1);
    const livedMs = this.#nowMs() - Math.max(keptMs, electedMs);
    const since = keptMs < electedMs ? "an election" : "a keep-alive";
    check(
      livedMs >= leastMs,
      () => `lease ${id} of ${ttl} s expired ${Math.round(livedMs)} ms after ${since}`,
    );
  }
}
