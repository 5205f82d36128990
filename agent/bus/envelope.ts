import { CBOR_HEAD_BYTES_MAX, CborReader, CborWriter } from "./cbor-fields.ts";
import { isSession, type Session } from "./presence.ts";
import { isNodeId } from "./topics.ts";

/**
 * An envelope is this CBOR array:
 *
 * [version, cluster, from, to, session, seq, path, heard, kind, body, ?messageId, ?index, ?count, ?totalBytes]
 *
 * The last four fields are all present or all absent. The whole envelope is encrypted, unless it goes directly to its receiver over TLS;
 * see `ClusterCipher`.
 */
const ENVELOPE_VERSION = 1;
const PLAIN_FIELDS = 10;
const FRAGMENT_FIELDS = 14;
const KIND_BYTES_MAX = 32;
const CLUSTER_BYTES_MAX = 64;
const HEARD_MAX = 64;

/** One datagram. `body` may be a view of the receive buffer: copy it to keep it. */
export interface Envelope {
  readonly cluster: string;
  readonly from: string;
  readonly to: string;
  /** The sender's session; see `Session`. */
  readonly session: number;
  /** Unique and increasing within the session. */
  readonly seq: number;
  /** The sender's number for the path that this copy takes. Copies on other paths have the same `seq`. */
  readonly path: number;
  /** The receiver's paths on which the sender has received datagrams since its last confirmation. At most 64. */
  readonly heard: readonly number[];
  readonly kind: string;
  readonly body: Uint8Array;
  /** Null if the body is not fragmented. */
  readonly fragment: Fragment | null;
}

/** The position of a fragment in a larger body. All fragments but the last have `ceil(totalBytes / count)` bytes. */
export interface Fragment {
  /** Unique within the sender's session. */
  readonly messageId: number;
  /** From 0 to `count - 1`. */
  readonly index: number;
  readonly count: number;
  readonly totalBytes: number;
}

/** The fields that vary between the envelopes of one process. */
type Outgoing = Omit<Envelope, "cluster" | "from" | "session">;

/** Encodes this process's outgoing envelopes, and decodes incoming ones. */
export class EnvelopeCodec {
  readonly #session: Session;
  /** The version, cluster and sender are the same in every envelope, so they are encoded once. */
  readonly #prefix: Uint8Array;

  constructor(sender: { readonly cluster: string; readonly nodeId: string; readonly session: Session }) {
    this.#session = sender.session;
    this.#prefix = new CborWriter(256)
      .uint(ENVELOPE_VERSION)
      .text(sender.cluster)
      .text(sender.nodeId)
      .finish();
  }

  encode({ to, seq, path, heard, kind, body, fragment }: Outgoing): Buffer {
    const heads = FRAGMENT_FIELDS + heard.length;
    const capacity =
      this.#prefix.byteLength + to.length + kind.length + body.byteLength + heads * CBOR_HEAD_BYTES_MAX;
    const writer = new CborWriter(capacity)
      .array(fragment === null ? PLAIN_FIELDS : FRAGMENT_FIELDS)
      .raw(this.#prefix)
      .text(to)
      .uint(this.#session.current)
      .uint(seq)
      .uint(path)
      .array(heard.length);
    for (const heardPath of heard) writer.uint(heardPath);
    writer.text(kind).bytes(body);
    if (fragment !== null) {
      writer.uint(fragment.messageId).uint(fragment.index).uint(fragment.count).uint(fragment.totalBytes);
    }
    return writer.finish();
  }

  /** Null for anything that is not exactly one envelope of this version. Never throws. */
  decode(bytes: Uint8Array): Envelope | null {
    const reader = new CborReader(bytes);
    const fields = reader.array();
    if (fields !== PLAIN_FIELDS && fields !== FRAGMENT_FIELDS) return null;
    if (reader.uint() !== ENVELOPE_VERSION) return null;
    const cluster = reader.text(CLUSTER_BYTES_MAX);
    const from = reader.text(32);
    const to = reader.text(32);
    const session = reader.uint();
    const seq = reader.uint();
    const path = reader.uint();
    const heardCount = reader.array();
    if (heardCount > HEARD_MAX) return null;
    const heard: number[] = [];
    while (heard.length < heardCount) heard.push(reader.uint());
    const kind = reader.text(KIND_BYTES_MAX);
    const body = reader.bytes();
    const fragment = fields === PLAIN_FIELDS ? null : readFragment(reader);
    if (!reader.done || !isNodeId(from) || !isSession(session)) return null;
    return { cluster, from, to, session, seq, path, heard, kind, body, fragment };
  }
}

function readFragment(reader: CborReader): Fragment {
  return {
    messageId: reader.uint(),
    index: reader.uint(),
    count: reader.uint(),
    totalBytes: reader.uint(),
  };
}
