import { createServer as createHttpServer, type IncomingMessage } from "node:http";
import { createServer, type Socket } from "node:net";
import type { Duplex } from "node:stream";
import type { WebSocket } from "ws";
import { ClientLimiter } from "../../core/bus/broker/client-limiter.ts";
import type { Settings } from "../../core/config/settings.ts";
import type { CertificatePair } from "../../core/tls/sign-certificate.ts";
import { createTlsAcceptor } from "../../core/tls/tls-acceptor.ts";
import type { Context } from "../../platform/async/context.ts";
import { pause } from "../../platform/clock.ts";
import { type ListenAddress, listenOn } from "../../platform/listen.ts";
import { BYTES_PER_PACKET, type Connection, type ConnectionOptions } from "./connection.ts";
import { LARGE_BYTES } from "./protocol.ts";

/** These count only the connections that have not logged in yet, so that strangers cannot push a client out. `Quotas` counts the others. */
const STRANGERS = { brokerConnectionsMax: 2_000, brokerConnectionsPerAddressMax: 200 };
/** The header of a masked ping or pong (RFC 6455, 5.2). */
const CONTROL_HEADER_BYTES = 6;
/** The first byte of a CONNECT packet and of a TLS handshake. A connection that starts with any other byte is treated as HTTP. */
const MQTT_BYTE = 0x10;
const TLS_BYTE = 0x16;
const HANDSHAKE_MS = 10_000;
/** TCP keep-alive detects dead clients that have turned off MQTT's own keep-alive. */
const TCP_KEEPALIVE_MS = 300_000;
/** A WebSocket frame may arrive in TCP segments of this size on average, but not in smaller ones, because each takes memory. */
const FRAME_PIECE_BYTES = 256;

type Charge = ConnectionOptions["charge"];

/** A new connection. `socket` is its MQTT byte stream. */
export interface Arrival extends Pick<ConnectionOptions, "socket" | "charge" | "onAccepted"> {
  readonly address: string;
}

interface ListenerOptions extends Pick<Context, "scope" | "clock" | "logger"> {
  readonly listen: ListenAddress;
  readonly certificates: () => Promise<readonly CertificatePair[]>;
  readonly settings: Pick<Settings, "httpOrigins" | "devicePacketBytes" | "devicePacketsPerS">;
  readonly accept: (arrival: Arrival) => Connection;
}

