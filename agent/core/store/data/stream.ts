import { bytes, object, struct, text, uint } from "../../../platform/codec.ts";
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
}

export const MESSAGE_BODY = struct<MessageBody>({ atMs: uint, payload: bytes, details: bytes });

/** The topics of row changes begin with this. */
export const ROWS_TOPIC = "$rows/";
/** The topic of the agents' audit events. Devices cannot publish on it. */
export const AUDIT_TOPIC = "$audit";

/** `revision` is the id of the newest message, and `compactedRevision` that of the oldest. Both are 0 until the first message. */
export interface StreamView extends SpaceView {
  /** The size of the messages, which the store keeps within `limitBytes`. */
  readonly bytes: number;
  readonly limitBytes: number;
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

export interface NewMessage extends Omit<MessageBody, "atMs"> {
  readonly topic: string;
  /** If true, the message also replaces its topic's retained message, or removes the retained message if the payload is empty. */
  readonly isRetained: boolean;
}

/** One operation on the stream and its readers. A reader is removed `lifeMs` after its last step: at once for 0, and never for null. */
export type StreamStep =
  /**
   * Makes the caller the reader's only owner. If the reader does not exist or `isFresh` is set, the reader starts with the given `state`
   * and `position`. A position that is too old is raised to just before the oldest message. At `READERS_MAX`, a new reader evicts another.
   */
  | ({ readonly kind: "open"; readonly isFresh: boolean } & Omit<ReaderUpdate, "owner">)
  /** Appends the messages and updates the reader, if there is one. Either both happen, or neither. */
  | {
      readonly kind: "commit";
      readonly reader: ReaderUpdate | null;
      readonly messages: readonly NewMessage[];
    };

export interface ReaderUpdate extends Omit<StreamReader, "state"> {
  /** The number that `open` returned to identify the owner. Each `open` returns a higher number than all earlier ones. */
  readonly owner: number;
  readonly lifeMs: number | null;
  /** If this is left out, the state stays as it is. */
  readonly state?: Uint8Array | undefined;
}

/**
 * The result of a reader's `open` or `commit` step:
 * - `resumed`: the reader already existed, and `open` has kept its position and state.
 * - `fenced`: a later `open` has taken over the reader, or the reader has expired.
 * - `full`: `commit` would exceed `READER_BYTES_MAX` or `RETAINED_BYTES_MAX`.
 */
export const STEP_OUTCOMES = ["done", "resumed", "fenced", "full"] as const;

export type StreamReadRequest =
  | { readonly kind: "progress" }
  /** If `name` is null, returns the reader that is furthest behind. */
  | { readonly kind: "reader"; readonly name: string | null }
  /** Returns a page of the retained messages whose topics lie between `from` and `to`, inclusive, in the order of their topics. */
  | { readonly kind: "retained"; readonly from: string; readonly to: string };

export type StreamReadResponse =
  | ({ readonly kind: "progress" } & CaptureProgress)
  | { readonly kind: "reader"; readonly reader: StreamReader | null }
  | {
      readonly kind: "retained";
      readonly changes: readonly KvChange[];
      readonly isCut: boolean;
    };
