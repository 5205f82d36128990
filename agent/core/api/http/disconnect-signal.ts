import type { Socket } from "node:net";

/** Caches one disconnect signal per connection, because creating a signal costs more than running a small query. */
const disconnectSignals = new WeakMap<Socket, AbortSignal>();

export function disconnectSignal(client: Socket): AbortSignal {
  const known = disconnectSignals.get(client);
  if (known !== undefined) return known;
  const gone = new AbortController();
  client.once("close", () => gone.abort());
  disconnectSignals.set(client, gone.signal);
  return gone.signal;
}
