import type { Duplex } from "node:stream";
import { generate, type Packet, parser } from "mqtt-packet";
import { FrameGuard } from "../../core/bus/mqtt-frames.ts";
import type { Scope, Timeout } from "../../platform/async/scope.ts";
import { nextTurn, pauseAtMost } from "../../platform/clock.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import { demand, MqttError, PACKET_BYTES_MAX, REASON, RETURN_CODES } from "./protocol.ts";

/** The time limit for sending CONNECT, and the most bytes that a client may send before it is accepted. */
const [CONNECT_MS, CONNECT_BYTES_MAX] = [10_000, 16 * 1024];
/** How long a closing connection stays open, so that the client can read the last packet. */
const CLOSE_MS = 1_000;
/** The connection yields to other work, including Raft, after this many packets. */
const PACKETS_AT_ONCE = 64;
/** For the rate limit, this many bytes count as one more packet. */
export const BYTES_PER_PACKET = 512;
/** The connection stops reading while this much output is waiting for the client, because most incoming packets cause more output. */
const UNREAD_BYTES_MAX = 1024 * 1024;
/** The approximate memory overhead of each write that waits in the socket. It is many times the size of a small packet. */
const WRITE_BYTES = 150;

export interface ConnectionOptions {
  /** The connection closes the scope when it ends. */
  readonly scope: Scope;
  readonly socket: Duplex;
  /** Counts packets against the rate limit of the client's address. Returns how many milliseconds the connection must pause. */
  readonly charge: (packets: number) => number;
}

/** Reads and writes the packets of one network connection, and enforces its limits and timeouts. Sessions are handled by `Client`. */
export class Connection {
  /** The protocol level: 4 for MQTT 3.1.1, or 5. */
  version = 4;
  /** The largest packet that the client accepts. */
  packetBytesMax = Infinity;
  /** The reason why the connection ended, once it has. It is null after a DISCONNECT, or if the network failed. */
  error: MqttError | null = null;
  readonly #options: ConnectionOptions;
  readonly #timer: Timeout;
  readonly #waiting = new Set<() => void>();
  #isAccepted = false;
  #unfinishedWrites = 0;
  /** The time of the client's last packet. Null while this agent is handling packets, so that its delays do not count as client silence. */
  #heardMs: number | null;

  constructor(options: ConnectionOptions) {
    const { scope, socket } = options;
    this.#options = options;
    this.#timer = scope.timeout();
    this.#heardMs = scope.clock.nowMs();
    this.#expectWithin(CONNECT_MS);
    socket.on("error", () => undefined).once("close", () => this.changed());
  }

  get signal(): AbortSignal {
    return this.#options.scope.signal;
  }

  /** The memory used by output that the client has not read yet. */
  get backlogBytes(): number {
    return this.#options.socket.writableLength + this.#unfinishedWrites * WRITE_BYTES;
  }

  /** Passes each packet to `handle`, and pauses reading until `handle` has finished. Resolves when the connection has ended. */
  async serve(handle: (packet: Packet) => Promise<void> | undefined): Promise<void> {
    const { socket, scope } = this.#options;
    const [guard, packets] = [new FrameGuard(PACKET_BYTES_MAX), [] as (Packet | Error)[]];
    const reader = parser()
      .on("packet", (packet) => packets.push(packet))
      .on("error", (error) => packets.push(error));
    let unacceptedBytes = 0;
    try {
      for await (const chunk of socket.iterator({ destroyOnReturn: false })) {
        for (let rest = guard.join(chunk); rest.length > 0; ) {
          const taken = guard.take(rest, PACKETS_AT_ONCE);
          demand(taken !== null, "tooLarge", `A packet exceeds the limit of ${PACKET_BYTES_MAX} bytes.`);
          reader.parse(rest.subarray(0, taken));
          rest = rest.subarray(taken);
          let cost = taken / BYTES_PER_PACKET;
          this.#heardMs = packets.length > 0 ? null : this.#heardMs;
          for (const packet of packets.splice(0)) {
            if (scope.isClosed) return;
            if (packet instanceof Error) throw toMqttError(packet);
            // Charge little for a PUBACK, because a subscriber cannot choose how many messages it must acknowledge.
            cost += packet.cmd === "puback" ? 0.1 : 1;
            const pending = handle(packet);
            if (pending) await pending;
          }
          unacceptedBytes += this.#isAccepted ? 0 : taken;
          demand(unacceptedBytes <= CONNECT_BYTES_MAX, "tooLarge", "The CONNECT packet is too large.");
          this.changed();
          await this.spend(cost);
          this.#heardMs ??= scope.clock.nowMs();
          await this.until(() => this.backlogBytes < UNREAD_BYTES_MAX || socket.destroyed);
          if (scope.isClosed) return;
        }
      }
      this.close();
    } catch (error) {
      this.close(socket.destroyed && !(error instanceof MqttError) ? undefined : error);
    }
  }

