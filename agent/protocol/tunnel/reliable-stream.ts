import { Duplex } from "node:stream";
import type { Scope, Timeout } from "../../platform/async/scope.ts";
import { pause } from "../../platform/clock.ts";
import { bytes, oneOf, struct, uint } from "../../platform/encoding/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

/**
 * A byte stream over messages that may be lost, repeated or reordered: a small TCP. Data travels in numbered segments, and every message
 * acknowledges the segments that its sender has passed to its reader. At most `WINDOW` segments are unacknowledged, so a slow reader or
 * link slows the writer down, and no queue on the way can grow.
 *
 * Nothing here is authenticated. TLS runs on top, so a forged message can only end the stream. TLS also signals the end of the data.
 */
export interface Segment {
  /** The number of segments that the sender has passed to its reader. */
  readonly ack: number;
  /** The position of `data` among the sender's segments, counting from 0. */
  readonly number: number;
  /** Empty if the message only acknowledges. */
  readonly data: Uint8Array;
  /** True if the sender has forgotten the stream. */
  readonly isClosed: boolean;
}

export const SEGMENT = struct<Segment>({
  ack: uint,
  number: uint,
  data: bytes,
  isClosed: oneOf([false, true]),
});
export const CLOSED: Segment = { ack: 0, number: 0, data: new Uint8Array(), isClosed: true };

/** A full TLS record fits into one segment. */
export const SEGMENT_BYTES_MAX = 17_000;
export const WINDOW = 8;
const RESEND_MS = { min: 1_000, max: 8_000 };
const KEEPALIVE_MS = 5_000;
/** The stream fails after this long without a message. A site needs half of that time to move its uplink after it has lost its quorum. */
export const SILENCE_MS = 60_000;
/** How long a destroyed stream keeps sending its last segments to a peer that does not read them. */
const LINGER_MS = 300_000;

interface ReliableStreamOptions {
  /** The stream closes this scope once it has nothing left to send, which may be after `destroy`. Closing it aborts the stream. */
  readonly scope: Scope;
  readonly send: (segment: Segment) => void;
  /** Returns how long to wait before sending or delivering so many bytes. By default, there is no rate limit. */
  readonly delayMs?: (bytes: number) => number;
}

export class ReliableStream extends Duplex {
  readonly #options: ReliableStreamOptions;
  readonly #resend: Timeout;
  readonly #keepalive: Timeout;
  readonly #silence: Timeout;
  /** The segments from number `#acked` on. */
  readonly #unacked: Uint8Array[] = [];
  #acked = 0;
  /** Segments below this number were unacknowledged at the last timeout, so they may be lost too (RFC 6582). */
  #suspectBelow = 0;
  #resendMs = RESEND_MS.min;
  #progressMs = 0;
  /** The segments that have arrived, from number `#delivered` on. */
  readonly #arrived = new Map<number, Uint8Array>();
  #delivered = 0;
  #isDelivering = false;
  #isWanted = false;
  #isWriting = false;
  #isPeerClosed = false;
  #onRoom: () => void = () => undefined;

