import type { Readable } from "node:stream";

/** MQTT framing that the agent does itself, outside `mqtt` and `aedes`. */

/** The first byte of a PUBLISH with QoS 0 and no retain flag (MQTT 3.1.1, 3.3.1). Every datagram uses it. */
const PLAIN_PUBLISH = 0x30;
const TOPIC_LENGTH_BYTES = 2;

/** Encodes a PUBLISH packet with QoS 0 and no retain flag into one buffer. `topic` must be ASCII. */
export function encodePublish(topic: string, payload: Uint8Array): Buffer {
  const remainingLength = TOPIC_LENGTH_BYTES + topic.length + payload.length;
  const packet = Buffer.allocUnsafe(1 + LENGTH_BYTES_MAX + remainingLength);
  let at = packet.writeUInt8(PLAIN_PUBLISH);
  for (let rest = remainingLength; rest > 0; rest >>>= 7) packet[at++] = rest > 0x7f ? rest | 0x80 : rest;
  at = packet.writeUInt16BE(topic.length, at);
  at += packet.write(topic, at, "latin1");
  packet.set(payload, at);
  return packet.subarray(0, at + payload.length);
}

/** Decodes a `PLAIN_PUBLISH` packet at the start of `bytes`. Returns null if the packet is of another type, incomplete, or too large. */
export function decodePublish(
  bytes: Buffer,
  remainingLengthMax: number,
): { readonly topic: string; readonly payload: Buffer; readonly packetBytes: number } | null {
  const frame = bytes[0] === PLAIN_PUBLISH ? frameAt(bytes, 0) : null;
  if (frame === null) return null;
  const { headBytes, remainingLength } = frame;
  const [topicAt, packetBytes] = [headBytes + TOPIC_LENGTH_BYTES, headBytes + remainingLength];
  if (remainingLength > remainingLengthMax || packetBytes > bytes.length || topicAt > packetBytes)
    return null;
  const payloadAt = topicAt + bytes.readUInt16BE(headBytes);
  if (payloadAt > packetBytes) return null;
  const topic = bytes.toString("latin1", topicAt, payloadAt);
  return { topic, payload: bytes.subarray(payloadAt, packetBytes), packetBytes };
}

const EMPTY = Buffer.alloc(0);
/** The maximum size of the remaining length field in a fixed header (MQTT 3.1.1, 2.2.3). */
const LENGTH_BYTES_MAX = 4;
/** The first byte of a PUBLISH with QoS 2, and the mask that hides its duplicate and retain flags. */
const [QOS_2_PUBLISH, WITHOUT_FLAGS] = [0x34, 0xf6];

/**
 * True if `bytes` should wait for more of their packet, of which `bytesLeft` are due. The MQTT parser searches a packet's pieces for every
 * field that it reads, so a packet that arrived byte by byte would block the event loop for minutes.
 */
function isTooSmall(bytes: Buffer, bytesLeft: number): boolean {
  return bytes.length < Math.min(bytesLeft, 16 * 1024);
}

/**
 * Removes oversized packets from an MQTT stream. Closing the connection instead would not work: anyone can leave an oversized retained
 * message on a site's broker, and the broker would deliver it again after every reconnect.
 *
 * The filter also removes messages with QoS 2. No client subscribes to those, and `mqtt` would keep each until the broker releases it.
 */
export class FrameFilter {
  readonly #remainingLengthMax: number;
  /** An incomplete fixed header, or a small piece of a packet, that is waiting for more bytes. */
  #head: Buffer = EMPTY;
  /** The bytes remaining in the current packet. */
  #bytesLeft = 0;
  #isKept = true;
  readonly #onDropped: () => void;

  /** `onDropped` is called for each oversized packet. */
  constructor(remainingLengthMax: number, onDropped: () => void = () => undefined) {
    this.#remainingLengthMax = remainingLengthMax;
    this.#onDropped = onDropped;
  }