  /** Call this after a successful CONNACK. From then on, 1.5 keep-alive intervals of silence end the connection [MQTT-3.1.2-24]. */
  accept(keepAliveS: number): void {
    this.#isAccepted = true;
    if (keepAliveS > 0) this.#expectWithin(1_500 * keepAliveS);
    else this.#timer.cancel();
  }

  /** Sends a packet. Returns false, and sends nothing, if the packet is larger than the client accepts [MQTT5-3.1.2-24]. */
  send(packet: Packet): boolean {
    const { socket } = this.#options;
    const bytes = generate(packet, { protocolVersion: this.version });
    if (bytes.length > this.packetBytesMax) return false;
    if (!socket.writable) return true;
    // Send all packets of this tick with one system call.
    if (socket.writableCorked === 0) {
      socket.cork();
      process.nextTick(() => socket.uncork());
    }
    this.#unfinishedWrites++;
    socket.write(bytes, this.#onWritten);
    return true;
  }

  readonly #onWritten = (): void => {
    if (--this.#unfinishedWrites === 0) this.changed();
  };

  /** Resolves once `isMet` returns true or the connection has ended. Call `changed` whenever `isMet` may have become true. */
  async until(isMet: () => boolean): Promise<void> {
    while (!isMet() && !this.signal.aborted) await new Promise<void>((resolve) => this.#waiting.add(resolve));
  }

  changed(): void {
    for (const wake of this.#waiting) wake();
    this.#waiting.clear();
  }

  chargeBytes(bytes: number): void {
    if (bytes > 0) this.#options.charge(bytes / BYTES_PER_PACKET);
  }

  /** Counts packets against the client's rate limit, and resolves when the client may continue. */
  spend(packets: number): Promise<void> {
    const { scope, charge } = this.#options;
    const waitMs = charge(packets);
    return waitMs > 0 ? pauseAtMost(scope.clock, waitMs, scope.signal) : nextTurn(scope.clock);
  }

  /** Ends the connection. If there is an `error`, reports it to the client in as much detail as the client's MQTT version allows. */
  close(error?: unknown): void {
    const { scope, socket } = this.#options;
    if (scope.isClosed) return;
    this.error = error === undefined ? null : toMqttError(error);
    if (this.error !== null) this.#sendReason(this.error);
    void scope.close();
    this.changed();
    const timer = scope.clock.setTimer(CLOSE_MS, () => socket.destroy());
    // Keep reading. Closing a socket that has unread data would reset it, and the client might lose the reason.
    socket
      .once("close", () => timer.cancel())
      .end()
      .resume();
  }

  #sendReason({ reason, message }: MqttError): void {
    const [cmd, returnCode] = [this.#isAccepted ? "disconnect" : "connack", RETURN_CODES[reason]] as const;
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
    const { clock } = this.#options.scope;
    const check = (): void => {
      const leftMs = this.#heardMs === null ? limitMs : this.#heardMs + limitMs - clock.nowMs();
      if (leftMs > 0) this.#timer.set(leftMs, check);
      else this.close(new MqttError("keepAliveTimeout", "The client has been silent for too long."));
    };
    this.#timer.set(limitMs, check);
  }
}

/** Reports a cluster error as "unavailable". Any other unknown error is from the parser, which can throw errors as well as emit them. */
function toMqttError(error: unknown): MqttError {
  if (error instanceof MqttError) return error;
  if (isTrivetError(error)) return new MqttError("unavailable", error.message);
  // [MQTT-3.1.2-2]
  return new MqttError(
    /protocol version/.test(messageOf(error)) ? "unsupportedVersion" : "malformed",
    messageOf(error),
  );
}
