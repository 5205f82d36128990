import { randomUUID } from "node:crypto";
import { createSocket, type Socket } from "node:dgram";
import { DEADLINE_MS } from "../until.ts";

const GROUP = "224.0.0.251";
const PORT = 5353;

/** A plain multicast socket on the loopback interface, as any local program could open. */
export function openLoopback(): Promise<Socket> {
  const socket = createSocket({ type: "udp4", reuseAddr: true });
  return new Promise((resolve, reject) => {
    socket.once("error", reject);
    socket.bind({ port: PORT, address: GROUP }, () => {
      socket.setMulticastInterface("127.0.0.1");
      socket.addMembership(GROUP, "127.0.0.1");
      resolve(socket);
    });
  });
}

export function say(socket: Socket, bytes: Uint8Array): void {
  socket.send(bytes, PORT, GROUP);
}

/** Resolves with the first non-null result of `wanted` for an incoming message. Rejects at the deadline. */
export function hear<T>(socket: Socket, wanted: (bytes: Buffer) => T | null): Promise<T> {
  return new Promise((resolve, reject) => {
    const deadline = setTimeout(() => {
      socket.off("message", listen);
      reject(new Error("No matching message was received."));
    }, DEADLINE_MS);
    const listen = (bytes: Buffer): void => {
      const found = wanted(bytes);
      if (found === null) return;
      clearTimeout(deadline);
      socket.off("message", listen);
      resolve(found);
    };
    socket.on("message", listen);
  });
}

/** The reason to skip a test if this machine does not allow multicast on loopback, or false. */
export async function withoutMulticast(): Promise<string | false> {
  try {
    const socket = await openLoopback();
    const probe = randomUUID();
    const heard = hear(socket, (bytes) => (bytes.toString() === probe ? true : null));
    say(socket, Buffer.from(probe));
    await heard.finally(() => socket.close());
    return false;
  } catch (error) {
    return `no multicast on loopback here: ${String(error)}`;
  }
}
