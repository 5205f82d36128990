import { list, nullable, struct, text, uint, view, where } from "../../platform/encoding/codec.ts";
import { EPOCH } from "./presence.ts";

/**
 * One datagram, before encryption. It names no cluster, sender or receiver, because the encrypted channel identifies all three (see
 * `ClusterCipher`). `body` may be a view of the receive buffer, so copy it to keep it.
 */
export interface Envelope {
  /** The sender's epoch; see `CurrentEpoch`. */
  readonly epoch: number;
  /** Increases with each datagram within the epoch. Copies of a datagram that are sent on different paths have the same `seq`. */
  readonly seq: number;
  /** The sender's number for the path (the broker) that carries this copy. Null if the receiver need not confirm that the path works. */
  readonly path: number | null;
  /** Confirms paths to the peer. Lists the `path` numbers of the peer's own datagrams that have arrived since the last confirmation. */
  readonly heard: readonly number[];
  readonly kind: string;
  readonly body: Uint8Array;
  /** Null if the body is not fragmented. */
  readonly fragment: Fragment | null;
}

/** The position of a fragment in a larger body. All fragments but the last have `ceil(totalBytes / count)` bytes. */
export interface Fragment {
  /** Unique within the sender's epoch. */
  readonly messageId: number;
  /** From 0 to `count - 1`. */
  readonly index: number;
  readonly count: number;
  readonly totalBytes: number;
}

const KIND_LENGTH_MAX = 32;
const HEARD_MAX = 64;

export const ENVELOPE = struct<Envelope>({
  epoch: EPOCH,
  seq: uint,
  path: nullable(uint),
  heard: where(list(uint), `at most ${HEARD_MAX} paths`, ({ length }) => length <= HEARD_MAX),
  kind: where(text, "a short kind", ({ length }) => length <= KIND_LENGTH_MAX),
  body: view,
  fragment: nullable(struct<Fragment>({ messageId: uint, index: uint, count: uint, totalBytes: uint })),
});
