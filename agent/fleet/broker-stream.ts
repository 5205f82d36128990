import { once } from "node:events";
import { request } from "node:http";
import { connect, isIP, type Socket } from "node:net";
import type { Duplex } from "node:stream";
import { connect as connectTls, type TLSSocket } from "node:tls";
import { leaveOutLargePackets } from "../bus/mqtt-frames.ts";
import { messageOf, TrivetError } from "../platform/trivet-error.ts";
import { distrustOf } from "../tls/server-trust.ts";
import { BROKER_PORTS } from "./broker-url.ts";
import { DOCUMENT_BYTES_MAX } from "./document/fleet-document.ts";

/** What comes with a document in its packet: topic and header. */
const HEADER_BYTES = 1_024;
/** For each step: the proxy, TCP, TLS. */
const TIMEOUT_MS = 30_000;
/** Node gives up on each address of a host but the last after 250 ms, which is less than one round trip over a satellite. */
const EACH_ADDRESS = { autoSelectFamilyAttemptTimeout: 5_000 } as const;
const CONNACK = 0x20;
const PORTAL = "check the port, and check for a captive portal";

/** How a site, or its operator, gets to the broker of the fleet. */
export interface BrokerAccess {
  /** `mqtt://`, `mqtts://`, `ws://` or `wss://`, with host and port, and without a login: see `parseBrokerUrl`. */
  readonly broker: string;
  /** Who signs the certificate of the broker, PEM; null: the authorities that Node knows. */
  readonly authorities: string | null;
  /** Shown to the broker, PEM; null: none. */
  readonly certificate: { readonly chain: string; readonly key: string } | null;
  /** `http://[USER:PASSWORD@]HOST:PORT` of a proxy that lets this through (RFC 9110, 9.3.6, CONNECT); null: none. */
  readonly proxy: string | null;
}

/**
 * Connects to the broker, and resolves with what begins a stream of MQTT there, on which packets larger than a document are left out. Call
 * that at once. It may fail at once, so listen for errors in the same step. Rejects as `connectToBroker` does.
 *
 * `onLeftOut` is called for each packet that is too large.
 */
export async function prepareBrokerStream(
  access: BrokerAccess,
  onLeftOut?: () => void,
  signal?: AbortSignal,
): Promise<() => Duplex> {
  const url = new URL(access.broker);
  const webSocket = url.protocol.startsWith("ws") ? await import("./web-socket.ts") : null;
  const socket = await connectToBroker(access, signal);
  return () => {
    const stream = webSocket?.speakWebSocket(socket, url) ?? socket;
    leaveOutLargePackets(stream, DOCUMENT_BYTES_MAX + HEADER_BYTES, onLeftOut);
    stream.once("data", ([type]: Buffer) => {
      if (type !== CONNACK)
        stream.destroy(new TrivetError("broker-unreachable", `the response is not MQTT: ${PORTAL}`));
    });
    return stream;
  };
}

/** A socket to the broker, whose certificate is verified if it has TLS. Rejects with `broker-unreachable`, whose message is the reason. */
export async function connectToBroker(access: BrokerAccess, signal?: AbortSignal): Promise<Socket> {
  const { hostname, port, protocol } = new URL(access.broker);
  const target = { host: hostname.replace(/^\[(.*)\]$/, "$1"), port: Number(port || BROKER_PORTS[protocol]) };
  let socket: Socket | undefined;
  const until = async (pending: Socket, event: string): Promise<void> => {
    socket = pending;
    const late = new Error(
      `timed out after ${TIMEOUT_MS / 1_000} s connecting to ${target.host}:${target.port}`,
    );
    const timer = setTimeout(() => pending.destroy(late), TIMEOUT_MS);
    await once(pending, event, signal && { signal }).finally(() => clearTimeout(timer));
  };
  try {
    const plain =
      access.proxy === null
        ? connect({ ...target, ...EACH_ADDRESS, noDelay: true })
        : await tunnel(access.proxy, target);
    if (plain.connecting) await until(plain, "connect");
    if (protocol !== "mqtts:" && protocol !== "wss:") return plain;
    socket = plain;
    const secured = secure(plain, target, access);
    await until(secured, "secureConnect");
    // The verdict may take a moment. An error in that time would have no listener, and end the agent.
    secured.on("error", () => undefined);
    const distrust = await distrustOf(secured, target.host, access.authorities);
    if (distrust !== null || secured.destroyed)
      throw new Error(distrust ?? "the broker closed the connection");
    return secured;
  } catch (cause) {
    socket?.destroy();
    throw new TrivetError("broker-unreachable", describeLinkFault(cause), { cause });
  }
}

