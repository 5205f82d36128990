import { isUtf8 } from "node:buffer";
import { describeLoss, type OwnPage, type StreamMessage } from "../../../core/datastore/stream-service.ts";
import { LOST_TOPIC, OUTBOX_TOPIC } from "../../../core/store/data/stream.ts";
import { parseJsonObject } from "../../../platform/encoding/codec.ts";
import { PLAIN_BYTES_MAX, type SentMessage } from "../../../protocol/link/private-message.ts";

/** The maximum number of stream pages per batch. The limit lets the position advance even if few messages match the topic filters. */
const PAGES_MAX = 100;

/** On a `LOST_TOPIC` message, `loss` has the number of messages that it replaces, and why they are lost. */
export type Outgoing = SentMessage & {
  readonly loss?: { readonly count: number; readonly cause: "trimmed" | "too large" | "outbox full" };
};

/** The messages for head office, up to the id `last`. */
export interface Gathered {
  readonly messages: readonly Outgoing[];
  readonly last: number;
  /** See `Batch.isPartial`. */
  readonly isPartial: boolean;
  readonly hasMore: boolean;
}

/**
 * Reads the site's own messages after `position` that are wanted, until there are enough for a packet. `end` is an id that was the
 * stream's newest, so a transaction ends there. A loss that no message follows is dated `wallMs`.
 */
export async function gather(
  { position, end, wallMs }: Record<"position" | "end" | "wallMs", number>,
  read: (after: number) => Promise<OwnPage>,
  isWanted: (message: StreamMessage) => boolean,
): Promise<Gathered> {
  const messages: Outgoing[] = [];
  let last = position;
  let bytes = 0;
  /** A transaction may begin with a row that the site does not send. */
  let hasBegun = false;
  for (let pages = 0; last < end && pages < PAGES_MAX && bytes < PLAIN_BYTES_MAX / 2; pages++) {
    const page = await read(last);
    const deleted = Math.min(page.deleted, end);
    if (deleted > last) messages.push(lossOf(last + 1, deleted, page.messages[0]?.atMs ?? wallMs, "trimmed"));
    for (const stored of page.messages.filter(({ id }) => id > deleted && id <= end)) {
      const topic = stored.topic.startsWith(OUTBOX_TOPIC)
        ? stored.topic.slice(OUTBOX_TOPIC.length)
        : stored.topic;
      hasBegun ||= stored.isFirst === true;
      if (topic === LOST_TOPIC) messages.push(toDropNotice({ ...stored, topic }));
      else if (isWanted({ ...stored, topic })) {
        messages.push({ ...toSent({ ...stored, topic }), ...(hasBegun && { isFirst: true }) });
        hasBegun = false;
        bytes += topic.length + stored.payload.length;
      }
    }
    last = Math.max(deleted, Math.min(page.last, end));
  }
  if (last >= end) return { messages, last, isPartial: false, hasMore: false };
  return messages.length > 0 ? cut(messages) : { messages, last, isPartial: true, hasMore: true };
}

/** Drops the messages after the id `last`, at which a transaction ends. */
export function endAt(gathered: Gathered, last: number): Gathered {
  if (gathered.last <= last) return gathered;
  return {
    messages: gathered.messages.filter(({ id }) => id <= last),
    last,
    isPartial: false,
    hasMore: true,
  };
}

/** Halves a batch. A single message that is too large for any packet would block all later ones, so it is reported as lost. */
export function shrink({ messages }: Gathered): Gathered {
  const [{ id = 0, at = 0 } = {}] = messages;
  return cut(
    messages.length > 1
      ? messages.slice(0, Math.ceil(messages.length / 2))
      : [lossOf(id, id, at, "too large")],
  );
}

/**
 * Makes a batch of `messages`, whose last transaction may be incomplete. That one is left for the next batch, unless it is the only one.
 * The messages of a transaction all have the same time.
 */
function cut(messages: readonly Outgoing[]): Gathered {
  const whole = messages.slice(0, messages.findLastIndex(({ at }) => at !== messages.at(-1)?.at) + 1);
  const kept = whole.length > 0 ? whole : messages;
  return { messages: kept, last: kept.at(-1)?.id ?? 0, isPartial: whole.length === 0, hasMore: true };
}

function lossOf(first: number, last: number, at: number, cause: "trimmed" | "too large"): Outgoing {
  const loss = { count: last - first + 1, cause };
  return { id: last, at, topic: LOST_TOPIC, text: describeLoss(first, last), loss };
}

/** Takes the outbox's notice that it has dropped messages. */
function toDropNotice(notice: StreamMessage): Outgoing {
  const count = Number(parseJsonObject(notice.payload)?.["count"]);
  return { ...toSent(notice), loss: { count, cause: "outbox full" } };
}

function toSent({ id, atMs: at, topic, payload }: StreamMessage): SentMessage {
  const bytes = Buffer.from(payload);
  // Send a payload that contains a NUL as binary, because databases cannot store it as text.
  const isText = isUtf8(bytes) && !bytes.includes(0);
  return isText
    ? { id, at, topic, text: bytes.toString() }
    : { id, at, topic, text: null, hex: bytes.toString("hex") };
}
