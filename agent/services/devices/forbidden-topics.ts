import type { Account } from "../../core/store/data/stream.ts";
import type { Context } from "../../platform/async/context.ts";
import { SHOWN_MS } from "./quotas.ts";

/** The problems are part of this node's presence, which must stay small. */
const [TOKENS_MAX, TOPIC_LENGTH_MAX] = [4, 100];

/**
 * Remembers which tokens have lately published on a topic that they do not cover. It keeps only a token's first such topic, because a site
 * sends its report whenever a text changes, and a device could try any number of topics.
 */
export class ForbiddenTopics {
  readonly #context: Pick<Context, "clock" | "logger">;
  /** By the token's name. `atMs` is the time of the last message on `topic`. */
  readonly #seen = new Map<string, { readonly topic: string; readonly atMs: number }>();

  constructor(context: Pick<Context, "clock" | "logger">) {
    this.#context = context;
  }

  /** One sentence for each token. */
  get problems(): readonly string[] {
    this.#expire();
    return Array.from(this.#seen, ([name, { topic }]) => {
      const who = name === "" ? "without a token" : `of the token ${name}`;
      return `An MQTT client ${who} may not publish on ${topic}, so its messages there are dropped.`;
    });
  }

  report({ name }: Account, fullTopic: string): void {
    const { clock, logger } = this.#context;
    const topic = [...fullTopic].slice(0, TOPIC_LENGTH_MAX).join("");
    this.#expire();
    const known = this.#seen.get(name);
    if (known ? known.topic !== topic : this.#seen.size >= TOKENS_MAX) return;
    if (!known) logger.log("warn", "Dropped an MQTT message on a forbidden topic.", { account: name, topic });
    this.#seen.set(name, { topic, atMs: clock.nowMs() });
  }

  #expire(): void {
    const sinceMs = this.#context.clock.nowMs() - SHOWN_MS;
    for (const [name, { atMs }] of this.#seen) if (atMs <= sinceMs) this.#seen.delete(name);
  }
}
