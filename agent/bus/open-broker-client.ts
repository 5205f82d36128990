import { createHash } from "node:crypto";
import { connect, type Socket } from "node:net";
import { type IClientOptions, MqttClient } from "mqtt";
import type { Clock } from "../platform/clock.ts";
import type { TlsClient } from "../tls/tls-client.ts";
import { type BusLimits, tcpKeepaliveMs } from "./bus-limits.ts";
import { dropLargePackets } from "./mqtt-frames.ts";
import type { Session } from "./presence.ts";

/** 64 bits are too many to guess over a network. */
const CLIENT_DIGITS = 16;
/** The number of messages that a link may process before it yields to other work. */
const MESSAGES_AT_ONCE = 64;

/** The credentials for a broker. */
export interface BrokerLogin {
  /** If empty, the node ID is used, so that a site broker's ACL can match this node's topics. */
  readonly user: string;
  readonly password: string;
}

/** Opens one connection to a broker, without automatic reconnection. */
export function openBrokerClient(options: {
  readonly url: string;
  readonly address: BrokerAddress;
  readonly login: BrokerLogin | null;
  readonly nodeId: string;
  readonly session: Session;
  /** A secret of this process; see `clientIdOf`. */
  readonly clientSecret: string;
  readonly tls: TlsClient;
  readonly limits: BusLimits;
  readonly clock: Clock;
  readonly will: NonNullable<IClientOptions["will"]>;
}): { readonly socket: Socket; readonly client: MqttClient } {
  const { address, login, nodeId, tls, limits, clock, will } = options;
  const socket = address.isSecure ? tls.connect(address) : connect({ ...address, noDelay: true });
  socket.once("connect", () => socket.setKeepAlive(true, tcpKeepaliveMs(limits)));
  dropLargePackets(socket, limits.packetBytesMax);
  const client = new MqttClient(() => socket, {
    protocolVersion: 4,
    clean: true,
    clientId: clientIdOf(options),
    ...credentialsOf(login, nodeId),
    keepalive: limits.keepaliveS,
    // Ping on schedule even if there is other traffic; see `DeliveryProbe`.
    reschedulePings: false,
    reconnectPeriod: 0,
    connectTimeout: limits.connectTimeoutMs,
    queueQoSZero: false,
    resubscribe: false,
    timerVariant: "native",
    will,
  });
  let messages = 0;
  client.handleMessage = (_packet, done) => {
    messages += 1;
    // Deferring the callback applies backpressure: unhandled messages queue up here first, and then at the broker.
    if (messages % MESSAGES_AT_ONCE === 0) clock.defer(done);
    else done();
  };
  return { socket, client };
}

export function credentialsOf(
  login: BrokerLogin | null,
  nodeId: string,
): { readonly username?: string; readonly password?: string } {
  return login === null ? {} : { username: login.user || nodeId, password: login.password };
}

/**
 * Formats one end of a connection identically on both sides, although an IPv6 socket prefixes IPv4 addresses (RFC 4291, 2.5.5.2). Returns
 * an empty string if the connection is closed.
 */
export function endOf(address: string | undefined, port: number | undefined): string {
  return address === undefined ? "" : `${address.replace("::ffff:", "")} ${port}`;
}

/**
 * The client ID is unique per broker URL and session. A connection therefore replaces only its own predecessor, and two agents with one
 * identity do not keep disconnecting each other. An attacker would have to guess the secret to take over the connection.
 */
function clientIdOf({
  nodeId,
  url,
  session,
  clientSecret,
}: {
  readonly nodeId: string;
  readonly url: string;
  readonly session: Session;
  readonly clientSecret: string;
}): string {
  const digest = createHash("sha256").update(`${clientSecret} ${session.current} ${url}`).digest("hex");
  return `${nodeId}-${digest.slice(0, CLIENT_DIGITS)}`;
}

export interface BrokerAddress {
  readonly host: string;
  readonly port: number;
  /** True if the broker uses TLS. */
  readonly isSecure: boolean;
}

/** The default port of each scheme. */
const PORTS: Readonly<Record<string, number>> = { "mqtt:": 1883, "mqtts:": 8883 };

/** Parses an `mqtt://` or `mqtts://` URL. Returns null if it is invalid or has a wildcard host. */
export function parseBrokerUrl(url: string): BrokerAddress | null {
  if (!URL.canParse(url)) return null;
  const { protocol, hostname, port } = new URL(url);
  const defaultPort = PORTS[protocol];
  if (defaultPort === undefined || hostname === "") return null;
  const host = hostname.replace(/^\[(.*)\]$/, "$1");
  if (host === "0.0.0.0" || host === "::") return null;
  return { host, port: port === "" ? defaultPort : Number(port), isSecure: protocol === "mqtts:" };
}
