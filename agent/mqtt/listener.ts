import { createServer as createHttpServer, type IncomingMessage } from "node:http";
import { createServer, type Socket } from "node:net";
import type { Duplex } from "node:stream";
import { ClientLimiter } from "../bus/broker/client-limiter.ts";
import type { Context } from "../platform/async/context.ts";
import { type ListenAddress, listenOn } from "../platform/listen.ts";
import { RateLimiter } from "../platform/rate-limiter.ts";
import type { CertificatePair } from "../tls/sign-certificate.ts";
import { createTlsAcceptor } from "../tls/tls-acceptor.ts";
import { PACKET_BYTES_MAX } from "./protocol.ts";

const LIMITS = {
  brokerConnectionsMax: 2_000,
  brokerConnectionsPerAddressMax: 200,
  brokerPacketsPerSecondMax: 2_000,
};
/** The first byte of a CONNECT packet and of a TLS handshake. A connection that starts with any other byte is treated as HTTP. */
const [MQTT_BYTE, TLS_BYTE] = [0x10, 0x16];
const HANDSHAKE_MS = 10_000;
/** TCP keep-alive detects dead clients that have turned off MQTT's own keep-alive. */
const TCP_KEEPALIVE_MS = 300_000;
/** The limits on WebSocket frames that the MQTT rate limit does not see: the parts of one message, and frames without data. */
const MESSAGE_PARTS = { maxFragments: 128, maxBufferedChunks: 2_048 };
const EMPTY_FRAMES = { burst: 100, intervalMs: 100 };

interface ListenerOptions extends Pick<Context, "scope" | "clock" | "logger"> {
  readonly listen: ListenAddress;
  /** Null if this agent has no certificate, and so no TLS. */
  readonly certificate: (() => Promise<CertificatePair>) | null;
  /** The origins of the web pages that may connect. */
  readonly origins: readonly string[];
  /** Called with the MQTT byte stream of each new connection. See `ConnectionOptions` for `charge`. */
  readonly accept: (stream: Duplex, address: string, charge: (packets: number) => number) => void;
}

/** Serves MQTT over TCP, TLS, WebSocket and secure WebSocket on one port, and resolves with that port. Rejects as `listenOn` does. */
export async function listenForDevices(options: ListenerOptions): Promise<number> {
  const { listen, certificate, scope, clock } = options;
  const limiter = new ClientLimiter(LIMITS, clock);
  const sockets = new Set<Socket>();
  const tls =
    certificate && (await createTlsAcceptor(options, certificate, (socket) => route(socket, false)));

  const route = (socket: Socket, mayStartTls: boolean): void => {
    const address = socket.remoteAddress ?? "";
    const timer = clock.setTimer(HANDSHAKE_MS, () => socket.destroy());
    const accept = (stream: Duplex): void => {
      timer.cancel();
      options.accept(stream, address.replace(/^::ffff:/, ""), (packets) => limiter.spend(address, packets));
    };
    socket.on("error", () => socket.destroy()).once("close", () => timer.cancel());
    socket.once("data", (first: Buffer) => {
      socket.pause().unshift(first);
      if (first[0] === MQTT_BYTE) accept(socket);
      else if (first[0] !== TLS_BYTE) upgrade(socket, options, accept);
      else if (!tls || !mayStartTls) socket.destroy();
      else {
        timer.cancel();
        tls(socket);
      }
    });
  };

  const server = createServer(
    { noDelay: true, keepAlive: true, keepAliveInitialDelay: TCP_KEEPALIVE_MS },
    (socket) => {
      if (!limiter.admit(socket)) return;
      sockets.add(socket.once("close", () => sockets.delete(socket)));
      route(socket, true);
    },
  );
  scope.defer(() => {
    server.close();
    for (const socket of sockets) socket.destroy();
  });
  return listenOn(server, listen, "--device-mqtt");
}

/** Runs the WebSocket handshake (MQTT 3.1.1, 6). */
function upgrade(
  socket: Socket,
  { origins, clock }: ListenerOptions,
  accept: (stream: Duplex) => void,
): void {
  const onUpgrade = async (request: IncomingMessage, head: Buffer): Promise<void> => {
    // Check the origin, because a browser lets any page open a WebSocket, even to loopback, where no token is needed. Clients other than
    // browsers send either no origin or this listener's own address.
    const { origin, host } = request.headers;
    const isOwn =
      /^[\d.]+:\d+$/.test(`${host}`) && /^https?:/.test(`${origin}`) && `${origin}`.endsWith(`//${host}`);
    if (origin !== undefined && !isOwn && !origins.includes(origin)) return void socket.end(FOREIGN_ORIGIN);
    const { createWebSocketStream, WebSocketServer } = await import("ws");
    const handleProtocols = (offered: Set<string>) =>
      ["mqtt", "mqttv3.1"].find((name) => offered.has(name)) ?? false;
    const server = new WebSocketServer({
      noServer: true,
      clientTracking: false,
      autoPong: false,
      maxPayload: 2 * PACKET_BYTES_MAX,
      ...MESSAGE_PARTS,
      handleProtocols,
    });
    server.handleUpgrade(request, socket, head, (webSocket) => {
      // Skip the pong if output is pending, so that pongs cannot pile up. Reject text frames, since MQTT uses only binary [MQTT-6.0.0-1].
      webSocket.on("ping", (data) => webSocket.bufferedAmount === 0 && webSocket.pong(data));
      webSocket.on("message", (_, isBinary) => isBinary || webSocket.terminate());
      const emptyFrames = new RateLimiter(clock, EMPTY_FRAMES);
      const onEmpty = () => emptyFrames.allows("") || webSocket.terminate();
      webSocket.on("ping", onEmpty).on("pong", onEmpty);
      webSocket.on("message", (data: Buffer) => data.length > 0 || onEmpty());
      accept(createWebSocketStream(webSocket));
    });
  };
  createHttpServer((_, response) =>
    response.writeHead(426, { connection: "close" }).end("This port serves MQTT.\n"),
  )
    .on("upgrade", (request, _, head) => onUpgrade(request, head).catch(() => socket.destroy()))
    .emit("connection", socket);
  socket.resume();
}

const FOREIGN_ORIGIN =
  "HTTP/1.1 403 Forbidden\r\nconnection: close\r\n\r\nAllow this page's origin with --http-origin.\n";