  /** Filters the next chunk of the stream. The result shares memory with `chunk` unless bytes were removed or carried over. */
  pass(chunk: Buffer): Buffer {
    const bytes = this.#head.length === 0 ? chunk : Buffer.concat([this.#head, chunk]);
    this.#head = isTooSmall(bytes, this.#bytesLeft) ? bytes : EMPTY;
    if (this.#head.length > 0) return EMPTY;
    const kept: Buffer[] = [];
    let [keptFrom, at] = [0, 0];
    while (at < bytes.length) {
      if (this.#bytesLeft === 0) {
        const frame = frameAt(bytes, at);
        if (frame === null) {
          this.#head = Buffer.from(bytes.subarray(at));
          break;
        }
        const fits = frame.remainingLength <= this.#remainingLengthMax;
        if (!fits) this.#onDropped();
        const isKept = fits && (bytes.readUInt8(at) & WITHOUT_FLAGS) !== QOS_2_PUBLISH;
        if (isKept !== this.#isKept) {
          if (this.#isKept) kept.push(bytes.subarray(keptFrom, at));
          keptFrom = at;
          this.#isKept = isKept;
        }
        this.#bytesLeft = frame.headBytes + frame.remainingLength;
      }
      const taken = Math.min(this.#bytesLeft, bytes.length - at);
      at += taken;
      this.#bytesLeft -= taken;
    }
    if (this.#isKept) kept.push(bytes.subarray(keptFrom, at));
    const [only = EMPTY, ...more] = kept;
    return more.length === 0 ? only : Buffer.concat(kept);
  }
}

/** Hides oversized packets from the reader of `socket`, and calls `onDropped` for each one. Call this before reading starts. */
export function dropLargePackets(socket: Readable, remainingLengthMax: number, onDropped?: () => void): void {
  const filter = new FrameFilter(remainingLengthMax, onDropped);
  const push = socket.push.bind(socket);
  // Wrap `push`, which sees all incoming data, with or without TLS. A separate transform stream would add overhead to every message.
  socket.push = (chunk: Buffer | null, encoding) => {
    const rest = chunk && filter.pass(chunk);
    return rest?.length === 0 ? true : push(rest, encoding);
  };
}

/**
 * Tracks packet boundaries in an MQTT stream, to detect an oversized packet from its fixed header before it fills the memory. Neither
 * `mqtt` nor `aedes` limits the remaining length.
 */
export class FrameGuard {
  readonly #remainingLengthMax: number;
  /** The start of a fixed header that was split across chunks. `take` has already consumed these bytes and counted the packet. */
  #head = EMPTY;
  /** The bytes remaining in the current packet. */
  #bytesLeft = 0;
  #pieces: Buffer = EMPTY;
  /** The number of packets that have started so far. */
  packets = 0;

  constructor(remainingLengthMax: number) {
    this.#remainingLengthMax = remainingLengthMax;
  }

  get isBetweenPackets(): boolean {
    return this.#bytesLeft === 0 && this.#head.length === 0;
  }

  /** Call this with each new chunk, and pass the result to `take`. It joins small pieces of a packet, and is empty until it has enough. */
  join(chunk: Buffer): Buffer {
    const bytes = this.#pieces.length === 0 ? chunk : Buffer.concat([this.#pieces, chunk]);
    this.#pieces = isTooSmall(bytes, this.#bytesLeft) ? bytes : EMPTY;
    return this.#pieces.length > 0 ? EMPTY : bytes;
  }

  /**
   * Consumes the next bytes of the stream, and stops once it has read `packetsMax` new packets. Returns the number of bytes consumed.
   * Returns null if a packet is too large or has a malformed length. The caller must then close the connection.
   */
  take(chunk: Uint8Array, packetsMax: number): number | null {
    const carried = this.#head.length;
    const bytes = carried === 0 ? chunk : Buffer.concat([this.#head, chunk]);
    const lastPacket = this.packets + packetsMax;
    let at = this.#bytesLeft;
    this.#head = EMPTY;
    while (at < bytes.length && (at < carried || this.packets < lastPacket)) {
      if (at >= carried) this.packets += 1;
      const frame = frameAt(bytes, at);
      if (frame === null) this.#head = Buffer.from(bytes.subarray(at));
      else if (frame.isMalformed || frame.remainingLength > this.#remainingLengthMax) return null;
      at = frame === null ? bytes.length : at + frame.headBytes + frame.remainingLength;
    }
    this.#bytesLeft = Math.max(0, at - bytes.length);
    return at - this.#bytesLeft - carried;
  }
}

/** Parses the fixed header at `at`, or returns null if it is incomplete. A malformed length is returned as 0, with `isMalformed` set. */
function frameAt(
  bytes: Uint8Array,
  at: number,
): { readonly headBytes: number; readonly remainingLength: number; readonly isMalformed: boolean } | null {
  let remainingLength = 0;
  for (let nth = 0; nth < LENGTH_BYTES_MAX; nth++) {
    const byte = bytes[at + 1 + nth];
    if (byte === undefined) return null;
    remainingLength += (byte & 0x7f) * 2 ** (7 * nth);
    if ((byte & 0x80) === 0) return { headBytes: 2 + nth, remainingLength, isMalformed: false };
  }
  return { headBytes: 1 + LENGTH_BYTES_MAX, remainingLength: 0, isMalformed: true };
}
