import { execFile, execFileSync, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { promisify } from "node:util";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { needPrograms, needRoot } from "../../harness/programs.ts";

const run = promisify(execFile);

/** The faults of the network. Each direction is separate: `[1, 2]` cuts what host 1 sends to host 2. */
export interface Faults {
  /** The percentage of a host's incoming packets that are dropped at random. */
  readonly lossPercent?: number;
  /** Limits `lossPercent` to the packets from and to this host. */
  readonly lossyHost?: number;
  /** A host's incoming packets above this rate are dropped too. */
  readonly arrivingKbPerSecond?: number;
  readonly cuts?: readonly (readonly [from: number, to: number])[];
  /** Traffic to these TCP ports is refused, as if nothing listened there, or it is lost in both directions. */
  readonly ports?: readonly PortFault[];
  readonly dropsMulticast?: boolean;
}

export interface PortFault {
  readonly host: number;
  readonly port: number;
  readonly how: "refused" | "lost";
}

/** The cuts that separate two hosts in both directions. */
export function bothWays(one: number, other: number): readonly (readonly [from: number, to: number])[] {
  return [
    [one, other],
    [other, one],
  ];
}

/** A host with its own network stack. */
export interface VirtualHost {
  readonly address: string;
  /** The command prefix that runs a program on this host, and kills it when this process exits. */
  readonly enter: readonly string[];
  /** The path of its network namespace. */
  readonly namespace: string;
}

/** The name of each host's network interface. */
const LINK = "eth0";
const PREFIX = "trivet-test";
/** The signals that end a test process. tap sends SIGALRM on a timeout. */
const SIGNALS = ["SIGTERM", "SIGINT", "SIGHUP", "SIGALRM"] as const;

/**
 * Hosts on one bridge, each in its own network namespace, so that real packets cross real interfaces. Needs root, `ip` and `nft`.
 *
 * Plain HTTP and etcd need loopback addresses, so by default the hosts get 127.77.0.1, 127.77.0.2 and so on. `route_localnet` lets
 * such packets cross their interfaces, and `lo` keeps only 127.0.0.1.
 *
 * nft rules inside the namespaces drop packets on arrival, so a drop closes no socket. Everything is removed with the namespaces: by
 * `remove()`, when this process exits or, if it was killed, when the next process creates a network.
 */
export class VirtualNetwork {
  readonly #namespaces: readonly string[];
  #subnet: string;
  #tapCount = 0;
  readonly #removeNow = (): void => {
    const names = [this.#bridge, ...this.#namespaces];
    const input = names.map((name) => `netns delete ${name}\n`).join("");
    spawnSync("ip", ["-force", "-batch", "-"], { input });
  };
  readonly #removeAndDie = (signal: NodeJS.Signals): void => {
    this.#removeNow();
    this.#forgetHooks();
    // Raise the signal again so that it ends this process, unless another listener handles it (tap reports what hangs).
    if (process.listenerCount(signal) === 0) process.kill(process.pid, signal);
  };

  /** `subnet` is the first three octets of all addresses. */
  static async create(size: number, subnet = "127.77.0"): Promise<VirtualNetwork> {
    needRoot();
    needPrograms("ip", "nft", "setpriv", "sysctl");
    await sweep();
    const network = new VirtualNetwork(size, subnet);
    try {
      await network.#build();
      return network;
    } catch (error) {
      await network.remove();
      throw error;
    }
  }

  private constructor(size: number, subnet: string) {
    this.#subnet = subnet;
    const numbers = Array.from({ length: size }, (_, nth) => nth + 1);
    this.#namespaces = numbers.map((number) => nameOf(String(number)));
    process.once("exit", this.#removeNow);
    // tap's listener ends the process only if no other listener is left, so these must run first.
    for (const signal of SIGNALS) process.prependOnceListener(signal, this.#removeAndDie);
  }

  /** Indexed by host number, from 0. */
  get hosts(): readonly VirtualHost[] {
    return this.#namespaces.map((namespace, nth) => ({
      address: this.#addressOf(nth),
      enter: enter(namespace),
      namespace: `/run/netns/${namespace}`,
    }));
  }

  /** Moves all hosts to another subnet at once. */
  async renumber(subnet: string): Promise<void> {
    const before = this.hosts.map(({ address }) => address);
    this.#subnet = subnet;
    await Promise.all(
      this.#namespaces.map(async (namespace, nth) => {
        await ip("-n", namespace, "address", "delete", `${before[nth]}/24`, "dev", LINK);
        await ip("-n", namespace, "address", "add", `${this.#addressOf(nth)}/24`, "dev", LINK);
      }),
    );
  }

  /** Unplugs a host's cable, or plugs it back in. */
  setCable(host: number, state: "up" | "down"): void {
    execFileSync("ip", ["-n", this.#bridge, "link", "set", `port${host + 1}`, state]);
  }

  /** Lets a host reach only `other` from now on. The rules are on the bridge, because this machine's nft may crash on a newer kube-proxy's. */
  async confine(host: number, other: number): Promise<void> {
    const own = `port${host + 1}`;
    const allowed = `port${other + 1}`;
    const rules = `iifname ${own} oifname != ${allowed} drop; oifname ${own} iifname != ${allowed} drop;`;
    await ip(
      "netns",
      "exec",
      this.#bridge,
      "nft",
      `table bridge confine { chain pass { type filter hook forward priority 0; ${rules} }; }`,
    );
  }

  /** Replaces the network's faults. The hosts apply them a few milliseconds apart. */
  async setFaults(faults: Faults): Promise<void> {
    const { lossPercent = 0, lossyHost, arrivingKbPerSecond, cuts = [], ports = [], dropsMulticast } = faults;
    await Promise.all(
      this.#namespaces.map((namespace, to) => {
        const drops = cuts
          .filter(([, cutTo]) => cutTo === to)
          .map(([from]) => `iifname ${LINK} ip saddr ${this.#addressOf(from)} drop`);
        const closed = ports.filter(({ host }) => host === to).map(ruleOfPort);
        const muted = ports
          .filter(({ how }) => how === "lost")
          .map(
            ({ host, port }) => `iifname ${LINK} ip saddr ${this.#addressOf(host)} tcp sport ${port} drop`,
          );
        const source =
          lossyHost === undefined || lossyHost === to ? "" : `ip saddr ${this.#addressOf(lossyHost)}`;
        const loss = `iifname ${LINK} ${source} numgen random mod 100 < ${lossPercent} drop`;
        const excess = `iifname ${LINK} limit rate over ${arrivingKbPerSecond} kbytes/second drop`;
        const rules = [...drops, ...closed, ...muted, ...(lossPercent > 0 ? [loss] : [])];
        if (dropsMulticast) rules.push(`iifname ${LINK} ip daddr 224.0.0.0/4 drop`);
        return setRules(namespace, arrivingKbPerSecond === undefined ? rules : [...rules, excess]);
      }),
    );
  }

  /** The command prefix that runs a program on the network's switch, whose interface is `bridge`. */
  get enterSwitch(): readonly string[] {
    return enter(this.#bridge);
  }

  /** Adds a bridge port for an emulated machine, which must be started with the command prefix `enter`. */
  async addTap(): Promise<{ readonly tap: string; readonly enter: readonly string[] }> {
    const tap = `tap${++this.#tapCount}`;
    await ip("-n", this.#bridge, "tuntap", "add", "dev", tap, "mode", "tap");
    await ip("-n", this.#bridge, "link", "set", tap, "master", "bridge", "up");
    return { tap, enter: enter(this.#bridge) };
  }

  async remove(): Promise<void> {
    this.#forgetHooks();
    await Promise.all([this.#bridge, ...this.#namespaces].map(deleteNamespace));
  }

  get #bridge(): string {
    return nameOf("bridge");
  }

  async #build(): Promise<void> {
    await ip("netns", "add", this.#bridge);
    await ip("-n", this.#bridge, "link", "add", "bridge", "type", "bridge");
    await ip("-n", this.#bridge, "link", "set", "bridge", "up");
    await Promise.all(this.#namespaces.map((namespace, nth) => this.#buildHost(namespace, nth)));
  }

  async #buildHost(namespace: string, nth: number): Promise<void> {
    const port = `port${nth + 1}`;
    await ip("netns", "add", namespace);
    await ip("-n", namespace, "link", "set", "lo", "up");
    await ip("-n", namespace, "address", "delete", "127.0.0.1/8", "dev", "lo");
    await ip("-n", namespace, "address", "add", "127.0.0.1/32", "dev", "lo");
    const peer = ["peer", "name", port, "netns", this.#bridge];
    await ip("-n", namespace, "link", "add", LINK, "type", "veth", ...peer);
    await ip("-n", this.#bridge, "link", "set", port, "master", "bridge", "up");
    await ip("-n", namespace, "link", "set", LINK, "up");
    const settings = ["all", LINK].map((link) => `net.ipv4.conf.${link}.route_localnet=1`);
    await ip("netns", "exec", namespace, "sysctl", "-qw", ...settings);
    await ip("-n", namespace, "address", "add", `${this.#addressOf(nth)}/24`, "dev", LINK);
  }

  #addressOf(nth: number): string {
    return `${this.#subnet}.${nth + 1}`;
  }

  #forgetHooks(): void {
    process.off("exit", this.#removeNow);
    for (const signal of SIGNALS) process.off(signal, this.#removeAndDie);
  }
}

function ruleOfPort({ port, how }: PortFault): string {
  // Resets pass, so that a connection that one end has abandoned also closes at the other.
  const verdict = how === "lost" ? "drop" : "tcp flags & rst == 0 reject with tcp reset";
  return `iifname ${LINK} tcp dport ${port} ${verdict}`;
}

/** Names include the process ID, so that concurrent test processes have separate networks. */
function nameOf(part: string): string {
  return `${PREFIX}-${process.pid}-${part}`;
}

/** See `VirtualHost.enter`. */
function enter(namespace: string): readonly string[] {
  return ["ip", "netns", "exec", namespace, ...KILL_WITH_PARENT];
}

async function ip(...args: readonly string[]): Promise<string> {
  const { stdout } = await run("ip", args);
  return stdout;
}

/** Atomically replaces all rules of a namespace. */
async function setRules(namespace: string, rules: readonly string[]): Promise<void> {
  const table = "table inet faults";
  const chain = ["chain arriving {", "type filter hook input priority 0", ...rules, "}"];
  const script = [table, `delete ${table}`, `${table} {`, ...chain, "}", ""].join("\n");
  const child = spawn("ip", ["netns", "exec", namespace, "nft", "-f", "-"], {
    stdio: ["pipe", "ignore", "inherit"],
  });
  child.stdin.end(script);
  const [code] = await once(child, "close");
  if (code !== 0) throw new Error(`nft rejected the rules of ${namespace}:\n${script}`);
}

async function deleteNamespace(name: string): Promise<void> {
  if ((await namespaces()).includes(name)) await ip("netns", "delete", name);
}

async function namespaces(): Promise<readonly string[]> {
  return (await ip("netns", "list")).split("\n").map((line) => line.split(" ")[0] ?? "");
}

/** Deletes the namespaces that a killed process left behind. */
async function sweep(): Promise<void> {
  for (const name of await namespaces()) {
    const [, pid] = new RegExp(`^${PREFIX}-(\\d+)-`).exec(name) ?? [];
    if (pid !== undefined && !isAlive(Number(pid))) await deleteNamespace(name);
  }
}

function isAlive(pid: number): boolean {
  try {
    process.kill(pid, 0);
    return true;
  } catch {
    return false;
  }
}
