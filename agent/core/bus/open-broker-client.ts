import { createHash } from "node:crypto";
import { connect, type Socket } from "node:net";
import type { IClientOptions } from "mqtt";
import type { Clock } from "../../platform/clock.ts";
import { systemErrorCode } from "../../platform/files/directory.ts";
import { withoutBrackets } from "../../platform/text/text.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import type { TlsClient } from "../tls/tls-client.ts";
import { BrokerClient } from "./broker-client.ts";
import { type BusLimits, tcpKeepaliveMs } from "./bus-limits.ts";
import type { CurrentEpoch } from "./presence.ts";

/** The number of secret hex digits in a client ID. Their 64 bits are too many to guess over a network. */
const CLIENT_DIGITS = 16;

export interface BrokerLogin {
  /** The user name. If it is empty, the node ID is used, so that a broker's ACL can match the user name against this node's topics. */
  readonly user: string;
  readonly password: string;
}

export interface BrokerClientOptions {
  readonly url: string;
  /** Null if the broker needs no credentials. */
  readonly login: BrokerLogin | null;
  readonly nodeId: string;
  readonly epoch: CurrentEpoch;
  /** A secret of this process; see `linkClientId`. */
  readonly clientSecret: string;
  readonly tls: TlsClient;
  readonly limits: BusLimits;
  readonly clock: Clock;
}

/** Opens one connection to a broker, without automatic reconnection. */
export function openBrokerClient(
  options: BrokerClientOptions,
  address: BrokerAddress,
  will: NonNullable<IClientOptions["will"]>,
): { readonly socket: Socket; readonly client: BrokerClient } {
  const { login, nodeId, tls, limits, clock } = options;
  const socket = address.isSecure ? tls.connect(address) : connect({ ...address, noDelay: true });
  socket.once("connect", () => socket.setKeepAlive(true, tcpKeepaliveMs(limits)));
  const client = new BrokerClient(
    socket,
    {
      ...credentials(login, nodeId),
      clientId: linkClientId(options),
      keepalive: limits.keepaliveS,
      // Ping on schedule even if there is other traffic; `BrokerLink` checks delivery at each ping.
      reschedulePings: false,
      connectTimeout: limits.connectTimeoutMs,
      will,
    },
    { clock, packetBytesMax: limits.packetBytesMax, unackedMax: limits.linkUnackedMax },
  );
  return { socket, client };
}

export function credentials(login: BrokerLogin | null, nodeId: string): IClientOptions {
  return login === null ? {} : { username: login.user || nodeId, password: login.password };
}

/**
 * Formats an address and port so that both ends of a connection get the same string. It strips the prefix that an IPv6 socket adds to IPv4
 * addresses (RFC 4291, 2.5.5.2). Returns an empty string if the connection is closed.
 */
export function formatEndpoint(address: string | undefined, port: number | undefined): string {
  return address === undefined ? "" : `${address.replace("::ffff:", "")} ${port}`;
}

/**
 * Returns an MQTT client ID that is unique per process, broker URL and epoch. A broker disconnects a client when another connects with the
 * same ID. So two agents with the same node ID need different client IDs, and `clientSecret` keeps an attacker from guessing the ID.
 */
function linkClientId({ nodeId, url, epoch, clientSecret }: BrokerClientOptions): string {
  const digest = createHash("sha256").update(`${clientSecret} ${epoch.current} ${url}`).digest("hex");
  return `${nodeId}-${digest.slice(0, CLIENT_DIGITS)}`;
}

export interface BrokerAddress {
  readonly host: string;
  readonly port: number;
  readonly isSecure: boolean;
}

const PORTS: Readonly<Record<string, number>> = { "mqtt:": 1883, "mqtts:": 8883 };

/** Parses an `mqtt://` or `mqtts://` URL. Returns null if it is invalid or has a wildcard host. */
export function parseBrokerUrl(url: string): BrokerAddress | null {
  if (!URL.canParse(url)) return null;
  const { protocol, hostname, port } = new URL(url);
  const defaultPort = PORTS[protocol];
  if (defaultPort === undefined || hostname === "") return null;
  const host = withoutBrackets(hostname);
  if (host === "0.0.0.0" || host === "::") return null;
  return { host, port: port === "" ? defaultPort : Number(port), isSecure: protocol === "mqtts:" };
}

/** A connection from this agent to a broker of the bus. */
export interface LinkStatus {
  readonly url: string;
  /** The node that runs the broker; null if no agent runs it, or if the node is not known yet. */
  readonly nodeId: string | null;
  readonly up: boolean;
  /** A human-readable reason why the link is down. Empty if it is up. */
  readonly reason: string;
  /** An error code that says why the link is down, or null if it is up. `unresponsive` means that the broker did not respond in time. */
  readonly code: "unresponsive" | "disconnected" | null;
}

export type LinkFault = Pick<LinkStatus, "code" | "reason">;

export function disconnected(reason: string): LinkFault {
  return { code: "disconnected", reason };
}

export function toLinkFault(error: Error): LinkFault {
  const reason = error.message || String(error);
  // The two timeout errors of the `mqtt` package have no code, so match their messages.
  const isTimeout =
    reason === "connack timeout" ||
    reason === "Keepalive timeout" ||
    systemErrorCode(error) === "ETIMEDOUT" ||
    isTrivetError(error, "timeout");
  return { code: isTimeout ? "unresponsive" : "disconnected", reason };
}
