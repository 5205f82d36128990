import type { Readable } from "node:stream";

/** What the agent does with MQTT's bytes by itself, beside `mqtt` and `aedes`. */

/** The first byte of a PUBLISH with QoS 0 that is not retained (MQTT 3.1.1, 3.3.1): every datagram is one. */
const PLAIN_PUBLISH = 0x30;
const TOPIC_LENGTH_BYTES = 2;

/** Such a packet in one piece. `topic` is ASCII. */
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

/** Such a packet at the beginning of `bytes`. Null if there is another one, a part of one, or one above the limit. */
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
/** Of a fixed header: its first byte, and four of remaining length (MQTT 3.1.1, 2.2.3). */
const LENGTH_BYTES_MAX = 4;

/**
 * Leaves packets above a limit out of a stream of MQTT bytes. A broker of the site may hold one that anybody has left there for whoever
 * subscribes: with the connection that it comes on, all the others would be lost, again and again.
 */
export class FrameFilter {
  readonly #remainingLengthMax: number;
  /** The beginning of a fixed header, which the next bytes complete. */
  #head = EMPTY;
  /** Of the packet that has begun. */
  #bytesLeft = 0;
  #isKept = true;
  readonly #onLeftOut: () => void;

  /** `onLeftOut` is called for each packet that is. */
  constructor(remainingLengthMax: number, onLeftOut: () => void = () => undefined) {
    this.#remainingLengthMax = remainingLengthMax;
    this.#onLeftOut = onLeftOut;
  }

  /** Takes the next bytes of the stream. Returns those that are to go on; they are `chunk` itself unless something is missing or added. */
  pass(chunk: Buffer): Buffer {
    const bytes = this.#head.length === 0 ? chunk : Buffer.concat([this.#head, chunk]);
    this.#head = EMPTY;
    const kept: Buffer[] = [];
    let [keptFrom, at] = [0, 0];
    while (at < bytes.length) {
      if (this.#bytesLeft === 0) {
        const frame = frameAt(bytes, at);
        if (frame === null) {
          this.#head = Buffer.from(bytes.subarray(at));
          break;
        }
        const isKept = frame.remainingLength <= this.#remainingLengthMax;
        if (!isKept) this.#onLeftOut();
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

/** Has whoever reads `socket` see no packet above the limit. To be called before anybody does. `onLeftOut`: see `FrameFilter`. */
export function leaveOutLargePackets(
  socket: Readable,
  remainingLengthMax: number,
  onLeftOut?: () => void,
): void {
  const filter = new FrameFilter(remainingLengthMax, onLeftOut);
  const push = socket.push.bind(socket);
  // Where all that arrives comes by, with TLS or without: a stream of its own between them would cost each message a detour.
  socket.push = (chunk: Buffer | null, encoding) => {
    const rest = chunk && filter.pass(chunk);
    return rest?.length === 0 ? true : push(rest, encoding);
  };
}

/** Of the packet that begins there; null while its header is not complete. A malformed length is the reader's to refuse. */
function frameAt(
  bytes: Buffer,
  at: number,
): { readonly headBytes: number; readonly remainingLength: number } | null {
  let remainingLength = 0;
  for (let nth = 0; nth < LENGTH_BYTES_MAX; nth++) {
    const byte = bytes[at + 1 + nth];
    if (byte === undefined) return null;
    remainingLength += (byte & 0x7f) * 2 ** (7 * nth);
    if ((byte & 0x80) === 0) return { headBytes: 2 + nth, remainingLength };
  }
  return { headBytes: 1 + LENGTH_BYTES_MAX, remainingLength: 0 };
}
