import type { Duplex } from "node:stream";
import { generate, type Packet as ServerPacket } from "mqtt-packet";
import { frameAt } from "../../core/bus/mqtt-frames.ts";
import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Semaphore } from "../../platform/async/semaphore.ts";
import { nextTurn, pauseAtMost } from "../../platform/clock.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import type { Traffic } from "./figures.ts";
import { Outlet } from "./outlet.ts";
import { type Delivery, encodePublishHead, type Packet, PacketParser } from "./packets.ts";
import { demand, LARGE_BYTES, type Message, MqttError, REASON, RETURN_CODES } from "./protocol.ts";
import type { Pace, Stage } from "./quotas.ts";

/** The time limit for sending CONNECT, and its size limit. */
const CONNECT_MS = 10_000;
const CONNECT_BYTES_MAX = 16 * 1024;
/** How long a closing connection stays open, so that the client can read the last packet. */
const CLOSE_MS = 1_000;
/** The connection yields to other work, including Raft, after packets of this cost. */
const COST_AT_ONCE = 64;
/** For the rate limit, this many bytes count as one more packet. */
export const BYTES_PER_PACKET = 512;
/** The connection stops reading while this much more than one packet waits for the client, because most incoming packets cause output. */
const UNREAD_BYTES_MAX = 512 * 1024;
/** The approximate memory overhead of each write that waits in the socket. It is many times the size of a small packet. */
const WRITE_BYTES = 150;
/** A smaller payload is copied into its packet, which is cheaper than a second write. */
const COPIED_BYTES_MAX = 4_096;
const SUBSCRIBE_BYTE = 0x82;
/** Other work waits while this many SUBSCRIBE packets are handled. */
const SUBSCRIBES_MAX = 500;
/** Ends the loop that reads packets. */
const ENDED = new Error("The client has closed the connection.");

export interface ConnectionOptions {
  /** The connection closes the scope when it ends. */
  readonly scope: Scope;
  readonly socket: Duplex;
  /** Counts packets against the rate limit of the client's address. Returns how many milliseconds the connection must pause. */
  readonly charge: (packets: number) => number;
  readonly onAccepted: () => void;
  /** The largest packet that the client may send. */
  readonly packetBytesMax: number;
  readonly traffic: Traffic;
}

interface Frame {
  readonly headBytes: number;
  /** The size of the whole packet. */
  readonly size: number;
}

type Handler = (packet: Packet) => Promise<void> | undefined;

/** Reads and writes the packets of one network connection, and enforces its limits and timeouts. Sessions are handled by `Client`. */
export class Connection extends Outlet {
  /** The largest packet that the client accepts. */
  sentBytesMax = Infinity;
  readonly receivedBytesMax: number;
  /** The reason why the connection ended, once it has. It is null after a DISCONNECT, or if the network failed. */
  error: MqttError | null = null;
  readonly #options: ConnectionOptions;
  readonly #parser = new PacketParser();
  readonly #chunks: AsyncIterableIterator<Buffer>;
  readonly #timer: Timeout;
  /** Returns the semaphores that limit the large packets of the client's token. Null until the client is accepted. */
  #turns: ((stage: Stage) => Semaphore) | null = null;
  /** The packet rate of the client's token. Null until the client is accepted, and if it has no token. */
  #pace: Pace | null = null;
  /** The bytes that have been read but not parsed. */
  #input: Buffer = Buffer.alloc(0);
  /** The cost of the input that has not been counted against the rate limit yet. */
  #cost = 0;
  #unfinishedWrites = 0;
  /** The time of the client's last packet. Null while this agent is handling packets, so that its delays do not count as client silence. */
  #heardMs: number | null;

  constructor(options: ConnectionOptions) {
    const { scope, socket } = options;
    super(scope);
    this.#options = options;
    this.receivedBytesMax = options.packetBytesMax;
    this.#chunks = socket.iterator({ destroyOnReturn: false });
    this.#timer = scope.timeout();
    this.#heardMs = scope.clock.nowMs();
    this.#expectWithin(CONNECT_MS);
    socket.on("error", () => undefined).once("close", () => this.changed());
  }

  /** See `PacketParser.version`. */
  get version(): number {
    return this.#parser.version;
  }

  get backlogBytes(): number {
    return this.#options.socket.writableLength + this.#unfinishedWrites * WRITE_BYTES;
  }

