import type { Socket } from "node:net";
import type { Duplex } from "node:stream";
import { createWebSocketStream, WebSocket } from "ws";

/** A message that exceeds one of these limits closes the connection. One message may contain several MQTT packets. */
const LIMITS = {
  maxPayload: 16 * 1024 * 1024,
  // Each piece of a message keeps a whole chunk from the socket in memory, however small the piece is.
  maxFragments: 1_024,
  maxBufferedChunks: 16 * 1_024,
};

/** Runs MQTT over WebSocket (MQTT 3.1.1, section 6) on an open socket. This is needed where a firewall allows only web traffic. */
export function openWebSocketStream(socket: Socket, { host, pathname }: URL): Duplex {
  const options = {
    ...LIMITS,
    createConnection: () => socket,
    perMessageDeflate: false,
    // Yield after each frame. Pings and empty messages never reach the MQTT client, so it cannot slow down a flood of them.
    allowSynchronousEvents: false,
    autoPong: false,
  };
  // Always use `ws://`, since the socket already has TLS if it is needed.
  const webSocket = new WebSocket(`ws://${host}${pathname}`, "mqtt", options);
  // Skip the pong if output is pending, so that pongs cannot pile up.
  webSocket.on("ping", (data) => webSocket.bufferedAmount === 0 && webSocket.pong(data));
  // After a protocol error, `ws` would wait for the server to close the connection.
  webSocket.on("error", () => socket.destroy());
  return createWebSocketStream(webSocket);
}
