import { setTimeout as delay } from "node:timers/promises";
import type { HostClient } from "../network/host-client.ts";

export const API = "http://127.0.0.1:4001";
const LEAST_GAP_MS = 20;

/** Writes rows numbered 1, 2, 3 and so on into the table `sale`, one at a time, through whichever host accepts them. */
export class SaleWriter {
  readonly #clients: readonly HostClient[];
  #count = 0;
  #worstMs = 0;
  #isStopped = false;
  readonly #done: Promise<void>;

  constructor(clients: readonly HostClient[]) {
    this.#clients = clients;
    this.#done = this.#write();
  }

  /** The number of acknowledged rows. */
  get count(): number {
    return this.#count;
  }

  /** The longest gap between two acknowledged writes since the last call. */
  takeWorstMs(): number {
    const worst = this.#worstMs;
    this.#worstMs = 0;
    return worst;
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    await this.#done;
  }

  async #write(): Promise<void> {
    let lastMs = performance.now();
    for (let tries = 0; !this.#isStopped; tries++) {
      const client = this.#clients[tries % this.#clients.length];
      // A write with an unknown outcome is retried on another host.
      const body = JSON.stringify([["INSERT OR IGNORE INTO sale VALUES (?)", this.#count + 1]]);
      const answer = await client
        ?.request(`${API}/db/execute?timeout=2s`, { method: "POST", body, deadlineMs: 3_000 })
        .catch(() => null);
      if (answer?.status !== 200 || answer.body.includes('"error"')) {
        await delay(LEAST_GAP_MS);
        continue;
      }
      this.#count += 1;
      this.#worstMs = Math.max(this.#worstMs, performance.now() - lastMs);
      lastMs = performance.now();
      await delay(LEAST_GAP_MS);
    }
  }
}
