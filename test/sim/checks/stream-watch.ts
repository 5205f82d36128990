import type { StreamPage } from "../../../agent/core/datastore/stream-service.ts";
import type { ModelMessage } from "../model/model-file.ts";
import { check } from "./violation.ts";

/** The stream according to the log. No message may be missing, doubled or out of order, on any member or for any reader. */
export class StreamWatch {
  /** The topics of all messages so far. Each is published only once, and the first has the id 1. */
  readonly topics: string[] = [];
  readonly #ids = new Map<string, number>();
  readonly #refused = new Set<string>();
  /** The id of the oldest message that the most advanced member has. */
  #first = 0;

  applied(memberId: string, stream: readonly ModelMessage[]): void {
    this.#first = Math.max(this.#first, stream[0]?.[0] ?? 0);
    for (const [id, topic] of stream) {
      if (id > this.topics.length) {
        check(!this.#ids.has(topic), () => `the message ${topic} is in the stream twice`);
        check(!this.#refused.has(topic), () => `the message ${topic} was refused, but is in the stream`);
        this.#ids.set(topic, this.topics.push(topic));
      }
      check(
        this.topics[id - 1] === topic,
        () => `${memberId} has ${topic} as message ${id}, not ${this.topics[id - 1]}`,
      );
    }
  }

  /** `before` is the number of messages that existed when these were sent. */
  acknowledged(topics: readonly string[], before: number): void {
    const ids = topics.map((topic) => this.#ids.get(topic) ?? 0);
    const isInOrder = ids.every((id, nth) => id > (ids[nth - 1] ?? before));
    check(isInOrder, () => `the acknowledged messages ${topics} have the ids ${ids}`);
  }

  refused(topics: readonly string[]): void {
    for (const topic of topics) {
      check(!this.#ids.has(topic), () => `the message ${topic} was refused, but is in the stream`);
      this.#refused.add(topic);
    }
  }

  received(reader: string, after: number, { messages, lost, last }: StreamPage): void {
    check(
      lost === 0 || after + lost < this.#first,
      () =>
        `${reader} is told of ${lost} lost messages after ${after}, but the stream begins at ${this.#first}`,
    );
    const wanted = this.topics
      .slice(after + lost, last)
      .map((topic, nth) => `${after + lost + nth + 1} ${topic}`);
    const found = messages.map(({ id, topic }) => `${id} ${topic}`);
    check(
      last <= this.topics.length && `${found}` === `${wanted}`,
      () => `${reader} got ${found} after ${after}, instead of ${wanted}`,
    );
  }
}