  constructor(options: ReliableStreamOptions) {
    super();
    const { scope, send } = options;
    this.#options = options;
    this.#resend = scope.timeout();
    this.#keepalive = scope.timeout();
    this.#silence = scope.timeout();
    this.#expectMessage();
    scope.defer(() => {
      if (this.#isPeerClosed) this.push(null);
      else {
        send(CLOSED);
        this.destroy();
      }
      this.#onRoom();
    });
  }

  /** Grows whenever data moves in either direction. */
  get segmentCount(): number {
    return this.#acked + this.#delivered;
  }

  /** Takes a message from the peer. Any content is safe. */
  receive({ ack, number, data, isClosed }: Segment): void {
    const { scope } = this.#options;
    if (scope.isClosed) return;
    this.#isPeerClosed = isClosed;
    if (isClosed) return void scope.close();
    this.#expectMessage();
    if (ack > this.#acked && ack <= this.#acked + this.#unacked.length) this.#acknowledged(ack);
    if (data.length === 0 || data.length > SEGMENT_BYTES_MAX || number >= this.#delivered + WINDOW) return;
    // A repeated segment suggests that its acknowledgement was lost.
    if (number < this.#delivered) this.#send();
    else this.#arrived.set(number, data);
    scope.spawn(this.#deliver());
  }

  override _read(): void {
    this.#isWanted = true;
    this.#options.scope.spawn(this.#deliver());
  }

  override _writev(pieces: readonly { readonly chunk: Buffer }[], done: () => void): void {
    this.#isWriting = true;
    // The write fails only if the scope has closed. The peer is then gone, and the reader learns of that.
    const finish = (): void => {
      this.#isWriting = false;
      done();
      this.#closeIfDone();
    };
    this.#write(Buffer.concat(pieces.map(({ chunk }) => chunk))).then(finish, finish);
  }

  /** Like closing a TCP socket, this still delivers what was written. */
  override _destroy(error: Error | null, done: (error: Error | null) => void): void {
    const { scope } = this.#options;
    scope.timeout().set(error === null ? LINGER_MS : 0, () => void scope.close());
    this.#closeIfDone();
    done(error);
  }

  async #write(all: Buffer): Promise<void> {
    const { scope } = this.#options;
    for (let at = 0; at < all.length && !scope.isClosed; at += SEGMENT_BYTES_MAX) {
      if (this.#unacked.length === WINDOW)
        await new Promise<void>((resolve) => {
          this.#onRoom = resolve;
        });
      const data = all.subarray(at, at + SEGMENT_BYTES_MAX);
      await this.#pace(data);
      if (this.#unacked.push(data) === 1) this.#expectAck();
      this.#send(this.#acked + this.#unacked.length - 1, data);
    }
  }

  async #deliver(): Promise<void> {
    if (this.#isDelivering) return;
    this.#isDelivering = true;
    // A destroyed stream discards its input, or two destroyed streams would wait for each other.
    while (this.#isWanted || this.destroyed) {
      const data = this.#arrived.get(this.#delivered);
      if (data === undefined) break;
      await this.#pace(data);
      this.#arrived.delete(this.#delivered++);
      this.#send();
      this.#isWanted = false;
      if (!this.destroyed && this.push(data)) this.#isWanted = true;
    }
    this.#isDelivering = false;
  }

  /** Waits for the rate limit. Rejects if the scope has closed. */
  async #pace({ length }: Uint8Array): Promise<void> {
    const { scope, delayMs } = this.#options;
    const waitMs = delayMs?.(length) ?? 0;
    await (waitMs > 0 && pause(scope.clock, waitMs, scope.signal));
    scope.signal.throwIfAborted();
  }

  #acknowledged(ack: number): void {
    // Only a segment that was sent once tells how long an acknowledgement takes (Karn's algorithm).
    if (this.#acked >= this.#suspectBelow)
      this.#setResendMs(3 * (this.#options.scope.clock.nowMs() - this.#progressMs));
    this.#unacked.splice(0, ack - this.#acked);
    this.#acked = ack;
    if (ack < this.#suspectBelow) this.#send(ack, this.#unacked[0]);
    if (this.#unacked.length > 0) this.#expectAck();
    else this.#resend.cancel();
    this.#onRoom();
    this.#closeIfDone();
  }

  #expectAck(): void {
    this.#progressMs = this.#options.scope.clock.nowMs();
    this.#resend.set(this.#resendMs, () => {
      this.#suspectBelow = this.#acked + this.#unacked.length;
      this.#setResendMs(2 * this.#resendMs);
      this.#expectAck();
      this.#send(this.#acked, this.#unacked[0]);
    });
  }

  #setResendMs(ms: number): void {
    this.#resendMs = Math.min(RESEND_MS.max, Math.max(RESEND_MS.min, ms));
  }

  #expectMessage(): void {
    this.#silence.set(SILENCE_MS, () => {
      this.destroy(
        new TrivetError("tunnel-failed", `the other end has been silent for ${SILENCE_MS / 1_000} s`),
      );
      void this.#options.scope.close();
    });
  }

  #send(number = 0, data: Uint8Array = CLOSED.data): void {
    this.#keepalive.set(KEEPALIVE_MS, () => this.#send());
    this.#options.send({ ack: this.#delivered, number, data, isClosed: false });
  }

  #closeIfDone(): void {
    if (this.destroyed && !this.#isWriting && this.#unacked.length === 0) void this.#options.scope.close();
  }
}