/** Why a connection to the broker or its proxy has failed, as a clause that says where to look. */
export function describeLinkFault(error: unknown): string {
  const { code, hostname } = Object(error);
  const message = messageOf(error);
  if (code === "ENOTFOUND") return `host ${hostname} not found (ENOTFOUND)`;
  if (code === "EAI_AGAIN") return `DNS lookup of ${hostname} failed (EAI_AGAIN): check the network`;
  if (/wrong version number|packet length too long/.test(message))
    return `the response is not TLS: ${PORTAL}`;
  // The package `ws` gives this error no code.
  const [, status] = /^Unexpected server response: (\d+)/.exec(message) ?? [];
  return status === undefined ? message : `a web server responded with HTTP ${status}: ${PORTAL}`;
}

interface Target {
  readonly host: string;
  readonly port: number;
}

function secure(
  socket: Socket,
  { host }: Target,
  { broker, authorities, certificate }: BrokerAccess,
): TLSSocket {
  // AWS IoT Core takes MQTT on port 443 only from who asks for it so.
  const isAws = /^mqtts:.*\.amazonaws\.com(?:\.cn)?:443$/.test(broker);
  return connectTls({
    socket,
    // `distrustOf` decides, before anything is written.
    rejectUnauthorized: false,
    ...(isIP(host) === 0 ? { servername: host } : {}),
    // What a certificate is to be for, if it is an address.
    host,
    ...(authorities === null ? {} : { ca: authorities }),
    ...(certificate === null ? {} : { cert: certificate.chain, key: certificate.key }),
    ...(isAws ? { ALPNProtocols: ["x-amzn-mqtt-ca"] } : {}),
  });
}

/** Through an HTTP proxy, to wherever it lets us. */
function tunnel(proxy: string, { host, port }: Target): Promise<Socket> {
  const { hostname, port: proxyPort, username, password } = new URL(proxy);
  const login = `${decodeURIComponent(username)}:${decodeURIComponent(password)}`;
  const path = `${isIP(host) === 6 ? `[${host}]` : host}:${port}`;
  return new Promise((resolve, reject) => {
    const fail = (why: string): void =>
      reject(new TrivetError("broker-unreachable", `the proxy ${hostname}:${proxyPort || 80} ${why}`));
    const asked = request({
      ...{ method: "CONNECT", host: hostname.replace(/^\[(.*)\]$/, "$1"), port: proxyPort || 80, path },
      ...EACH_ADDRESS,
      timeout: TIMEOUT_MS,
      headers: {
        host: path,
        ...(username && { "proxy-authorization": `Basic ${Buffer.from(login).toString("base64")}` }),
      },
    });
    asked.once("connect", ({ statusCode }, socket, head) => {
      if (statusCode === 200) {
        socket.setTimeout(0);
        if (head.length > 0) socket.unshift(head);
        resolve(socket);
        return;
      }
      socket.destroy();
      fail(`refused to connect to ${path} (HTTP ${statusCode})`);
    });
    asked.once("timeout", () => asked.destroy(new Error(`timed out after ${TIMEOUT_MS / 1_000} s`)));
    asked.once("error", (error) => fail(`is unreachable: ${describeLinkFault(error)}`));
    asked.end();
  });
}
