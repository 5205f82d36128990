import type { Readable } from "node:stream";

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
