import { EventEmitter, once } from "node:events";
import type { Socket } from "node:net";
import { generate, type IConnectPacket, type ISubscribePacket, type Packet } from "mqtt-packet";
import { decodePublish, PacketReader } from "../../core/bus/mqtt-frames.ts";
import { Scope } from "../../platform/async/scope.ts";
import { type Clock, pause } from "../../platform/clock.ts";
import { TokenBucket } from "../../platform/limits/token-bucket.ts";
import type { Account } from "./account.ts";
import { isTeamTopic } from "./rights.ts";

/** This equals `max_packet_size` in mosquitto.conf. */
export const PACKET_BYTES_MAX = 256 * 1024;
/** Only these topics of a fleet need retained messages. A person or the collector may publish on none of them. */
const RETAINED =
  /^trivet\/1\/fleet\/[^/]+\/(?:desired|revoked|apps|app\/[^/]+|echo\/doctor|site\/[^/]+\/(?:desired|status|online|sealing-keys))$/;
/** A site chooses the last level of these topics, so its account counts them. */
const APP_REPORT = {
  topic: /^trivet\/1\/fleet\/[^/]+\/site\/[^/]+\/app\/[^/]{1,40}$/,
  bytesMax: 32 * 1024,
  costFactor: 100,
};
/** What a packet costs beside its size, in bytes of `Account.traffic`. */
const PACKET_COST = 500;
/** Head office reads these topics of all logins, perhaps over a slow link. So a message on them costs this many times as much. */
const COST_FACTORS = new Map([
  ["status", 100],
  ["online", 100],
  ["echo", 100],
  ["data", 10],
]);
/** The broker checks each message against every subscription with a wildcard. */
const FILTERS = { countMax: 16, bytesMax: 256, wildcardsMax: 4 };
/** All subscriptions share these levels. */
const FLEET_ROOT = /^trivet\/1\/fleet\/(?:[^/]+\/site\/)?/;
/** A site reads 100 packets a second. Frames of tunnels get most of them, and the rest are dropped, so that documents still arrive. */
const FRAMES = { burst: 500, intervalMs: 11, unreadBytesMax: 1024 * 1024 };
/** How long a client may take to read its last packets after the broker has closed the connection. */
const LINGER_MS = 5_000;
const CONNACK = 0x20;
const RETAINED_PUBLISH = 0x31;
const SUBACK = 0x90;

interface User {
  /** The connection ends with its first packet after this Unix time. */
  readonly expiresMs: number;
  /** Null unless the user is a team. */
  readonly app: string | null;
}

/**
 * Passes one client's packets to Mosquitto and back, within the limits of the client's `Account`. It writes each of the client's packets
 * anew, so that Mosquitto cannot understand one differently. It always reads what Mosquitto sends, so that no queue grows there.
 */
export class Relay {
  readonly #clock: Clock;
  readonly #client: Socket;
  readonly #broker: Socket;
  readonly #user: User;
  readonly #frames: TokenBucket;
  readonly #filters = new Set<string>();
  /** Emits each packet of the broker under its first byte. */
  readonly #received = new EventEmitter();
  /** Closes with the connection to the broker. */
  readonly #scope: Scope;
  #wildcards = 0;
  /** Null until the broker has accepted the login. */
  #account: Account | null = null;

  constructor(clock: Clock, client: Socket, broker: Socket, user: User) {
    this.#clock = clock;
    this.#scope = new Scope(clock, () => client.destroy());
    this.#client = client;
    this.#broker = broker;
    this.#user = user;
    this.#frames = new TokenBucket(clock, FRAMES);
    const reader = new PacketReader(PACKET_BYTES_MAX);
    broker.on("data", (chunk: Buffer) => {
      try {
        for (const packet of reader.read(chunk)) if (Buffer.isBuffer(packet)) this.#deliver(packet);
      } catch (error) {
        client.destroy(error as Error);
      }
    });
    broker
      .on("error", () => undefined)
      .once("close", () => {
        void this.#scope.close();
        client.destroySoon();
        clock.setTimer(LINGER_MS, () => client.destroy());
      });
    client.once("close", () => broker.destroySoon());
  }

  /** Resolves with true if the broker accepts the login. `accountOf` is called only then. Rejects if the broker closes the connection. */
  async logIn({ will, ...connect }: IConnectPacket, accountOf: () => Account): Promise<boolean> {
    // A stored session would outlast the connection, and so escape its limits.
    const kept = will &&
      this.#user.app === null && {
        will: { ...will, retain: will.retain === true && RETAINED.test(will.topic) },
      };
    const [, , , code] = await this.#request({ ...connect, ...kept, clean: true }, CONNACK);
    if (code !== 0 || this.#client.destroyed) return false;
    this.#account = accountOf();
    this.#account.add(this.#client);
    return true;
  }

