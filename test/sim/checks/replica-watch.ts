import type { ReplicaFault } from "../../../agent/core/replica/snapshot-request.ts";
import { type FileKind, type FileState, FLIP } from "../model/model-file.ts";
import { check } from "./violation.ts";

interface Known {
  taint: string;
  /** The taint before the last change, and the time of that change. */
  before: string;
  changedMs: number;
  fault: ReplicaFault | null;
  /** Infinite while the member still exists. */
  goneMs: number;
}

/** The maximum age of a divergence verdict, which takes time to request and to deliver. */
const VERDICT_MS_MAX = 5_000;

/**
 * Checks the replicas. They must be identical at each entry unless one has computed a wrong result, and a replica may be quarantined as
 * diverged only if it really differs from another.
 */
export class ReplicaWatch {
  readonly #nowMs: () => number;
  /** By file and taint, then by index. */
  readonly #hashes = new Map<string, Map<number, number>>();
  readonly #members = new Map<string, Known>();
  /** The replicas that were quarantined as diverged, in order. */
  readonly quarantined: { readonly memberId: string; readonly taint: string }[] = [];
  /** How often a replica has entered or left quarantine. */
  changes = 0;

  constructor(nowMs: () => number) {
    this.#nowMs = nowMs;
  }

  /** Records the taint that a new process finds on its disk. */
  started(memberId: string, taint: string): void {
    this.#became(memberId, taint).fault = null;
  }

  /** Records that a member has applied the next entry to a file. */
  applied(memberId: string, kind: FileKind, index: number, { hash, taint }: FileState): void {
    if (kind === "app") this.#became(memberId, taint);
    const hashes = this.#hashesOf(kind + taint);
    const known = hashes.get(index);
    check(
      known === undefined || known === hash,
      () => `the state of ${memberId} at ${index} differs from that of other members`,
    );
    hashes.set(index, hash);
  }

  /** Records that a snapshot has replaced a file. */
  installed(memberId: string, kind: FileKind, index: number, { hash, taint }: FileState): void {
    if (kind === "app") this.#became(memberId, taint);
    const hashes = this.#hashesOf(kind + taint);
    // A snapshot may contain bits that flipped after its last entry. No member has applied an entry to that exact state.
    if (taint.includes(FLIP) && !hashes.has(index)) hashes.set(index, hash);
    check(
      hashes.get(index) === hash,
      () => `${memberId} installed a state at ${index} that differs from that of other members`,
    );
  }

  /** Call this after every step of a member. */
  observe(memberId: string, fault: ReplicaFault | null): void {
    const member = this.#members.get(memberId);
    if (member === undefined || member.fault === fault) return;
    member.fault = fault;
    this.changes += 1;
    if (fault !== "diverged") return;
    const { taint } = member;
    this.quarantined.push({ memberId, taint });
    check(
      this.#isOdd(memberId, taint),
      () => `${memberId} was quarantined although its replica matches all others`,
    );
  }

  /** Records that the member is gone for good. */
  gone(memberId: string): void {
    const member = this.#members.get(memberId);
    if (member !== undefined) member.goneMs = this.#nowMs();
  }

  /** True if all remaining members have computed the same results. */
  get areAlike(): boolean {
    const present = [...this.#members.values()].filter(({ goneMs }) => goneMs === Infinity);
    return new Set(present.map(({ taint }) => taint)).size <= 1;
  }

  taintOf(memberId: string): string {
    return this.#members.get(memberId)?.taint ?? "";
  }

  #isOdd(memberId: string, taint: string): boolean {
    const sinceMs = this.#nowMs() - VERDICT_MS_MAX;
    return [...this.#members].some(([other, { taint: theirs, before, changedMs, goneMs }]) => {
      if (other === memberId || goneMs < sinceMs) return false;
      return theirs !== taint || (changedMs >= sinceMs && before !== taint);
    });
  }

  #became(memberId: string, taint: string): Known {
    const known = this.#members.get(memberId);
    if (known === undefined) {
      const member = { taint, before: taint, changedMs: this.#nowMs(), fault: null, goneMs: Infinity };
      this.#members.set(memberId, member);
      return member;
    }
    if (known.taint !== taint) {
      known.before = known.taint;
      known.taint = taint;
      known.changedMs = this.#nowMs();
    }
    return known;
  }

  #hashesOf(name: string): Map<number, number> {
    const known = this.#hashes.get(name);
    if (known !== undefined) return known;
    const hashes = new Map<number, number>();
    this.#hashes.set(name, hashes);
    return hashes;
  }
}
