import { once } from "node:events";
import { connect, type TcpNetConnectOpts } from "node:net";

/** A refusal from this unused port shows that a host is reachable, and disturbs none of its programs. */
export const CLOSED_PORT = 1;
const CONNECT_MS = 3_000;

/** Opens a TCP connection, and closes it at once. */
export async function knock(target: TcpNetConnectOpts): Promise<"open" | "closed" | "unreachable"> {
  const socket = connect(target);
  try {
    await once(socket, "connect", { signal: AbortSignal.timeout(CONNECT_MS) });
    return "open";
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === "ECONNREFUSED" ? "closed" : "unreachable";
  } finally {
    socket.destroy();
  }
}
