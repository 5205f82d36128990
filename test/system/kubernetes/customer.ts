import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { request } from "node:http";
import { connect, type Socket } from "node:net";
import { text } from "node:stream/consumers";
import { type ConnectionOptions, connect as connectTls } from "node:tls";
import type { VirtualHost } from "../network/virtual-network.ts";

/** A relay that forwards each connection to the `HOST:PORT` in its first 24 bytes. */
const RELAY = `net.createServer((near) => near.on("error", () => {}).once("readable", () => {
  const [host, port] = String(near.read(24)).trim().split(":");
  const far = net.connect({ host, port: Number(port) || 1, noDelay: true });
  stream.pipeline(near, far, near, () => near.destroy());
})).listen(process.argv[1], () => console.log());`;

interface Asking {
  readonly method?: string;
  readonly body?: string | Buffer;
  readonly headers?: Readonly<Record<string, string>>;
  readonly tls?: ConnectionOptions;
  readonly timeoutMs?: number;
}

/** A machine on the shop's network that is not one of its boxes. Each request uses a new connection. */
export class Customer {
  readonly #relay: ChildProcess;
  readonly #socketPath: string;

  static async open({ enter }: VirtualHost, socketPath: string): Promise<Customer> {
    const [program = "", ...args] = [...enter, process.execPath, "-e", RELAY, socketPath];
    const relay = spawn(program, args, { stdio: ["ignore", "pipe", "inherit"] });
    await once(relay.stdout, "data");
    return new Customer(relay, socketPath);
  }

  private constructor(relay: ChildProcess, socketPath: string) {
    this.#relay = relay;
    this.#socketPath = socketPath;
  }

  /** Resolves with the body of a successful response. A certificate must match the URL's host. */
  async ask(url: string, { body, tls, timeoutMs = 1_000, ...more }: Asking = {}): Promise<string> {
    const { hostname, port, pathname, search, protocol } = new URL(url);
    const host = `${hostname}:${port || (protocol === "https:" ? 443 : 80)}`;
    const socket = await this.connect(host);
    const timer = setTimeout(() => socket.destroy(new Error(`${url}: no answer in time`)), timeoutMs);
    try {
      const secured = protocol === "https:" ? connectTls({ ...tls, socket, host: hostname }) : null;
      // Node fails a request whose socket has unread bytes, even those of a handshake.
      if (secured !== null) await once(secured, "secureConnect");
      const asked = request({ ...more, path: pathname + search, createConnection: () => secured ?? socket });
      const [answer] = await once(asked.on("error", () => undefined).end(body), "response");
      const said = await text(answer);
      if (answer.statusCode >= 300) throw new Error(`${url}: ${answer.statusCode} ${said}`);
      return said;
    } finally {
      clearTimeout(timer);
      socket.destroy();
    }
  }

  /** Opens a TCP connection to `HOST:PORT`, from the shop's network. */
  async connect(host: string): Promise<Socket> {
    const socket = connect(this.#socketPath);
    await new Promise((resolve, reject) => socket.on("error", reject).write(host.padEnd(24), resolve));
    return socket;
  }

  close(): void {
    this.#relay.kill();
  }
}
