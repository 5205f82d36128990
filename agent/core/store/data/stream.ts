import { createHash } from "node:crypto";
import { bool, bytes, object, optional, struct, text, uint } from "../../../platform/encoding/codec.ts";
import type { KvChange, SpaceView } from "./kv.ts";

/**
 * The stream is a numbered list of messages in `app.db`. Watchers read it as a `Space`: a change's revision is the message's id, its key is
 * the topic, and its event is a `MESSAGE_BODY`. Ids start at 1 and have no gaps.
 */

export interface MessageBody {
  /** The time of the log entry that appended the message, in milliseconds since 1970. */
  readonly atMs: number;
  readonly payload: Uint8Array;
  /** The publisher's MQTT options, which the store does not interpret. Empty for a row change. */
  readonly details: Uint8Array;
  /** Present on a transaction's first row change, from format 2 on. Without it, transactions that have one time cannot be told apart. */
  readonly isFirst?: boolean | undefined;
}

export const MESSAGE_BODY = struct<MessageBody>({
  atMs: uint,
  payload: bytes,
  details: bytes,
  isFirst: optional(bool),
});

/** The topics of row changes begin with this. */
export const ROWS_TOPIC = "$rows/";
/** The topic of the agents' audit events. Devices cannot publish on it. */
export const AUDIT_TOPIC = "$audit";
/** A device's message for head office gets this before its topic when it moves from the outbox to the stream. See `Outbox`. */
export const OUTBOX_TOPIC = "$outbox/";
/** See `noticeOf`. */
export const RESTORED_TOPIC = "$restored";
/** The topic of a placeholder for lost messages. Its payload is JSON with their `count`. */
export const LOST_TOPIC = "$lost";
/** The name of the reader that sends data to head office. */
export const HEAD_OFFICE = "head office";

export interface StreamLimits {
  /** The limit on `StreamView.bytes`, and separately on `unsentBytes`. The outbox may take half as much. */
  readonly limitBytes: number;
  readonly retainedBytesMax: number;
  readonly readersMax: number;
}

/** `revision` is the id of the newest message, and `compactedRevision` that of the oldest. Both are 0 until the first message. */
export interface StreamView extends SpaceView, StreamLimits {
  /** The size of these messages. */
  readonly bytes: number;
  /** The size of the site's own messages that head office has not confirmed. Some may be older than `compactedRevision`. */
  readonly unsentBytes: number;
  /** The size of the devices' messages that wait in the outbox. */
  readonly outboxBytes: number;
}

export interface StreamPosition {
  /** The `id` of a `Timeline`. */
  readonly timeline: string;
  /** The id of a message. */
  readonly id: number;
}

export const STREAM_POSITION = object<StreamPosition>({ timeline: text, id: uint });

/**
 * A part of the stream in which the site's data has never gone back, like a timeline in PostgreSQL. A new cluster, a restore and a
 * recovery each begin one, and so does a disk that has gone back to an earlier image.
 * A message's id is unique only within its timeline, because a rebuilt site starts again at 1.
 */
export interface Timeline {
  readonly id: string;
  /** The id of the last message before this timeline. */
  readonly after: number;
  /**
   * The earlier timelines whose changes are in this timeline's data, each with its last such message. It is empty for a new cluster, and
   * null if the data is from a file that does not record its position.
   */
  readonly ancestors: readonly StreamPosition[] | null;
}

export const ANCESTORS_MAX = 256;

export interface CaptureProgress {
  /** Oldest first. */
  readonly timelines: readonly Timeline[];
  /** The tables with an unfinished snapshot or check, in lower case. */
  readonly scanned: readonly string[];
}

/** A reader with a stored position in the stream: an MQTT session, or head office. Its unread messages stay until the stream is full. */
export interface StreamReader {
  readonly name: string;
  /** The id of the last message that the reader has confirmed. */
  readonly position: number;
  /** Whatever else the reader must remember. The store does not interpret it. */
  readonly state: Uint8Array;
}

