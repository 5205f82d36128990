import { type EventEmitter, once } from "node:events";
import { type ClientRequest, type OutgoingHttpHeaders, request } from "node:http";
import { connect, isIP, type Socket } from "node:net";
import type { Duplex } from "node:stream";
import { connect as connectTls, type TLSSocket } from "node:tls";
import { urlToHttpOptions } from "node:url";
import { PORTAL } from "../../core/bus/mqtt-frames.ts";
import { whyUntrusted } from "../../core/tls/server-trust.ts";
import { fieldsOf } from "../../platform/encoding/codec.ts";
import { withoutBrackets } from "../../platform/text/text.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { BROKER_PORTS } from "./broker-url.ts";

/** The allowance for the topic and the MQTT header in a packet. */
export const HEADER_BYTES = 1_024;
/** Cloud brokers accept at most this many topics per SUBSCRIBE packet. */
export const TOPICS_PER_PACKET = 8;
/** The timeout for each connection step: proxy, TCP and TLS. */
const TIMEOUT_MS = 30_000;
/** Raises Node's default of 250 ms per address of a host, because one round trip over a satellite link takes longer than that. */
const EACH_ADDRESS = { autoSelectFamilyAttemptTimeout: 5_000 } as const;

/** How a site or an operator connects to the fleet's broker. */
export interface BrokerAccess {
  /** An `mqtt://`, `mqtts://`, `ws://` or `wss://` URL with host and port, and without credentials. See `parseBrokerUrl`. */
  readonly broker: string;
  /** The CA certificates for the broker in PEM, or null for Node's built-in ones. */
  readonly authorities: string | null;
  /** The client certificate in PEM, or null for none. */
  readonly certificate: { readonly chain: string; readonly key: string } | null;
  /** The URL of an HTTP CONNECT proxy (RFC 9110, 9.3.6), `http://[USER:PASSWORD@]HOST:PORT`, or null for none. */
  readonly proxy: string | null;
}

/**
 * Connects to the broker and resolves with a function that opens the MQTT stream. Call that function immediately, and attach an error
 * listener in the same tick, since the stream may fail right away. Rejects as `connectToBroker` does.
 */
export async function prepareBrokerStream(access: BrokerAccess, signal?: AbortSignal): Promise<() => Duplex> {
  const url = new URL(access.broker);
  const webSocket = url.protocol.startsWith("ws") ? await import("./web-socket.ts") : null;
  const socket = await connectToBroker(access, signal);
  return () => webSocket?.openWebSocketStream(socket, url) ?? socket;
}

/** Connects to a broker or a web server, and verifies its certificate. Rejects with `broker-unreachable`, whose message is the reason. */
export async function connectToBroker(access: BrokerAccess, signal?: AbortSignal): Promise<Socket> {
  const { hostname, port, protocol } = new URL(access.broker);
  const target = {
    host: withoutBrackets(hostname),
    port: Number(port || BROKER_PORTS[protocol.replace("http", "ws")]),
  };
  let socket: Socket | undefined;
  try {
    socket =
      access.proxy === null
        ? connect({ ...target, ...EACH_ADDRESS, noDelay: true })
        : await tunnel(access.proxy, target, signal);
    // A server can reset the connection at any time. An error without a listener would crash the agent.
    socket.on("error", () => undefined);
    if (socket.connecting) await until(socket, "connect", target, signal);
    if (!["mqtts:", "wss:", "https:"].includes(protocol)) return socket;
    const secured = secure(socket, target, access).on("error", () => undefined);
    socket = secured;
    await until(secured, "secureConnect", target, signal);
    const distrust = await whyUntrusted(secured, target.host, access.authorities);
    if (distrust !== null || secured.destroyed)
      throw new Error(distrust ?? "the server closed the connection");
    return secured;
  } catch (cause) {
    socket?.destroy();
    throw new TrivetError("broker-unreachable", describeLinkFault(cause), { cause });
  }
}