/** Serves MQTT over TCP, TLS, WebSocket and secure WebSocket on one port, and resolves with that port. Rejects as `listenOn` does. */
export async function listenForDevices(options: ListenerOptions): Promise<number> {
  const { listen, certificates, settings, scope, clock } = options;
  const limiter = new ClientLimiter(
    { ...STRANGERS, brokerPacketsPerSecondMax: settings.devicePacketsPerS },
    clock,
  );
  const sockets = new Set<Socket>();
  // The first TLS client creates this, because deriving the RSA key would otherwise delay every start of the agent.
  let tls: ReturnType<typeof createTlsAcceptor> | null = null;

  const route = (socket: Socket, mayStartTls: boolean): void => {
    const address = socket.remoteAddress ?? "";
    const timer = clock.setTimer(HANDSHAKE_MS, () => socket.destroy());
    const charge: Charge = (packets) => limiter.spend(address, packets);
    const accept = (stream: Duplex): Connection => {
      timer.cancel();
      const onAccepted = (): void => limiter.exempt(socket);
      return options.accept({ socket: stream, address: address.replace(/^::ffff:/, ""), charge, onAccepted });
    };
    socket.on("error", () => socket.destroy()).once("close", () => timer.cancel());
    socket.once("data", (first: Buffer) => {
      socket.pause().unshift(first);
      if (first[0] === MQTT_BYTE) accept(socket);
      else if (first[0] !== TLS_BYTE) upgrade(socket, options, charge, accept);
      else if (!mayStartTls) socket.destroy();
      else {
        tls ??= createTlsAcceptor(options, certificates, (secure) => route(secure, false));
        void tls.then((handshake) => {
          timer.cancel();
          if (!socket.destroyed) handshake(socket);
        });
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
  { settings, clock }: ListenerOptions,
  charge: Charge,
  accept: (stream: Duplex) => Connection,
): void {
  const onUpgrade = async (request: IncomingMessage, head: Buffer): Promise<void> => {
    // Check the origin, because a browser lets any page open a WebSocket, even to loopback, where no token is needed. Clients other than
    // browsers send either no origin or this listener's own address.
    const { origin, host } = request.headers;
    const isOwn =
      /^[\d.]+:\d+$/.test(`${host}`) && /^https?:/.test(`${origin}`) && `${origin}`.endsWith(`//${host}`);
    if (origin !== undefined && !isOwn && !settings.httpOrigins.includes(origin))
      return void socket.end(FOREIGN_ORIGIN);
    const { createWebSocketStream, WebSocketServer } = await import("ws");
    // A client must wait for the handshake's response (RFC 6455, 4.1). Earlier frames would bypass `throttle`.
    if (head.length + socket.readableLength > 0) return void socket.destroy();
    const handleProtocols = (offered: Set<string>) =>
      ["mqtt", "mqttv3.1"].find((name) => offered.has(name)) ?? false;
    const server = new WebSocketServer({
      noServer: true,
      clientTracking: false,
      autoPong: false,
      maxPayload: settings.devicePacketBytes + LARGE_BYTES,
      maxBufferedChunks: Math.ceil(settings.devicePacketBytes / FRAME_PIECE_BYTES),
      handleProtocols,
    });
    server.handleUpgrade(request, socket, head, (webSocket) => {
      // Skip the pong if output is pending, so that pongs cannot pile up. Reject text frames, since MQTT uses only binary [MQTT-6.0.0-1].
      webSocket.on("ping", (data) => webSocket.bufferedAmount === 0 && webSocket.pong(data));
      webSocket.on("message", (_, isBinary) => isBinary || webSocket.terminate());
      const admit = limitFraming(webSocket, accept(createWebSocketStream(webSocket)));
      throttle(socket, (bytes) => {
        const waitMs = charge(bytes / BYTES_PER_PACKET);
        return Promise.all([waitMs > 0 && pause(clock, waitMs), admit(bytes)]);
      });
    });
  };
  createHttpServer((_, response) =>
    response.writeHead(426, { connection: "close" }).end("This port serves MQTT.\n"),
  )
    .on("upgrade", (request, _, head) => onUpgrade(request, head).catch(() => socket.destroy()))
    .emit("connection", socket);
  socket.resume();
}

/** Returns a function to call with the size of each chunk. It holds back the one that makes a message large, until that has its turn. */
function limitFraming(webSocket: WebSocket, connection: Connection): (bytes: number) => Promise<void> | null {
  let buffered = 0;
  const leave = (bytes: number): void => {
    const wasLarge = buffered > LARGE_BYTES;
    buffered = Math.max(0, buffered - bytes);
    if (wasLarge && buffered <= LARGE_BYTES) connection.changed();
  };
  webSocket.on("message", () => leave(buffered));
  for (const kind of ["ping", "pong"])
    webSocket.on(kind, ({ length }: Buffer) => leave(length + CONTROL_HEADER_BYTES));
  return (bytes) => {
    buffered += bytes;
    if (buffered <= LARGE_BYTES || buffered - bytes > LARGE_BYTES) return null;
    return new Promise((admit) => {
      const receive = (): Promise<void> => {
        admit();
        return connection.until(() => buffered <= LARGE_BYTES);
      };
      void connection.whileFraming(receive);
    });
  };
}

/**
 * Delays each chunk from `socket` until `admit` has resolved for its size. `Connection` sees only the MQTT bytes of whole messages, so
 * WebSocket frames that carry few or none could otherwise block the event loop.
 */
function throttle(socket: Socket, admit: (bytes: number) => Promise<unknown>): void {
  const push = socket.push.bind(socket);
  let previous: Promise<unknown> = Promise.resolve();
  socket.push = (chunk: Buffer | null) => {
    previous = Promise.all([previous, admit(chunk?.length ?? 0)]).then(() => {
      // Without the cork, each of a chunk's thousands of pings would find no pending output, and get its pong in a system call of its own.
      socket.cork();
      push(chunk);
      socket.uncork();
    });
    // The socket stops reading until the real `push`.
    return false;
  };
}

const FOREIGN_ORIGIN =
  "HTTP/1.1 403 Forbidden\r\nconnection: close\r\n\r\nAllow this page's origin with --http-origin.\n";