export interface NewMessage extends Pick<MessageBody, "payload" | "details"> {
  readonly topic: string;
  /** If true, the message also replaces its topic's retained message, or removes the retained message if the payload is empty. */
  readonly isRetained: boolean;
  /** If present, the retained message is deleted after this time. */
  readonly lifeMs?: number | undefined;
}

/** The devices that use one access token. Their messages and readers are charged to it. */
export interface Account {
  /** The token's name, or "" for the clients on loopback that have none. */
  readonly name: string;
  /** The part of each limit that the account may use, in percent. */
  readonly share: number;
}

/** What the store limits for each account: the bytes of its messages in the outbox and of its retained ones, its readers, and the bytes of their states. */
export const QUOTAS = ["outbox", "retained", "readers", "states"] as const;
export type Quota = (typeof QUOTAS)[number];

export interface Exceeded<Name = Quota> {
  readonly quota: Name;
  /** True for the account's share, and false for the limit of all accounts together. */
  readonly isShare: boolean;
}

/** Returns the limit that `added` more would exceed, or null. `own` is what the account uses, and `total` what all accounts use. */
export function findExceeded<Name>(
  quota: Name,
  { share }: Account,
  { own, total, added, limit }: Readonly<Record<"own" | "total" | "added" | "limit", number>>,
): Exceeded<Name> | null {
  const isShare = share < 100 && own + added > Math.ceil((limit * share) / 100);
  return isShare || total + added > limit ? { quota, isShare } : null;
}

/** The bytes of a message's topic, payload and details. */
export function sizeOf({
  topic,
  payload,
  details,
}: Pick<NewMessage, "topic" | "payload" | "details">): number {
  return topic.length + payload.length + details.length;
}

/** Identifies the connection that holds a will. */
export interface WillHolder {
  /** The id of the MQTT broker, which is new after each start. */
  readonly broker: string;
  readonly connection: number;
}

/** A message that is published for a client once it has gone. */
export interface Will extends WillHolder {
  readonly message: NewMessage;
  /** How long the client has to come back if its broker goes away. */
  readonly graceMs: number;
}

/**
 * One operation on the stream and its readers. A reader is removed `lifeMs` after its last step: at once for 0, and never for null. The
 * agents' own steps have no `account`, and no limit applies to them.
 */
export type StreamStep =
  /**
   * Makes the caller the reader's only owner. If the reader does not exist or `isFresh` is set, the reader starts with the given `state`
   * and `position`. A position that is too old is raised to just before the oldest message. At a limit, a new reader evicts another.
   * The previous owner's will is dropped, unless that owner has released it and `isFresh` ends the session.
   */
  | ({
      readonly kind: "open";
      readonly isFresh: boolean;
      readonly account?: Account | undefined;
      readonly will?: Will | undefined;
      /** The brokers that are running. If one of them still holds the previous owner's will, the outcome is `held`. */
      readonly brokers?: readonly string[] | undefined;
      /** For `HEAD_OFFICE`, the topic filters that select the devices' messages for the outbox. Without any, the outbox is emptied. */
      readonly topics?: readonly string[] | undefined;
    } & Omit<ReaderUpdate, "owner" | "isAbsent">)
  /** Appends the messages and updates the reader, if there is one. Either both happen, or neither. */
  | {
      readonly kind: "commit";
      readonly reader: ReaderUpdate | null;
      readonly messages: readonly NewMessage[];
      readonly account?: Account | undefined;
    }
  /** Publishes a reader's will after `afterMs`, or drops it for null. Does nothing unless the will belongs to this holder. */
  | ({ readonly kind: "release"; readonly name: string; readonly afterMs: number | null } & WillHolder)
  /**
   * Does what `Agenda` lists. The wills of brokers other than `brokers` fall due after their grace period, unless the broker returns. Due
   * wills are published, and expired retained messages are deleted. So are the wills and retained messages of the `revoked` accounts.
   */
  | { readonly kind: "sweep"; readonly brokers: readonly string[]; readonly revoked: readonly string[] }
  /** Moves about this many bytes of messages from the outbox to the stream. */
  | { readonly kind: "forward"; readonly bytes: number };

