import type { Socket } from "node:net";
import type { Duplex } from "node:stream";
import { createWebSocketStream, WebSocket } from "ws";

/** A larger WebSocket message closes the connection. One message may contain several MQTT packets. */
const MESSAGE_BYTES_MAX = 16 * 1024 * 1024;

/** Runs MQTT over WebSocket (MQTT 3.1.1, section 6) on an open socket. This is needed where a firewall allows only web traffic. */
export function openWebSocketStream(socket: Socket, { host, pathname }: URL): Duplex {
  const options = { createConnection: () => socket, perMessageDeflate: false, maxPayload: MESSAGE_BYTES_MAX };
  // Always use `ws://`, since the socket already has TLS if it is needed.
  const webSocket = new WebSocket(`ws://${host}${pathname}`, "mqtt", options);
  return createWebSocketStream(webSocket);
}
