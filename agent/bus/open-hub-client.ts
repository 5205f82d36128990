import { createHash } from "node:crypto";
import { connect, type Socket } from "node:net";
import { type IClientOptions, MqttClient } from "mqtt";
import type { Clock } from "../platform/clock.ts";
import type { TlsClient } from "../tls/tls-client.ts";
import { type BusLimits, tcpKeepaliveMs } from "./bus-limits.ts";
import { leaveOutLargePackets } from "./mqtt-frames.ts";
import type { Session } from "./presence.ts";

/** 64 bits: too many to be tried out over a network. */
const CLIENT_DIGITS = 16;
/** What a hub may have handled before it is the others' turn. */
const MESSAGES_AT_ONCE = 64;

/** As whom a hub knows us. */
export interface HubLogin {
  /** Empty: our node id, by which the access list of a site broker can tell what is ours. */
  readonly user: string;
  readonly password: string;
}

/** Begins one connection to a hub, which is not made again when it ends. */
export function openHubClient(options: {
  readonly url: string;
  readonly address: HubAddress;
  readonly login: HubLogin | null;
  readonly nodeId: string;
  readonly session: Session;
  /** Nobody else knows it: see `clientIdOf`. */
  readonly clientSecret: string;
  readonly tls: TlsClient;
  readonly limits: BusLimits;
  readonly clock: Clock;
  readonly will: NonNullable<IClientOptions["will"]>;
}): { readonly socket: Socket; readonly client: MqttClient } {
  const { address, login, nodeId, tls, limits, clock, will } = options;
  const socket = address.isSecure ? tls.connect(address) : connect({ ...address, noDelay: true });
  socket.once("connect", () => socket.setKeepAlive(true, tcpKeepaliveMs(limits)));
  leaveOutLargePackets(socket, limits.packetBytesMax);
  const client = new MqttClient(() => socket, {
    protocolVersion: 4,
    clean: true,
    clientId: clientIdOf(options),
    ...credentialsOf(login, nodeId),
    keepalive: limits.keepaliveS,
    // A ping is due, whatever else was answered: see `HubProbe`.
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
    // It calls back as it would without this: what is not handled yet waits, first here, then at the hub.
    if (messages % MESSAGES_AT_ONCE === 0) clock.defer(done);
    else done();
  };
  return { socket, client };
}

export function credentialsOf(
  login: HubLogin | null,
  nodeId: string,
): { readonly username?: string; readonly password?: string } {
  return login === null ? {} : { username: login.user || nodeId, password: login.password };
}

/**
 * One end of a connection, as both sides name it: a socket that takes IPv6 has other names for IPv4 addresses (RFC 4291, 2.5.5.2). Empty if
 * it is closed.
 */
export function endOf(address: string | undefined, port: number | undefined): string {
  return address === undefined ? "" : `${address.replace("::ffff:", "")} ${port}`;
}

/**
 * Per hub URL and session: a second connection of ours to one broker takes over the first only if it is its successor, and two agents
 * with one identity do not throw each other out for ever. Nor can anybody else, who would have to guess the secret.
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

export interface HubAddress {
  readonly host: string;
  readonly port: number;
  /** It takes TLS. */
  readonly isSecure: boolean;
}

/** Port of each scheme, where the URL names none. */
const PORTS: Readonly<Record<string, number>> = { "mqtt:": 1883, "mqtts:": 8883 };

/** Where an `mqtt://` or `mqtts://` URL leads; null if it is not one that can be linked to. */
export function parseHubUrl(url: string): HubAddress | null {
  if (!URL.canParse(url)) return null;
  const { protocol, hostname, port } = new URL(url);
  const defaultPort = PORTS[protocol];
  if (defaultPort === undefined || hostname === "") return null;
  const host = hostname.replace(/^\[(.*)\]$/, "$1");
  if (host === "0.0.0.0" || host === "::") return null;
  return { host, port: port === "" ? defaultPort : Number(port), isSecure: protocol === "mqtts:" };
}
