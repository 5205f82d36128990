import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import type { VirtualHost } from "../network/virtual-network.ts";

/** Gives the boxes of a virtual network their addresses by DHCP, as the router of a shop does. Runs on `host`. */
export class AddressServer {
  readonly #server: ChildProcess;

  /** `addresses` maps each box's MAC address to its IP address. */
  constructor(host: VirtualHost, addresses: ReadonlyMap<string, string>) {
    const [program = "", ...args] = [
      // dnsmasq must not switch users, which would clear its parent-death signal.
      ...[...host.enter, "dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--quiet-dhcp"],
      // No name server, and no leases on disk.
      ...["--port=0", "--leasefile-ro", `--dhcp-range=${host.address},static`],
      ...[...addresses].map(([mac, address]) => `--dhcp-host=${mac},${address}`),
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
