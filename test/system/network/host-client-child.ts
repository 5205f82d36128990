import { connect, type Socket } from "node:net";
import { pipeline } from "node:stream";
import { type PlaceAnswer, type PlaceRequest, requestHere } from "../../harness/agent-place.ts";

export type HostRequest = PlaceRequest & { readonly id: number; readonly url: string };
export type HostAnswer = { readonly id: number } & (PlaceAnswer | { readonly error: string });

/** Makes HTTP requests and relays connections for its parent, from the host that it was started on. Exits with its parent. */
process.on("message", (message: HostRequest | { readonly port: number }, socket: Socket) => {
  if ("port" in message) relay(socket, message.port);
  else request(message);
});
process.on("disconnect", () => process.exit());

function request({ id, url, ...request }: HostRequest): void {
  const answer = (message: HostAnswer): void => {
    if (process.connected) process.send?.(message);
  };
  requestHere(url, request).then(
    ({ status, body }) => answer({ id, status, body }),
    (error: unknown) => answer({ id, error: String(error) }),
  );
}

function relay(socket: Socket, port: number): void {
  const agent = connect({ port, host: "127.0.0.1", noDelay: true });
  pipeline(socket.setNoDelay(), agent, socket, () => socket.destroy());
}
