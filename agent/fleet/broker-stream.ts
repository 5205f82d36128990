import { request } from "node:http";
import { connect, isIP, type Socket } from "node:net";
import type { Duplex } from "node:stream";
import { connect as connectTls } from "node:tls";
import { leaveOutLargePackets } from "../bus/mqtt-frames.ts";
import { TrivetError } from "../platform/trivet-error.ts";
import { BROKER_PORTS } from "./broker-url.ts";
import { DOCUMENT_BYTES_MAX } from "./document/fleet-document.ts";

/** What comes with a document in its packet: topic and header. */
const HEADER_BYTES = 1_024;
const PROXY_TIMEOUT_MS = 30_000;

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
 * What begins a stream of MQTT to the broker, on which packets larger than a document are left out. It may fail at once, so whoever calls that
 * listens for errors in the same step. Rejects with `broker-unreachable` if the proxy does not help.
 *
 * `onLeftOut` is called for each packet that is too large.
 */
export async function prepareBrokerStream(
  access: BrokerAccess,
  onLeftOut?: () => void,
): Promise<() => Duplex> {
  const url = new URL(access.broker);
  const target = {
    host: url.hostname.replace(/^\[(.*)\]$/, "$1"),
    port: Number(url.port || BROKER_PORTS[url.protocol]),
  };
  const webSocket = url.protocol.startsWith("ws") ? await import("./web-socket.ts") : null;
  const tunnelled = access.proxy === null ? null : await tunnel(access.proxy, target);
  return () => {
    const plain = tunnelled ?? connect({ ...target, noDelay: true });
    const isSecure = url.protocol === "mqtts:" || url.protocol === "wss:";
    const socket = isSecure ? secure(plain, target, access) : plain;
    const stream = webSocket?.speakWebSocket(socket, url) ?? socket;
    leaveOutLargePackets(stream, DOCUMENT_BYTES_MAX + HEADER_BYTES, onLeftOut);
    return stream;
  };
}

interface Target {
  readonly host: string;
  readonly port: number;
}

function secure(
  socket: Socket,
  { host }: Target,
  { broker, authorities, certificate }: BrokerAccess,
): Socket {
  // AWS IoT Core takes MQTT on port 443 only from who asks for it so.
  const isAws = /^mqtts:.*\.amazonaws\.com(?:\.cn)?:443$/.test(broker);
  return connectTls({
    socket,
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
      reject(new TrivetError("broker-unreachable", `The proxy ${hostname}:${proxyPort || 80} ${why}.`));
    const asked = request({
      ...{ method: "CONNECT", host: hostname.replace(/^\[(.*)\]$/, "$1"), port: proxyPort || 80, path },
      timeout: PROXY_TIMEOUT_MS,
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
      fail(`does not let this through to ${path} (status ${statusCode})`);
    });
    asked.once("timeout", () => asked.destroy(new Error(`nothing for ${PROXY_TIMEOUT_MS / 1_000} s`)));
    asked.once("error", ({ message }) => fail(`does not answer: ${message}`));
    asked.end();
  });
}
