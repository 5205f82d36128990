import { once } from "node:events";
import { connect, createServer, type Server, type Socket } from "node:net";
import { MqttPackets, publishedTopic } from "../../harness/mqtt-packets.ts";
import { type Rng, seededRng } from "../../harness/rng.ts";

/** The probability of each fault, for each time that a datagram passes the proxy. */
export interface DatagramFaults {
  readonly loss: number;
  /** A duplicate arrives with its own delay, of up to `DOUBLED_MS_MAX`. */
  readonly doubling: number;
  readonly delay: number;
  /** The minimum delay of every datagram. The default is 0. */
  readonly passMs?: number;
}

const NONE: DatagramFaults = { loss: 0, doubling: 0, delay: 0 };

/** Delays follow a Pareto distribution: half of them are under 4 ms, and one in a hundred is over 200 ms. */
const DELAY_MS_MIN = 2;
const DELAY_TAIL = 1;
const DELAY_MS_MAX = 3_000;
/** Long enough for a duplicate to arrive in a later term. */
const DOUBLED_MS_MAX = 8_000;

/**
 * A proxy between agents and a broker that treats messages to an inbox as a datagram network would: it loses, duplicates, delays and
 * thereby reorders them. Everything else (connecting, subscribing, pings, presence) passes unchanged, because MQTT guarantees its order. A
 * datagram passes twice: to the broker, and from it.
 *
 * The faults are drawn from a seed, separately for each connection and direction. Their timing depends on the machine.
 */
export class MqttProxy {
  readonly counts = { passed: 0, lost: 0, doubled: 0, delayed: 0, overtaken: 0 };
  readonly #server: Server;
  readonly #brokerPort: number;
  readonly #seed: number;
  readonly #sockets = new Set<Socket>();
  readonly #timers = new Set<NodeJS.Timeout>();
  #connections = 0;
  #faults = NONE;

  static async open(options: { readonly brokerPort: number; readonly seed: number }): Promise<MqttProxy> {
    const proxy = new MqttProxy(options.brokerPort, options.seed);
    proxy.#server.listen(0, "127.0.0.1");
    await once(proxy.#server, "listening");
    return proxy;
  }

  private constructor(brokerPort: number, seed: number) {
    this.#brokerPort = brokerPort;
    this.#seed = seed;
    this.#server = createServer({ noDelay: true }, (agent) => this.#accept(agent));
  }

  get url(): string {
    const address = this.#server.address();
    if (address === null || typeof address === "string") throw new Error("The proxy is not listening");
    return `mqtt://127.0.0.1:${address.port}`;
  }

  setFaults(faults: DatagramFaults): void {
    this.#faults = faults;
  }

  async close(): Promise<void> {
    for (const timer of this.#timers) clearTimeout(timer);
    for (const socket of this.#sockets) socket.destroy();
    await new Promise((resolve) => this.#server.close(resolve));
  }

  #accept(agent: Socket): void {
    const broker = connect({ host: "127.0.0.1", port: this.#brokerPort, noDelay: true });
    const seed = this.#seed * 1_000 + 2 * this.#connections++;
    this.#pipe(agent, broker, seededRng(seed));
    this.#pipe(broker, agent, seededRng(seed + 1));
  }

  #pipe(from: Socket, to: Socket, rng: Rng): void {
    const packets = new MqttPackets();
    const direction = new Direction(to);
    this.#sockets.add(from);
    from.on("data", (chunk: Buffer) => {
      for (const packet of packets.push(chunk)) {
        if (publishedTopic(packet)?.includes("/inbox/") === true) this.#passDatagram(packet, direction, rng);
        else to.write(packet);
      }
    });
    from.on("error", () => to.destroy());
    from.on("close", () => {
      this.#sockets.delete(from);
      to.destroy();
    });
  }

  #passDatagram(packet: Buffer, direction: Direction, rng: Rng): void {
    const { loss, doubling, delay, passMs = 0 } = this.#faults;
    if (rng.float() < loss) {
      this.counts.lost++;
      return;
    }
    const isDelayed = rng.float() < delay;
    if (isDelayed) this.counts.delayed++;
    this.#deliver(packet, direction, passMs + (isDelayed ? drawDelayMs(rng) : 0));
    if (rng.float() >= doubling) return;
    this.counts.doubled++;
    this.#deliver(packet, direction, passMs + (rng.float() < 0.5 ? 0 : rng.float() * DOUBLED_MS_MAX));
  }

  #deliver(packet: Buffer, direction: Direction, delayMs: number): void {
    const number = direction.nextNumber++;
    const arrive = (): void => {
      this.counts.passed++;
      if (number < direction.newest) this.counts.overtaken++;
      direction.newest = Math.max(direction.newest, number);
      if (direction.to.writable) direction.to.write(packet);
    };
    if (delayMs === 0) {
      arrive();
      return;
    }
    const timer = setTimeout(() => {
      this.#timers.delete(timer);
      arrive();
    }, delayMs);
    this.#timers.add(timer);
  }
}

/** One direction of one connection. */
class Direction {
  readonly to: Socket;
  nextNumber = 0;
  /** The highest number that has arrived. */
  newest = -1;

  constructor(to: Socket) {
    this.to = to;
  }
}

function drawDelayMs(rng: Rng): number {
  return Math.min(DELAY_MS_MAX, DELAY_MS_MIN / (1 - rng.float()) ** (1 / DELAY_TAIL));
}