  /** Resolves when the client may send its next packet. Rejects if the connection must end. */
  async send(packet: Packet): Promise<void> {
    const account = this.#account;
    const { signal } = this.#scope;
    if (account === null || this.#isExpired) throw new Error("the login has expired");
    const topic = packet.cmd === "publish" ? packet.topic : "";
    const isAppReport = APP_REPORT.topic.test(topic);
    const factor = isAppReport
      ? APP_REPORT.costFactor
      : (COST_FACTORS.get(topic.split("/").at(-1) ?? "") ?? 1);
    const frames = topic.endsWith("/tunnel-in") ? account.frames.bucketOf(topic) : null;
    // The packet waits before it is sent, or a client could escape its debt by connecting again.
    const waitMs = Math.max(account.traffic.waitMs(), frames?.waitMs() ?? 0);
    if (waitMs > 0) await pause(this.#clock, waitMs, signal);
    account.traffic.take(factor * (PACKET_COST + (packet.length ?? 0)));
    frames?.take(1);
    if (packet.cmd === "subscribe") return this.#subscribe(packet, account);
    if (packet.cmd === "publish" && packet.qos === 2) throw new Error("QoS 2 is not supported");
    if (packet.cmd === "publish") this.#assertOwn("publish", [topic]);
    const mayRetain = isAppReport
      ? (packet.length ?? 0) <= APP_REPORT.bytesMax && account.mayReport(topic)
      : RETAINED.test(topic);
    const allowed = packet.cmd === "publish" ? { ...packet, retain: packet.retain && mayRetain } : packet;
    if (!this.#broker.write(generate(allowed))) await once(this.#broker, "drain", { signal });
  }

  /** A few bytes can ask for megabytes of retained messages, so only one subscription is under way at a time. */
  async #subscribe(packet: ISubscribePacket, account: Account): Promise<void> {
    const filters = packet.subscriptions.map(({ topic }) => topic);
    this.#assertOwn("subscribe", filters);
    const wildcards = filters.filter((filter) => /[+#]/.test(filter));
    // `$share/GROUP/` would let one connection subscribe to the same topic any number of times.
    if (
      filters.length > FILTERS.countMax ||
      wildcards.length > 1 ||
      filters.some((filter) => filter.startsWith("$"))
    )
      throw new Error(
        `a subscription may have ${FILTERS.countMax} topics, only one with a wildcard, and none with a $`,
      );
    this.#wildcards += wildcards.length;
    if (this.#wildcards > FILTERS.wildcardsMax) throw new Error("the connection has too many wildcards");
    for (const filter of filters.filter((each) => !this.#filters.has(each))) {
      const levels = filter.replace(FLEET_ROOT, "/").split("/").length;
      if (Buffer.byteLength(filter) > FILTERS.bytesMax || !account.maySubscribe(this.#client, levels))
        throw new Error("the login has too many subscriptions, or one that is too long");
      this.#filters.add(filter);
    }
    // With QoS 1, the broker would keep each message until the client has acknowledged it.
    await this.#request({ ...packet, subscriptions: filters.map((topic) => ({ topic, qos: 0 })) }, SUBACK);
  }

  #assertOwn(action: "publish" | "subscribe", topics: readonly string[]): void {
    const { app } = this.#user;
    if (app !== null && !topics.every((topic) => isTeamTopic(app, action, topic)))
      throw new Error("a team may use only the topics of its own app");
  }

  async #request(packet: Packet, responseType: number): Promise<Buffer> {
    this.#broker.write(generate(packet));
    const [response] = await once(this.#received, `${responseType}`, { signal: this.#scope.signal });
    return response;
  }

  #deliver(packet: Buffer): void {
    const client = this.#client;
    const account = this.#account;
    if (this.#isExpired) throw new Error("the login has expired");
    if (account?.isOverflowing) throw new Error("the client does not read its messages");
    if (packet[0] === RETAINED_PUBLISH) account?.traffic.take(packet.length);
    const isFrame = decodePublish(packet, PACKET_BYTES_MAX)?.topic.endsWith("/tunnel-in");
    if (isFrame && (client.writableLength > FRAMES.unreadBytesMax || !this.#frames.tryTake())) return;
    if (client.writable) client.write(packet);
    this.#received.emit(`${packet[0]}`, packet);
  }

  get #isExpired(): boolean {
    return this.#clock.wallMs() >= this.#user.expiresMs;
  }
}
