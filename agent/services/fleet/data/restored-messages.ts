import { LRUCache } from "lru-cache";
import type { StreamMessage } from "../../../core/datastore/stream-service.ts";
import { noticeOf, RESTORED_TOPIC } from "../../../core/store/data/stream.ts";

/** A notice is at most one batch ahead of its message, and a batch has fewer than this. */
const NOTICES_MAX = 10_000;

/** Recognizes the retained messages that a restore has published again. See `noticeOf`. */
export class RestoredMessages {
  /** The time of each notice, by its payload. */
  #notices: LRUCache<string, number> | null = null;

  /** Call this for the site's own messages, in their order. Returns true for a notice, and for its message. */
  isRestored(message: StreamMessage): boolean {
    if (message.topic !== RESTORED_TOPIC)
      return this.#notices?.get(textOf(noticeOf(message).payload)) === message.atMs;
    this.#notices ??= new LRUCache({ max: NOTICES_MAX });
    this.#notices.set(textOf(message.payload), message.atMs);
    return true;
  }
}

function textOf(payload: Uint8Array): string {
  return Buffer.from(payload).toString();
}
