import { createSocket, type Socket } from "node:dgram";
import type { Logger } from "../../platform/logger.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import type { ServedNetwork } from "./served-networks.ts";

/** RFC 6762 3. */
const GROUP = "224.0.0.251";
const PORT = 5353;
/** This TTL lets a receiver verify that a packet has not crossed a router (RFC 6762 11). */
const TTL = 255;

/** Keeps one multicast socket per network, because the announced address differs between networks. `use` reopens failed sockets. */
export class LinkSockets {
  readonly #logger: Logger;
  readonly #receive: (bytes: Buffer, link: ServedNetwork) => void;
  readonly #sockets = new Map<string, { readonly link: ServedNetwork; readonly socket: Socket }>();
  /** The last error logged for each network. */
  readonly #lastErrors = new Map<string, string>();
  #isClosed = false;

  constructor(logger: Logger, receive: (bytes: Buffer, link: ServedNetwork) => void) {
    this.#logger = logger;
    this.#receive = receive;
  }

  /** Opens and closes sockets to match `links`. Resolves with true if any socket was opened. */
  async use(links: readonly ServedNetwork[]): Promise<boolean> {
    const wanted = new Map(links.map((link) => [nameOf(link), link]));
    for (const name of this.#sockets.keys()) if (!wanted.has(name)) this.#drop(name);
    for (const name of this.#lastErrors.keys()) if (!wanted.has(name)) this.#lastErrors.delete(name);
    const missing = [...wanted.values()].filter((link) => !this.#sockets.has(nameOf(link)));
    const opened = await Promise.all(missing.map((link) => this.#open(link)));
    return opened.includes(true);
  }

  /** Sends `messageFor(link)` on each network. Resolves when all sends have completed or failed. */
  async send(messageFor: (link: ServedNetwork) => Buffer): Promise<void> {
    const sending = [...this.#sockets].map(
      ([name, { link, socket }]) =>
        new Promise<void>((resolve) => {
          socket.send(messageFor(link), PORT, GROUP, (error) => {
            if (error !== null) this.#failed(name, link, error);
            resolve();
          });
        }),
    );
    await Promise.all(sending);
  }

  close(): void {
    this.#isClosed = true;
    for (const name of this.#sockets.keys()) this.#drop(name);
  }

  #open(link: ServedNetwork): Promise<boolean> {
    const name = nameOf(link);
    // Other programs on this machine also listen on the mDNS port.
    const socket = createSocket({ type: "udp4", reuseAddr: true });
    socket.on("message", (bytes, { address }) => {
      // The kernel delivers packets from all interfaces. Ignore senders that are not on this network (RFC 6762 11).
      if (link.has(address)) this.#receive(bytes, link);
    });
    return new Promise((resolve) => {
      const fail = (error: unknown): void => {
        if (this.#sockets.get(name)?.socket !== socket) socket.close();
        this.#failed(name, link, error);
        resolve(false);
      };
      socket.on("error", fail);
      // Bind to the group address, so that this socket does not steal unicast packets meant for other programs.
      socket.bind({ port: PORT, address: GROUP }, () => {
        try {
          socket.setMulticastInterface(link.via);
          socket.addMembership(GROUP, link.via);
          socket.setMulticastTTL(TTL);
        } catch (error) {
          fail(error);
          return;
        }
        if (this.#isClosed) socket.close();
        else this.#sockets.set(name, { link, socket });
        resolve(!this.#isClosed);
      });
    });
  }

  #failed(name: string, link: ServedNetwork, error: unknown): void {
    this.#drop(name);
    const reason = messageOf(error);
    if (this.#lastErrors.get(name) === reason || this.#isClosed) return;
    this.#lastErrors.set(name, reason);
    this.#logger.log("warn", "mDNS discovery failed on a network interface.", { address: link.via, reason });
  }

  #drop(name: string): void {
    this.#sockets.get(name)?.socket.close();
    this.#sockets.delete(name);
  }
}

function nameOf({ name, via, broker }: ServedNetwork): string {
  return `${name} ${via} ${broker}`;
}