/** Tells when a `sweep` is needed. */
export interface Agenda {
  /** The brokers that hold wills, and whether the last sweep took each for running. */
  readonly brokers: readonly (readonly [id: string, isRunning: boolean])[];
  /** The accounts that have wills or retained messages. */
  readonly accounts: readonly string[];
  /** The log's time at which the next will or retained message falls due, or null. */
  readonly dueMs: number | null;
}

export interface ReaderUpdate extends Omit<StreamReader, "state"> {
  /** The number that `open` returned to identify the owner. Each `open` returns a higher number than all earlier ones. */
  readonly owner: number;
  readonly lifeMs: number | null;
  /** If this is left out, the state stays as it is. */
  readonly state?: Uint8Array | undefined;
  /** True once the owner has gone. Such readers are evicted first. */
  readonly isAbsent?: boolean | undefined;
}

/**
 * The result of a reader's `open` or `commit` step:
 * - `resumed`: the reader already existed, and `open` has kept its position and state.
 * - `fenced`: a later `open` has taken over the reader, or the reader has expired.
 * - `held`: `open` has changed nothing. The previous owner must release its will first, so that the will precedes the new owner's messages.
 * - `refused`: `commit` would exceed a limit.
 */
export const STEP_OUTCOMES = ["done", "resumed", "fenced", "held", "refused"] as const;

export interface StepResult {
  readonly outcome: (typeof STEP_OUTCOMES)[number];
  /** For an `open` step, the reader's owner: the caller, unless the outcome is `held`. See `ReaderUpdate.owner`. */
  readonly owner: number;
  /** The limit because of which a `commit` was refused or has dropped messages from the outbox, or an `open` has evicted a reader. */
  readonly exceeded: Exceeded | null;
}

/** The topics between `from` and `to`, inclusive. */
export interface TopicRange {
  readonly from: string;
  readonly to: string;
}

export type StreamReadRequest =
  | { readonly kind: "progress" }
  | { readonly kind: "agenda" }
  /** Returns a page of the messages after the id `after` that no device has published. Only these can go to head office. */
  | { readonly kind: "own"; readonly after: number }
  /** If `name` is null, returns the MQTT session that is furthest behind. */
  | { readonly kind: "reader"; readonly name: string | null }
  /** Returns a page of the retained messages, range by range, and within a range in the order of their topics. */
  | { readonly kind: "retained"; readonly ranges: readonly TopicRange[] };

export interface OwnRange {
  /** The page covers the ids up to this one. */
  readonly last: number;
  /** The id of the newest of the site's own messages that has been deleted, or 0. */
  readonly deleted: number;
}

export type StreamReadResponse =
  | ({ readonly kind: "own"; readonly changes: readonly KvChange[] } & OwnRange)
  | ({ readonly kind: "progress" } & CaptureProgress)
  | ({ readonly kind: "agenda" } & Agenda)
  | { readonly kind: "reader"; readonly reader: StreamReader | null }
  | {
      readonly kind: "retained";
      readonly changes: readonly KvChange[];
      /** For each change, the index of its range. */
      readonly ranges: readonly number[];
      readonly isCut: boolean;
    };

/**
 * A restore publishes its retained messages again, but head office has had them. So each follows a notice, in the same command. Both pass
 * through the outbox, and the sender skips them. A flag on the command would need a newer format, which a rebuilt site does not have yet.
 */
export function noticeOf({ topic, payload }: Pick<NewMessage, "topic" | "payload">): NewMessage {
  const digest = createHash("sha256").update(`${topic}\0`).update(payload).digest("hex");
  return {
    topic: RESTORED_TOPIC,
    payload: Buffer.from(digest),
    details: new Uint8Array(),
    isRetained: false,
  };
}
