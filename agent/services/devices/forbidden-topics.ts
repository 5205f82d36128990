import type { Account } from "../../core/store/data/stream.ts";
import type { Context } from "../../platform/async/context.ts";
import { SHOWN_MS } from "./quotas.ts";

/** The problems are part of this node's presence, which must stay small. */
const TOPICS_MAX = 6;
const TOPICS_PER_TOKEN_MAX = 3;
const TOPIC_LENGTH_MAX = 100;

interface Violation {
  /** The token's name. */
  readonly name: string;
  readonly topic: string;
  /** The time of the last message. */
  atMs: number;
}

/**
 * Remembers which tokens have lately published on a topic that they do not cover. It keeps only a token's first few such topics, because a
 * site sends its report whenever a text changes, and a device could try any number of topics.
 */
export class ForbiddenTopics {
  readonly #context: Pick<Context, "clock" | "logger">;
  #seen: Violation[] = [];

  constructor(context: Pick<Context, "clock" | "logger">) {
    this.#context = context;
  }

  /** One sentence for each topic. */
  get problems(): readonly string[] {
    this.#expire();
    return this.#seen.map(({ name, topic }) => {
      const who = name === "" ? "without a token" : `of the token ${name}`;
      return `An MQTT client ${who} may not publish on ${topic}, so its messages there are dropped.`;
    });
  }

  report({ name }: Account, fullTopic: string): void {
    const { clock, logger } = this.#context;
    const topic = [...fullTopic].slice(0, TOPIC_LENGTH_MAX).join("");
    this.#expire();
    const own = this.#seen.filter((each) => each.name === name);
    const known = own.find((each) => each.topic === topic);
    if (known !== undefined) known.atMs = clock.nowMs();
    else if (own.length < TOPICS_PER_TOKEN_MAX && this.#seen.length < TOPICS_MAX) {
      logger.log("warn", "Dropped an MQTT message on a forbidden topic.", { account: name, topic });
      this.#seen.push({ name, topic, atMs: clock.nowMs() });
    }
  }

  #expire(): void {
    const sinceMs = this.#context.clock.nowMs() - SHOWN_MS;
    this.#seen = this.#seen.filter(({ atMs }) => atMs > sinceMs);
  }
}
