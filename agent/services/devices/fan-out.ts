import type { StreamService } from "../../core/datastore/stream-service.ts";
import { sizeOf } from "../../core/store/data/stream.ts";
import type { Context } from "../../platform/async/context.ts";
import type { Task } from "../../platform/async/scope.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { FilterTree } from "./filter-tree.ts";
import { type Message, withDetails } from "./protocol.ts";

const WAIT_MS = 60_000;
const RETRY_MS = 1_000;
const IDLE_MS = 3_600_000;

export interface Receiver {
  /** Called with each new message that matches one of the receiver's filters. */
  offer(message: Message): void;
  /** Called before `FanOut.head` skips messages that were trimmed from the stream. */
  fallBehind(): void;
  /**
   * Saves the receiver's position. Called whenever the new messages add up to an eighth of the stream's size limit. Otherwise a receiver
   * whose filters match none of them would appear to be behind.
   */
  save(): void;
}

interface FanOutOptions extends Pick<Context, "scope" | "logger"> {
  readonly stream: Pick<StreamService, "state" | "read">;
}

/** Passes new messages to this box's subscribers. It reads the stream once for all of them. */
export class FanOut {
  /** The id of the last stream message that was offered. Null while there are no receivers, because the stream is then not read. */
  head: number | null = null;
  /** The number of filters. */
  count = 0;
  readonly #options: FanOutOptions;
  readonly #tree = new FilterTree<Receiver>();
  /** Each receiver, with the number of its filters. */
  readonly #receivers = new Map<Receiver, number>();
  readonly #following: Task;

  constructor(options: FanOutOptions) {
    const { scope, logger } = options;
    this.#options = options;
    this.#following = scope.every(IDLE_MS, () =>
      this.#follow().catch((reason: unknown) => {
        logger.log(isTrivetError(reason) ? "debug" : "error", "Cannot read the stream for MQTT clients.", {
          reason,
        });
        return RETRY_MS;
      }),
    );
  }

  add(filter: string, receiver: Receiver): void {
    this.#tree.add(filter, receiver);
    this.#receivers.set(receiver, (this.#receivers.get(receiver) ?? 0) + 1);
    this.count += 1;
    this.#following.wake();
  }

  /** Removes a filter. It must have been added for this receiver. */
  delete(filter: string, receiver: Receiver): void {
    const left = (this.#receivers.get(receiver) ?? 0) - 1;
    this.#tree.delete(filter, receiver);
    this.count -= 1;
    if (left > 0) this.#receivers.set(receiver, left);
    else this.#receivers.delete(receiver);
  }

  /** Call this for a message that is not in the stream, with the id 0. */
  offer(stored: Parameters<typeof withDetails>[0]): void {
    const receivers = this.#tree.match(stored.topic);
    if (receivers.size === 0) return;
    const message = withDetails(stored);
    for (const receiver of receivers) receiver.offer(message);
  }

  async #follow(): Promise<number> {
    const { stream, scope } = this.#options;
    const { revision, limitBytes } = await stream.state({ level: "applied", timeoutMs: WAIT_MS });
    this.head ??= revision;
    for (let bytes = 0; this.#receivers.size > 0 && !scope.isClosed;) {
      const { messages, lost, last } = await stream.read({
        after: this.head,
        waitMs: WAIT_MS,
        signal: scope.signal,
      });
      if (lost > 0) for (const receiver of this.#receivers.keys()) receiver.fallBehind();
      for (const message of messages) {
        this.offer(message);
        this.head = message.id;
      }
      this.head = last;
      bytes += messages.reduce((sum, message) => sum + sizeOf(message), 0);
      if (bytes < limitBytes / 8) continue;
      bytes = 0;
      for (const receiver of this.#receivers.keys()) receiver.save();
    }
    this.head = null;
    return IDLE_MS;
  }
}
