import { randomInt } from "node:crypto";
import { createServer, type ListenOptions } from "node:net";

/** This range is below the ephemeral ports, which an outgoing connection could take before the agent starts listening. */
const PORT_MIN = 10_000;
const PORT_MAX = 32_000;

/**
 * Returns distinct unused ports. They stay reserved until this process exits, even while their agent is down, so concurrent tests
 * get different ones.
 */
export async function freePorts(count: number): Promise<number[]> {
  const ports: number[] = [];
  while (ports.length < count) {
    const port = randomInt(PORT_MIN, PORT_MAX);
    // The reservation is an abstract socket, which the kernel frees when the process exits. See unix(7).
    const isOurs = await listen({ path: `\0trivet-test/port/${port}` }, "for good");
    if (isOurs && (await listen({ host: "127.0.0.1", port }, "for a look"))) ports.push(port);
  }
  return ports;
}

/** Resolves with false if the address is in use. */
function listen(where: ListenOptions, how: "for good" | "for a look"): Promise<boolean> {
  return new Promise((resolve, reject) => {
    const server = createServer().unref();
    server.once("error", (error: NodeJS.ErrnoException) =>
      error.code === "EADDRINUSE" ? resolve(false) : reject(error),
    );
    server.listen(where, () => {
      if (how === "for good") resolve(true);
      else server.close(() => resolve(true));
    });
  });
}