/** Connects to a web server as `connectToBroker` does, and starts a request. The caller must end it, and give it a deadline. */
export async function startRequest(
  url: URL,
  route: Pick<BrokerAccess, "proxy" | "authorities">,
  { method, headers, signal }: { method: string; headers: OutgoingHttpHeaders; signal: AbortSignal },
): Promise<ClientRequest> {
  // This throws for a malformed login, so it must come before there is a connection to leave open.
  const options = urlToHttpOptions(url);
  const socket = await connectToBroker({ ...route, broker: url.origin, certificate: null }, signal);
  return request({
    ...options,
    method,
    signal,
    // The socket already has TLS if the URL asks for it.
    protocol: "http:",
    createConnection: () => socket,
    // Without an agent, Node would append port 80 to the host, even for HTTPS. S3 signatures cover this header.
    headers: { ...headers, host: url.host },
  });
}

/** Describes why a connection to the broker or proxy failed, as a clause with a troubleshooting hint. */
export function describeLinkFault(error: unknown): string {
  const { code, hostname } = fieldsOf(error);
  const message = messageOf(error);
  if (code === "ENOTFOUND") return `host ${hostname} not found (ENOTFOUND)`;
  if (code === "EAI_AGAIN") return `DNS lookup of ${hostname} failed (EAI_AGAIN): check the network`;
  if (/wrong version number|packet length too long/.test(message))
    return `the response is not TLS: ${PORTAL}`;
  // Match the message text, because the `ws` package sets no code on this error.
  const [, status] = /^Unexpected server response: (\d+)/.exec(message) ?? [];
  return status === undefined ? message : `a web server responded with HTTP ${status}: ${PORTAL}`;
}

export function inParts<T>(all: readonly T[], size: number): readonly (readonly T[])[] {
  return Array.from({ length: Math.ceil(all.length / size) }, (_, nth) =>
    all.slice(nth * size, (nth + 1) * size),
  );
}

interface Target {
  readonly host: string;
  readonly port: number;
}

/** Waits for one connection step. The deadline is absolute, because a server could defeat an idle timeout by sending a byte now and then. */
function until(pending: EventEmitter, event: string, { host, port }: Target, signal?: AbortSignal) {
  const late = new Error(`timed out after ${TIMEOUT_MS / 1_000} s connecting to ${host}:${port}`);
  const timer = setTimeout(() => pending.emit("error", late), TIMEOUT_MS);
  return once(pending, event, signal && { signal }).finally(() => clearTimeout(timer));
}

function secure(socket: Socket, { host }: Target, { authorities, certificate }: BrokerAccess): TLSSocket {
  return connectTls({
    socket,
    // `whyUntrusted` verifies the certificate before any data is sent.
    rejectUnauthorized: false,
    ...(isIP(host) === 0 ? { servername: host } : {}),
    // For an IP address there is no `servername`, so the certificate is checked against `host`.
    host,
    ...(authorities === null ? {} : { ca: authorities }),
    ...(certificate === null ? {} : { cert: certificate.chain, key: certificate.key }),
  });
}

async function tunnel(proxy: string, target: Target, signal?: AbortSignal): Promise<Socket> {
  const { host, port } = target;
  const { hostname, port: proxyPort, username, password } = new URL(proxy);
  const login = `${decodeURIComponent(username)}:${decodeURIComponent(password)}`;
  const path = `${isIP(host) === 6 ? `[${host}]` : host}:${port}`;
  const failure = (why: string): Error => new Error(`the proxy ${hostname}:${proxyPort || 80} ${why}`);
  const sent = request({
    method: "CONNECT",
    host: withoutBrackets(hostname),
    port: proxyPort || 80,
    path,
    ...EACH_ADDRESS,
    headers: {
      host: path,
      ...(username && { "proxy-authorization": `Basic ${Buffer.from(login).toString("base64")}` }),
    },
  });
  sent.on("error", () => undefined).end();
  const [{ statusCode }, socket, head] = await until(sent, "connect", target, signal).catch(
    (error: unknown) => {
      sent.destroy();
      throw failure(`is unreachable: ${describeLinkFault(error)}`);
    },
  );
  if (statusCode !== 200) {
    socket.destroy();
    throw failure(`refused to connect to ${path} (HTTP ${statusCode})`);
  }
  socket.setTimeout(0);
  if (head.length > 0) socket.unshift(head);
  return socket;
}
