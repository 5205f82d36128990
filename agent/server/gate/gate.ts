import { connect, type Socket } from "node:net";
import { type SecureContext, TLSSocket } from "node:tls";
import { generate, type IConnectPacket, type Packet, parser } from "mqtt-packet";
import { FrameGuard } from "../../core/bus/mqtt-frames.ts";
import type { Context } from "../../platform/async/context.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { RateLimiter } from "../../platform/limits/rate-limiter.ts";
import { Account } from "./account.ts";
import { PACKET_BYTES_MAX, Relay } from "./relay.ts";
import { parseUser } from "./user-name.ts";

const CONNECT_BYTES_MAX = 2_048;
/**
 * Connections that have not logged in yet. Each can make OpenSSL take 200 KiB, by announcing a large handshake. Many shops may share an
 * address, so the oldest gives way, wherever it comes from.
 */
const STRANGERS = { countMax: 700, timeoutMs: 30_000 };
/** This stays below the number of connections that Mosquitto's socket can queue. */
const LOGINS_AT_ONCE = 32;
/** Return codes of CONNACK (MQTT 3.1.1, 3.2.2.3). */
const UNSUPPORTED_VERSION = 1;
const NOT_AUTHORIZED = 5;

interface GateOptions extends Pick<Context, "clock" | "logger"> {
  readonly tls: SecureContext;
  /** The path of Mosquitto's Unix socket. */
  readonly brokerPath: string;
}

/**
 * Stands between the internet and the fleet's Mosquitto. Mosquitto decides who may log in and use which topic, but it has only one limit on
 * memory for all clients. Any login could use that up with retained messages, subscriptions or unread messages, and a stranger could with
 * the first four bytes of a packet. The gate gives each login a share, and shows Mosquitto nothing of a stranger but one small CONNECT.
 */
export class Gate {
  readonly #options: GateOptions;
  /** Oldest first. */
  readonly #strangers = new Set<Socket>();
  readonly #accounts = new Map<string, Account>();
  readonly #logins = new Semaphore(LOGINS_AT_ONCE);
  readonly #warnings: RateLimiter;

  constructor(options: GateOptions) {
    this.#options = options;
    this.#warnings = new RateLimiter(options.clock, { burst: 10, intervalMs: 6_000 });
  }

  /** Serves a new TCP connection until it ends. Never rejects. */
  async serve(socket: Socket): Promise<void> {
    const { tls, clock, logger } = this.#options;
    const address = socket.remoteAddress;
    const client = new TLSSocket(socket, { isServer: true, secureContext: tls }).on("error", () => undefined);
    // A client could otherwise keep its connection from ever being written to.
    client.disableRenegotiation();
    const [oldest] = this.#strangers;
    if (oldest && this.#strangers.size >= STRANGERS.countMax && this.#strangers.delete(oldest))
      oldest.destroy();
    this.#strangers.add(client);
    const deadline = clock.setTimer(STRANGERS.timeoutMs, () => client.destroy());
    const endLogin = (): void => {
      deadline.cancel();
      this.#strangers.delete(client);
    };
    let relay: Relay | null = null;
    let user: string | undefined;
    try {
      for await (const packet of readPackets(client)) {
        if (relay !== null) await relay.send(packet);
        else if (packet.cmd !== "connect") throw new Error("the first packet must be CONNECT");
        else {
          relay = await this.#logins.run(() => this.#logIn(client, packet));
          if (relay === null) {
            // This waits for the client, so it must not hold up other logins.
            await new Promise((resolve) => client.end(() => resolve(null)));
            throw new Error(`the login as ${packet.username} was refused`);
          }
          user = packet.username;
          endLogin();
        }
      }
    } catch (reason) {
      if (this.#warnings.allows(user ?? ""))
        logger.log("info", "A connection has failed.", { address, user, reason });
    } finally {
      endLogin();
      client.destroy();
    }
  }

  /** Resolves with null if it has written a refusal to the client. */
  async #logIn(client: Socket, packet: IConnectPacket): Promise<Relay | null> {
    const { clock, brokerPath } = this.#options;
    const { account: name, expiresMs, app } = parseUser(packet.username ?? "");
    const refusal =
      packet.protocolVersion !== 4
        ? UNSUPPORTED_VERSION
        : expiresMs <= clock.wallMs()
          ? NOT_AUTHORIZED
          : null;
    if (refusal !== null)
      client.write(generate({ cmd: "connack", returnCode: refusal, sessionPresent: false }));
    else if (!client.destroyed) {
      const relay = new Relay(clock, client, connect(brokerPath), { expiresMs, app });
      if (await relay.logIn(packet, () => this.#accountOf(name))) return relay;
    }
    return null;
  }

  #accountOf(name: string): Account {
    const account = this.#accounts.get(name) ?? new Account(this.#options.clock);
    this.#accounts.set(name, account);
    return account;
  }
}

/** Yields the client's packets. Throws at one that is malformed or too large, before it has taken any memory. */
async function* readPackets(client: Socket): AsyncGenerator<Packet> {
  const packets: Packet[] = [];
  const reader = parser();
  reader.on("packet", (packet) => packets.push(packet));
  let guard = new FrameGuard(CONNECT_BYTES_MAX);
  let isFirst = true;
  for await (const chunk of client.iterator({ destroyOnReturn: false })) {
    for (let bytes = guard.join(chunk); bytes.length > 0;) {
      const taken = guard.take(bytes, guard.isBetweenPackets ? 1 : 0);
      if (taken === null) throw new Error("a packet is too large");
      // The parser throws, because nobody listens for its errors.
      reader.parse(bytes.subarray(0, taken));
      bytes = bytes.subarray(taken);
      if (isFirst && packets.length > 0) {
        guard = new FrameGuard(PACKET_BYTES_MAX);
        isFirst = false;
      }
      yield* packets.splice(0);
    }
  }
}
