import { connect, type Socket } from "node:net";
import {
  generate,
  type IConnectPacket,
  type IPublishPacket,
  type ISubscription,
  type Packet,
  parser,
} from "mqtt-packet";
import { DEADLINE_MS, until } from "../until.ts";

export interface Place {
  readonly port: number;
  readonly host?: string;
  readonly localAddress?: string;
}

let connections = 0;

/** An MQTT client that sends exactly the packets that a test gives it, and acknowledges nothing by itself. */
export class RawClient {
  readonly socket: Socket;
  readonly #version: 4 | 5;
  readonly #inbox: Packet[] = [];
  #isClosed = false;

  /** Resolves with the client and the server's first packet, which is null if the server has just closed the connection. */
  static async connect(
    place: Place,
    options: Partial<IConnectPacket> = {},
  ): Promise<readonly [RawClient, Packet | null]> {
    const client = new RawClient(place, options.protocolVersion === 5 ? 5 : 4);
    client.send({
      cmd: "connect",
      clientId: `client-${connections}`,
      protocolVersion: 4,
      keepalive: 0,
      ...options,
    });
    return [client, await client.next()];
  }

  /** Each client has its own loopback address, because the limits apply per address. */
  constructor({ port, host = "127.0.0.1", localAddress }: Place, version: 4 | 5 = 4) {
    connections += 1;
    this.#version = version;
    const reader = parser({ protocolVersion: version }).on("packet", (packet) => this.#inbox.push(packet));
    this.socket = connect({
      port,
      host,
      noDelay: true,
      localAddress: localAddress ?? `127.1.${(connections >> 7) & 255}.${1 + (connections & 127)}`,
    })
      .on("data", (chunk) => reader.parse(chunk))
      .on("error", () => undefined)
      .on("close", () => {
        this.#isClosed = true;
      })
      .unref();
  }

  /** The number of packets that `next` has not returned yet. */
  get waiting(): number {
    return this.#inbox.length;
  }

  send(...packets: readonly Packet[]): void {
    this.socket.write(
      Buffer.concat(packets.map((packet) => generate(packet, { protocolVersion: this.#version }))),
    );
  }

  /** Resolves with the next packet, or with null once the connection is closed. */
  async next(): Promise<Packet | null> {
    const [packet] = await until("a packet", DEADLINE_MS, async () =>
      this.#inbox.length > 0 || this.#isClosed ? [this.#inbox.shift()] : null,
    );
    return packet ?? null;
  }

  request(packet: Packet): Promise<Packet | null> {
    this.send(packet);
    return this.next();
  }

  publish(
    topic: string,
    payload: string | Buffer,
    options: Partial<IPublishPacket> = {},
  ): Promise<Packet | null> {
    return this.request(publishOf(topic, payload, options));
  }

  subscribe(topic: string, options: Partial<ISubscription> = {}): Promise<Packet | null> {
    return this.request({ cmd: "subscribe", messageId: 1, subscriptions: [{ topic, qos: 1, ...options }] });
  }

  /** Acknowledges the next `count` messages, and resolves with them as `topic=payload`. */
  async receive(count = 1): Promise<readonly string[]> {
    const found: string[] = [];
    while (found.length < count) {
      const packet = await this.next();
      if (packet?.cmd !== "publish")
        throw new Error(`after ${found.length} messages: ${JSON.stringify(packet)}`);
      if (packet.qos > 0) this.send({ cmd: "puback", messageId: packet.messageId ?? 0 });
      found.push(`${packet.topic}=${packet.payload}`);
    }
    return found;
  }

  async disconnect(): Promise<void> {
    this.send({ cmd: "disconnect" });
    while ((await this.next()) !== null);
  }
}

export function publishOf(
  topic: string,
  payload: string | Buffer,
  options: Partial<IPublishPacket> = {},
): IPublishPacket {
  return { cmd: "publish", topic, payload, qos: 1, messageId: 1, dup: false, retain: false, ...options };
}
