import { TrivetError } from "../../platform/trivet-error.ts";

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
  const topicAt = headBytes + TOPIC_LENGTH_BYTES;
  const packetBytes = headBytes + remainingLength;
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
/** The first bytes of the other packets that a broker may send (MQTT 3.1.1, 2.2). */
const CONNACK = 0x20;
const PUBACK = 0x40;
const SUBACK = 0x90;
const UNSUBACK = 0xb0;
const PINGRESP = 0xd0;
/** The QoS flags in the first byte of a PUBLISH. */
const QOS_1 = 0x02;
const QOS_2 = 0x04;
const PACKET_ID_BYTES = 2;
/** The advice for a server that speaks another protocol. */
export const PORTAL = "check the port, and check for a captive portal";

/**
 * True if `bytes` should wait for more of their packet, of which `bytesLeft` are due. The MQTT parser searches a packet's pieces for every
 * field that it reads, so a packet that arrived byte by byte would block the event loop for minutes.
 */
function isTooSmall(bytes: Buffer, bytesLeft: number): boolean {
  return bytes.length < Math.min(bytesLeft, 16 * 1024);
}

/** This much of an oversized message is kept, to learn its topic. */
const OVERSIZED_BYTES_KEPT = 1_024;

/** A message that `PacketReader` has skipped. */
export interface Skipped {
  readonly reason: "too large" | "QoS 2";
  /** It is cut off after about 1,000 bytes. */
  readonly topic: string;
}

/**
 * Splits a broker's output into whole packets. It accepts only what a client can expect that uses QoS 0 and 1, and never unsubscribes.
 *
 * An oversized message is skipped. Closing the connection instead would not work: anyone can leave an oversized retained message on a
 * site's broker, and the broker would deliver it again after every reconnect. The same goes for a message with QoS 2, which some brokers
 * fail to downgrade.
 */
export class PacketReader {
  readonly #remainingLengthMax: number;
  #isFirst = true;
  /** The start of a fixed header that was split across chunks. */
  #head = EMPTY;
  /** The buffer for a packet that spans chunks. If that packet is oversized, it has room only for the start. */
  #partial = EMPTY;
  /** The size of that packet, and the bytes remaining in it. */
  #packetBytes = 0;
  #bytesLeft = 0;

  constructor(remainingLengthMax: number) {
    this.#remainingLengthMax = remainingLengthMax;
  }

  /**
   * Yields each packet that `chunk` completes, or a note that it is skipped. A packet may share memory with `chunk`. Throws
   * `broker-unreachable` at an invalid packet.
   */
  *read(chunk: Buffer): Generator<Buffer | Skipped> {
    const bytes = this.#head.length === 0 ? chunk : Buffer.concat([this.#head, chunk]);
    this.#head = EMPTY;
    for (let at = 0; at < bytes.length;) {
      if (this.#bytesLeft > 0) {
        const piece = bytes.subarray(at, at + this.#bytesLeft);
        piece.copy(this.#partial, this.#packetBytes - this.#bytesLeft);
        this.#bytesLeft -= piece.length;
        at += piece.length;
        if (this.#bytesLeft === 0) yield this.#sift(this.#partial);
        continue;
      }
      const type = bytes.readUInt8(at);
      const frame = frameAt(bytes, at);
      if (this.#isFirst && type !== CONNACK)
        throw new TrivetError("broker-unreachable", `the response is not MQTT: ${PORTAL}`);
      if (frame === null) {
        this.#head = Buffer.from(bytes.subarray(at));
        return;
      }
      if (frame.isMalformed || !this.#isExpected(type, frame.remainingLength)) throw invalidPacket(type);
      this.#isFirst = false;
      const packetBytes = frame.headBytes + frame.remainingLength;
      const fits = frame.remainingLength <= this.#remainingLengthMax;
      if (at + packetBytes <= bytes.length) {
        yield this.#sift(bytes.subarray(at, at + packetBytes));
        at += packetBytes;
      } else {
        this.#packetBytes = packetBytes;
        this.#bytesLeft = packetBytes;
        this.#partial = Buffer.allocUnsafe(fits ? packetBytes : Math.min(packetBytes, OVERSIZED_BYTES_KEPT));
      }
    }
  }

  /** `packet` is whole, unless it is oversized. Throws if it is a PUBLISH that is too short for its topic and its packet ID. */
  #sift(packet: Buffer): Buffer | Skipped {
    const type = packet.readUInt8(0);
    const frame = frameAt(packet, 0);
    if (frame === null || !isPublish(type)) return packet;
    const { headBytes, remainingLength } = frame;
    const topicBytes = packet.readUInt16BE(headBytes);
    const fits = remainingLength <= this.#remainingLengthMax;
    if (!fits || type & QOS_2) {
      const topicAt = headBytes + TOPIC_LENGTH_BYTES;
      const topic = packet.toString("utf8", topicAt, Math.min(topicAt + topicBytes, OVERSIZED_BYTES_KEPT));
      return { reason: fits ? "QoS 2" : "too large", topic };
    }
    const idBytes = type & QOS_1 ? PACKET_ID_BYTES : 0;
    if (TOPIC_LENGTH_BYTES + topicBytes + idBytes > remainingLength) throw invalidPacket(type);
    return packet;
  }

  #isExpected(type: number, remainingLength: number): boolean {
    switch (type) {
      case CONNACK:
        return this.#isFirst && remainingLength === 2;
      case PUBACK:
      case UNSUBACK:
        return remainingLength === PACKET_ID_BYTES;
      case SUBACK:
        return remainingLength > PACKET_ID_BYTES && remainingLength <= this.#remainingLengthMax;
      case PINGRESP:
        return remainingLength === 0;
      default:
        return isPublish(type) && remainingLength >= TOPIC_LENGTH_BYTES;
    }
  }
}

function isPublish(type: number): boolean {
  return (type & 0xf0) === PLAIN_PUBLISH;
}

function invalidPacket(type: number): TrivetError {
  return new TrivetError("broker-unreachable", `the broker sent an invalid MQTT packet of type ${type >> 4}`);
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
export function frameAt(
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
