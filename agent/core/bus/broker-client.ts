import { Duplex } from "node:stream";
import { type IClientOptions, MqttClient, type Packet } from "mqtt";
import { Scope, type Timeout } from "../../platform/async/scope.ts";
import { type Clock, nextTurn, pause } from "../../platform/clock.ts";
import { InvariantError } from "../../platform/invariant.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { PacketReader } from "./mqtt-frames.ts";

/** The client yields to other work, including Raft, after this many packets. */
const PACKETS_AT_ONCE = 64;
/** The most memory for output that the broker has not read. */
const BACKLOG_BYTES_MAX = 16 * 1024 * 1024;
/** A broker has 1.5 keep-alive intervals to acknowledge a request, but at least this long. */
const ACK_MS_MIN = 30_000;
/** The longest wait for an orderly disconnect. */
const CLOSE_MS = 1_000;

export interface BrokerGuards {
  readonly clock: Clock;
  /** The client skips a larger message, and calls `onTooLarge`. */
  readonly packetBytesMax: number;
  readonly onTooLarge?: (topic: string) => void;
  /** The connection ends if more subscriptions and QoS 1 messages than this are unacknowledged. */
  readonly unackedMax: number;
  /** The client reads no faster than this. By default, there is no limit. */
  readonly packetsPerSecondMax?: number;
}

/**
 * An MQTT 3.1.1 client for one connection to a broker that may be hostile. It supports QoS 0 and 1. An UNSUBSCRIBE has no deadline, so do not wait for one.
 *
 * The `mqtt` package trusts its broker: it throws on some malformed packets, queues without limit, and waits forever for acknowledgements.
 * So the package never touches the socket. It gets one valid packet at a time, and its output is counted.
 *
 * Every failure emits `error` and then `close`. That includes an exception in a `message` listener, unless it is an `InvariantError`.
 */
export class BrokerClient extends MqttClient {
  /** Resolves when the connection has ended. */
  readonly closed = new Promise<void>((resolve) => this.once("close", resolve));
  readonly #guards: BrokerGuards;
  /** The packet IDs of the unacknowledged requests, the oldest first. */
  readonly #unacked = new Set<number | undefined>();
  /** The lifetime of the connection. It has no parent, because an orderly close outlasts the scope of the owner. */
  readonly #scope: Scope;
  readonly #ackDeadline: Timeout;

  /** The client owns `socket`, which may still be connecting. */
  constructor(socket: Duplex, options: IClientOptions, guards: BrokerGuards) {
    super(() => withThrowingPipe(boundedOutput(socket)), {
      ...options,
      protocolVersion: 4,
      clean: true,
      reconnectPeriod: 0,
      resubscribe: false,
      queueQoSZero: false,
      timerVariant: "native",
    });
    this.#guards = guards;
    this.#scope = new Scope(guards.clock, (error) => this.#fail(error));
    this.#ackDeadline = this.#scope.timeout();
    this.on("error", () => this.stream.destroy());
    this.on("close", () => void this.#scope.close());
    this.on("packetsend", (packet) => this.#sent(packet));
    this.on("packetreceive", (packet) => this.#received(packet));
    this.#read(socket).catch((error: unknown) => {
      if (error instanceof InvariantError) throw error;
      this.#fail(error);
    });
  }

  /**
   * Ends the connection within a second. An orderly close waits for acknowledgements and sends DISCONNECT. Otherwise the broker publishes
   * the last will.
   */
  close(isOrderly: boolean): Promise<void> {
    this.#scope.timeout().set(CLOSE_MS, () => this.stream.destroy());
    this.end(!isOrderly || !this.connected);
    return this.closed;
  }

  async #read(socket: Duplex): Promise<void> {
    const { clock, packetBytesMax, onTooLarge, packetsPerSecondMax = Infinity } = this.#guards;
    const reader = new PacketReader(packetBytesMax);
    let count = 0;
    let resumeMs = 0;
    for await (const chunk of socket) {
      for (const packet of reader.read(chunk)) {
        if (this.stream.destroyed) return;
        // Unlike `push`, `emit` is always synchronous, so the exceptions of the package and of listeners surface here.
        if (Buffer.isBuffer(packet)) this.stream.emit("data", packet);
        else if (packet.reason === "too large") onTooLarge?.(packet.topic);
        // The first pause follows CONNACK, so that `connect` is emitted before any message or failure.
        if (count++ % PACKETS_AT_ONCE !== 0) continue;
        const waitMs = resumeMs - clock.nowMs();
        await (waitMs > 0 ? pause(clock, waitMs) : nextTurn(clock));
        resumeMs = clock.nowMs() + (1_000 * PACKETS_AT_ONCE) / packetsPerSecondMax;
      }
    }
    this.stream.destroy();
  }

  #sent(packet: Packet): void {
    if (packet.cmd !== "subscribe" && (packet.cmd !== "publish" || packet.qos === 0)) return;
    const { size } = this.#unacked.add(packet.messageId);
    if (size === 1) this.#expectAck();
    if (size > this.#guards.unackedMax) this.#fail(notAcknowledging());
  }

  #received({ cmd, messageId }: Packet): void {
    if (cmd !== "puback" && cmd !== "suback") return;
    const [oldest] = this.#unacked;
    this.#unacked.delete(messageId);
    if (messageId === oldest) this.#expectAck();
  }

  /** Starts the deadline of the oldest request. Later requests have none yet, because they may be queued behind it on a slow link. */
  #expectAck(): void {
    const timeoutMs = Math.max(ACK_MS_MIN, 1_500 * this.keepalive);
    if (this.#unacked.size === 0) this.#ackDeadline.cancel();
    else this.#ackDeadline.set(timeoutMs, () => this.#fail(notAcknowledging()));
  }

  #fail(error: unknown): void {
    if (!this.stream.destroyed) this.emit("error", error as Error);
  }
}

function notAcknowledging(): TrivetError {
  return new TrivetError("timeout", "the broker is not acknowledging messages");
}

/**
 * Makes `stream.pipe` pass the exceptions of its destination on to whoever emits `data`. Node's own `pipe` emits them as an error of the
 * destination instead. That stream is private to `mqtt` and has no listener, so the error would end the process.
 */
function withThrowingPipe(stream: Duplex): Duplex {
  stream.pipe = (destination) => {
    stream.on("data", (packet) => destination.write(packet));
    return destination;
  };
  return stream;
}

/** Returns a stream that writes to `socket`, and fails if the broker leaves too much unread. Destroying it destroys the socket. */
function boundedOutput(socket: Duplex): Duplex {
  let unfinishedWrites = 0;
  return new Duplex({
    // Apply no backpressure, because `mqtt` would respond by queueing its input.
    writableHighWaterMark: BACKLOG_BYTES_MAX,
    read: () => undefined,
    writev(pieces, done) {
      unfinishedWrites++;
      socket.write(Buffer.concat(pieces.map(({ chunk }) => chunk)), () => unfinishedWrites--);
      // Even the smallest write may keep a whole block of Node's buffer pool in memory.
      const isFull = socket.writableLength + unfinishedWrites * Buffer.poolSize > BACKLOG_BYTES_MAX;
      done(isFull ? new TrivetError("timeout", "the broker has stopped reading") : null);
    },
    final(done) {
      socket.end();
      done();
    },
    destroy(error, done) {
      socket.destroy();
      done(error);
    },
  });
}
