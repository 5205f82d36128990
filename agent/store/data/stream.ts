import { bool, bytes, list, nullable, struct, text, uint, union } from "../../platform/codec.ts";
import { ROW } from "./codecs.ts";
import type { SpaceView } from "./kv.ts";
import type { StreamRequest } from "./types.ts";

/**
 * The stream is a numbered list of messages in `app.db`. Watchers read it as a `Space`: a change's revision is the message's id, its key is
 * the topic, and its event is a `MESSAGE_BODY`. Ids start at 1 and have no gaps.
 */

export const MESSAGE_BODY = struct<{ readonly atMs: number; readonly payload: Uint8Array }>({
  atMs: uint,
  payload: bytes,
});

/** The topics of row changes begin with this. */
export const ROWS_TOPIC = "$rows/";

/** `revision` is the id of the newest message, and `compactedRevision` that of the oldest. Both are 0 until the first message. */
export interface StreamView extends SpaceView {
  /** The size of the messages, which the store keeps within `limitBytes`. */
  readonly bytes: number;
  readonly limitBytes: number;
}

export const STREAM_REQUEST = union<StreamRequest>({
  capture: { table: text, isOn: bool },
  configure: { tables: nullable(list(text)), limitBytes: uint },
  resend: { table: text, after: ROW },
});

/** True if the request may change which tables are captured. That counts as a change of the schema. */
export function changesTriggers(request: StreamRequest): boolean {
  return request.kind === "capture" || (request.kind === "configure" && request.tables !== null);
}