  /** Passes each packet to `handle`, and pauses reading until `handle` has finished. Resolves when the socket has closed. */
  async serve(handle: Handler): Promise<void> {
    try {
      while (!this.scope.isClosed) {
        const pending = this.#next(handle);
        if (pending) await pending;
        if (this.#cost >= COST_AT_ONCE) await this.#breathe();
      }
    } catch (error) {
      const hasEnded = error === ENDED || (this.#options.socket.destroyed && !(error instanceof MqttError));
      this.close(hasEnded ? undefined : error);
    }
    // Keep reading. Closing a socket that has unread data would reset it, and the client might lose the reason.
    await this.#chunks.return?.();
    this.#options.socket.resume();
  }

  /** Call this after a successful CONNACK. From then on, 1.5 keep-alive intervals of silence end the connection [MQTT-3.1.2-24]. */
  accept(keepAliveS: number, turns: (stage: Stage) => Semaphore, pace: Pace | null): void {
    this.#turns = turns;
    this.#pace = pace;
    this.changed();
    this.#options.onAccepted();
    if (keepAliveS > 0) this.#expectWithin(1_500 * keepAliveS);
    else this.#timer.cancel();
  }

  /** Like `inTurn`, for a large WebSocket message, which is buffered before this class sees it. It waits until the client is accepted. */
  async whileFraming(work: () => Promise<void>): Promise<void> {
    await this.until(() => this.#turns !== null);
    if (this.#turns !== null) await this.inTurn(this.#turns("framing"), work);
  }

  /** Sends a packet. Returns false, and sends nothing, if the packet is larger than the client accepts [MQTT5-3.1.2-24]. */
  send(packet: ServerPacket): boolean {
    return this.#write([generate(packet, { protocolVersion: this.version })]);
  }

  publish(message: Message, delivery: Delivery): boolean {
    const parts = [encodePublishHead(message, delivery, this.version), message.payload];
    const isSent = this.#write(message.payload.length > COPIED_BYTES_MAX ? parts : [Buffer.concat(parts)]);
    this.#options.traffic.published.sent += Number(isSent);
    return isSent;
  }

  /** Takes the SUBSCRIBE packets that directly follow the current packet and have already arrived, so that they can be handled together. */
  takeSubscribes(): readonly Packet<"subscribe">[] {
    const packets: Packet<"subscribe">[] = [];
    while (this.#input[0] === SUBSCRIBE_BYTE && packets.length < SUBSCRIBES_MAX) {
      const frame = this.#frame();
      if (frame === null || frame.size > this.#input.length) break;
      packets.push(this.#take(frame) as Packet<"subscribe">);
    }
    return packets;
  }

  /** Counts packets against the client's rate limit. The connection pauses for them before it reads on. */
  charge(packets: number): void {
    this.#cost += packets;
  }

  spend(packets: number): Promise<void> {
    const { scope, charge } = this.#options;
    this.#pace?.charge(packets);
    const waitMs = Math.max(charge(packets), this.#pace?.waitMs ?? 0);
    return waitMs > 0 ? pauseAtMost(scope.clock, waitMs, scope.signal) : nextTurn(scope.clock);
  }

  /** Ends the connection. If there is an `error`, reports it to the client in as much detail as the client's MQTT version allows. */
  close(error?: unknown): void {
    const { scope, socket } = this.#options;
    if (scope.isClosed) return;
    this.error = error === undefined ? null : toMqttError(error);
    if (this.error !== null) this.#sendReason(this.error);
    void scope.close();
    const timer = scope.clock.setTimer(CLOSE_MS, () => socket.destroy());
    socket.once("close", () => timer.cancel()).end();
  }

  /** Handles the next packet, or reads more input. Returns no promise if it is done, which is the usual case in a burst. */
  #next(handle: Handler): Promise<void> | undefined {
    const frame = this.#frame();
    const turns = this.#turns;
    if (frame === null) return this.#fill(this.#input.length + 1);
    const { size } = frame;
    if (size <= this.#input.length) return handle(this.#take(frame));
    if (size <= LARGE_BYTES || turns === null) return this.#fill(size);
    this.#heardMs = null;
    return this.inTurn(turns("sending"), async () => {
      await this.#fill(size);
      if (!this.scope.isClosed) await handle(this.#take(frame));
    });
  }

  /** Checks the header of the next packet. Returns null if it has not arrived yet. */
  #frame(): Frame | null {
    const frame = frameAt(this.#input, 0);
    if (frame === null) return null;
    const { headBytes, remainingLength, isMalformed } = frame;
    // [MQTT5-1.5.5-1]
    const isPadded = this.version === 5 && headBytes > 2 && this.#input[headBytes - 1] === 0;
    demand(!isMalformed && !isPadded, "malformed", "The length of a packet is invalid.");
    const size = headBytes + remainingLength;
    const sizeMax = this.#turns === null ? CONNECT_BYTES_MAX : this.receivedBytesMax;
    demand(size <= sizeMax, "tooLarge", `A packet exceeds the limit of ${sizeMax} bytes.`);
    return { headBytes, size };
  }

  /** Removes the next packet from the input, and parses it. */
  #take({ headBytes, size }: Frame): Packet {
    const { packets, published } = this.#options.traffic;
    const input = this.#input;
    this.#input = input.subarray(size);
    this.#heardMs = null;
    const packet = this.#parser.parse(input.readUInt8(0), input.subarray(headBytes, size));
    packets.received += 1;
    published.received += Number(packet.kind === "publish");
    // Charge little for a PUBACK, because a subscriber cannot choose how many messages it must acknowledge.
    this.#cost += packet.kind === "puback" ? 0.1 : 1;
    return packet;
  }

  /** Reads until the input has `size` bytes. */
  async #fill(size: number): Promise<void> {
    // Copy into one buffer, because a packet may arrive byte by byte. That also frees the chunk of which the input was a part.
    const input = Buffer.allocUnsafe(size);
    let length = this.#input.copy(input);
    this.#input = Buffer.alloc(0);
    while (length < size) {
      await this.#breathe();
      this.#heardMs ??= this.scope.clock.nowMs();
      const { value: chunk, done } = await this.#chunks.next();
      if (done || this.scope.isClosed) throw ENDED;
      // A large packet may take longer than the keep-alive interval.
      if (this.#turns !== null) this.#heardMs = null;
      this.#options.traffic.bytes.received += chunk.length;
      this.#cost += 0.1 + chunk.length / BYTES_PER_PACKET;
      if (length + chunk.length < size) chunk.copy(input, length);
      else this.#input = length === 0 ? chunk : Buffer.concat([input.subarray(0, length), chunk]);
      length += chunk.length;
    }
  }

  /** Lets other work run, and waits until the client is within its rate limit and has read most of its output. */
  async #breathe(): Promise<void> {
    const cost = this.#cost;
    const { socket } = this.#options;
    this.#cost = 0;
    this.changed();
    await this.spend(cost);
    this.#heardMs ??= this.scope.clock.nowMs();
    await this.until(() => this.backlogBytes < this.receivedBytesMax + UNREAD_BYTES_MAX || socket.destroyed);
  }

  #write(parts: readonly Uint8Array[]): boolean {
    const { socket, traffic } = this.#options;
    const size = parts.reduce((sum, { length }) => sum + length, 0);
    if (size > this.sentBytesMax) return false;
    if (!socket.writable) return true;
    // Send all packets of this tick with one system call.
    if (socket.writableCorked === 0) {
      socket.cork();
      process.nextTick(() => socket.uncork());
    }
    this.#unfinishedWrites += parts.length;
    for (const part of parts) socket.write(part, this.#onWritten);
    traffic.packets.sent += 1;
    traffic.bytes.sent += size;
    return true;
  }

  readonly #onWritten = (): void => {
    if (--this.#unfinishedWrites === 0) this.changed();
  };

  #sendReason({ reason, message }: MqttError): void {
    const cmd: "disconnect" | "connack" = this.#turns ? "disconnect" : "connack";
    const returnCode = RETURN_CODES[reason];
    if (this.version < 5) {
      if (cmd === "connack" && returnCode) this.send({ cmd, sessionPresent: false, returnCode });
      return;
    }
    // "unavailable" is valid only in a CONNACK, and "shuttingDown" only in a DISCONNECT. In the other packet type, send "busy" instead.
    const isAllowed = reason !== (cmd === "connack" ? "shuttingDown" : "unavailable");
    const packet = { cmd, sessionPresent: false, reasonCode: REASON[isAllowed ? reason : "busy"] };
    // [MQTT5-3.14.2-3]
    if (!this.send({ ...packet, properties: { reasonString: message } })) this.send(packet);
  }

  #expectWithin(limitMs: number): void {
    const { clock } = this.scope;
    const check = (): void => {
      const leftMs = this.#heardMs === null ? limitMs : this.#heardMs + limitMs - clock.nowMs();
      if (leftMs > 0) this.#timer.set(leftMs, check);
      else this.close(new MqttError("keepAliveTimeout", "The client has been silent for too long."));
    };
    this.#timer.set(limitMs, check);
  }
}

function toMqttError(error: unknown): MqttError {
  if (error instanceof MqttError) return error;
  return new MqttError(isTrivetError(error) ? "unavailable" : "unspecified", messageOf(error));
}
