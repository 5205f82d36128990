import { LRUCache } from "lru-cache";
import type { BusLimits } from "../bus-limits.ts";
import { isNewerEpoch } from "../presence.ts";

/**
 * Detects duplicates with a sliding bit window over sequence numbers (RFC 6479). A number above the window advances it, a number inside is
 * accepted once, and a number below is rejected because it may be a duplicate. MQTT can duplicate and reorder messages, so the window must
 * be wide enough that a late message still falls inside it.
 *
 * The bits form a ring of 32-bit words. One extra word lets the window advance by clearing whole words without losing a needed bit.
 */
export class ReplayWindow {
  readonly #windowSize: number;
  readonly #words: Uint32Array;
  #highest = -1;

  /** `windowSize` counts sequence numbers, and must be a multiple of 32. */
  constructor(windowSize: number) {
    this.#windowSize = windowSize;
    this.#words = new Uint32Array(windowSize / 32 + 1);
  }

  /** Records `seq`, and returns true if it is new. Returns false if it is a duplicate or below the window. */
  accept(seq: number): boolean {
    if (seq > this.#highest) this.#advance(seq);
    else if (seq <= this.#highest - this.#windowSize) return false;
    const word = Math.floor(seq / 32) % this.#words.length;
    const bit = 1 << (seq % 32);
    const bits = this.#words[word] ?? 0;
    if ((bits & bit) !== 0) return false;
    this.#words[word] = bits | bit;
    return true;
  }

  #advance(seq: number): void {
    const length = this.#words.length;
    const from = Math.floor(this.#highest / 32);
    const to = Math.floor(seq / 32);
    const steps = Math.min(to - from, length);
    for (let step = 0; step < steps; step++) this.#words[(to - step) % length] = 0;
    this.#highest = seq;
  }
}

/** Keeps a `ReplayWindow` for each sender's newest epoch. Beyond `sendersMax` senders, the least recently active one is evicted. */
export class ReplayGuard {
  readonly #windowSize: number;
  readonly #senders: LRUCache<string, { readonly epoch: number; readonly window: ReplayWindow }>;

  constructor(limits: Pick<BusLimits, "replayWindow" | "sendersMax">) {
    this.#windowSize = limits.replayWindow;
    this.#senders = new LRUCache({ max: limits.sendersMax });
  }

  check(from: string, epoch: number, seq: number): "fresh" | "duplicate" | "old-epoch" {
    let sender = this.#senders.get(from);
    if (sender === undefined || isNewerEpoch(epoch, sender.epoch)) {
      sender = { epoch, window: new ReplayWindow(this.#windowSize) };
      this.#senders.set(from, sender);
    }
    if (epoch !== sender.epoch) return "old-epoch";
    return sender.window.accept(seq) ? "fresh" : "duplicate";
  }
}
