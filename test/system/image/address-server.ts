import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import type { VirtualHost } from "../network/virtual-network.ts";

export interface AddressServerOptions {
  /** Maps MAC addresses to IP addresses. Other boxes get an address from .150 to .199. */
  readonly fixed?: ReadonlyMap<string, string>;
  /** A DNS name for the server's own host. */
  readonly name?: string;
}

/** Serves DHCP and DNS to the boxes of a virtual network, as the router of a shop does. Runs on `host`. */
export class AddressServer {
  readonly #server: ChildProcess;

  constructor(host: VirtualHost, { fixed = new Map(), name = "router.example" }: AddressServerOptions) {
    const range = ["150", "199"].map((last) => host.address.replace(/\d+$/, last));
    const [program = "", ...args] = [
      // dnsmasq must not switch users, which would clear its parent-death signal.
      ...host.enter,
      "dnsmasq",
      "--no-daemon",
      "--conf-file=/dev/null",
      "--quiet-dhcp",
      "--no-ping",
      "--leasefile-ro",
      `--dhcp-range=${range}`,
      ...[...fixed].map(([mac, address]) => `--dhcp-host=${mac},${address}`),
      "--no-resolv",
      "--no-hosts",
      "--local=/#/",
      `--host-record=${name},${host.address}`,
    ];
    this.#server = spawn(program, args, { stdio: ["ignore", "ignore", "inherit"] });
  }

  async end(): Promise<void> {
    if (this.#server.exitCode !== null || this.#server.signalCode !== null) return;
    const closed = once(this.#server, "close");
    this.#server.kill("SIGKILL");
    await closed;
  }
}
