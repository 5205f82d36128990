import { type ChildProcess, execFile, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { closeSync, existsSync, lstatSync, mkdirSync, openSync, readFileSync, writeFileSync } from "node:fs";
import { cp, mkdtemp, rm } from "node:fs/promises";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { basename, join, relative } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";
import type { Test } from "tap";
import { bootCommand, cleanUpCommand } from "../../../agent/cli/dev/dev-box.ts";
import type { StatusResponse } from "../../../agent/cli/format-status.ts";
import { messageOf } from "../../../agent/platform/trivet-error.ts";
import { CONTAINERD_SOCKET } from "../../../agent/privileged/kubernetes-host/images.ts";
import { AS_SERVICE } from "../../harness/as-service.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { logPath } from "../../harness/logs.ts";
import { CONDA_BIN, needPrograms, UNSTABLE_BIN } from "../../harness/programs.ts";
import { type VirtualHost, VirtualNetwork } from "../network/virtual-network.ts";
import { Customer } from "./customer.ts";
import { writeBusyboxImage } from "./images.ts";

const run = promisify(execFile);

export const WAIT_MS = 240_000;
/** Each poll starts a process, and frequent polls would slow down Kubernetes on two cores. */
const POLL_MS = 500;
const OUTPUT_BYTES_MAX = 64 * 1024 * 1024;
/** A boot script that gives the box its own `/dev`, in which a test can create stand-in devices. */
export const OWN_DEV =
  "mkdir /run/dev; mount -t tmpfs dev /run/dev; cp -ax /dev/. /run/dev; mount --rbind /dev/pts /run/dev/pts; mount --rbind /run/dev /dev";

// A box looks for the Kubernetes programs on the PATH.
process.env["PATH"] = `${CONDA_BIN}:${UNSTABLE_BIN}:${process.env["PATH"]}`;

/** Polls `poll` until it resolves with something other than null or false. On a timeout, reports the last failure. */
export async function eventually<T>(
  what: string,
  poll: () => Promise<T | null | false>,
  waitMs = WAIT_MS,
  lookMs = POLL_MS,
): Promise<T> {
  const endMs = performance.now() + waitMs;
  for (let failure = ""; ; await delay(lookMs)) {
    const found = await poll().catch((error: unknown) => {
      failure = messageOf(error);
      return null;
    });
    if (found !== null && found !== false) return found;
    if (performance.now() > endMs) throw new Error(`Timed out after ${waitMs} ms: ${what}. ${failure}`);
  }
}

/** Boxes like those of `trivet dev --kubernetes`, on their own network. They find each other by multicast DNS. */
export class Shop {
  readonly network: VirtualNetwork;
  readonly boxes: readonly Box[];
  readonly directory: string;
  readonly customer: Customer;

  /** Creates a box for each name. All boxes are off at first. The network has their hosts, then `spareHosts`, then the customer's. */
  static async open(names: readonly string[], spareHosts = 0): Promise<Shop> {
    needPrograms("kubelet", "coredns", "containerd", "runc", "catatonit", "iptables", "arping", "busybox");
    needPrograms("wg", "wireguard-go");
    const directory = await mkdtemp(join(tmpdir(), "trivet-shop-"));
    const network = await VirtualNetwork.create(names.length + spareHosts + 1, "10.77.0");
    const customer = await Customer.open(network.hosts.at(-1) as VirtualHost, join(directory, "customer"));
    return new Shop(directory, network, customer, names);
  }

  private constructor(
    directory: string,
    network: VirtualNetwork,
    customer: Customer,
    names: readonly string[],
  ) {
    this.directory = directory;
    this.network = network;
    this.customer = customer;
    const key = join(directory, "key");
    writeFileSync(key, randomBytes(32).toString("hex"), { mode: 0o600 });
    this.boxes = names.map(
      (name, nth) => new Box(name, join(directory, `box-${nth + 1}`), key, network, nth),
    );
  }

  /** Removes the boxes, and saves the logs of their programs. */
  async close(): Promise<void> {
    await Promise.all(this.boxes.map((box) => box.cutPower()));
    this.customer.close();
    await this.network.remove();
    for (const { directory } of this.boxes) {
      const from = join(directory, "log");
      const to = logPath(relative(tmpdir(), directory));
      if (existsSync(from))
        await cp(from, to, { recursive: true, filter: (path) => !lstatSync(path).isSocket() });
    }
    await rm(this.directory, { recursive: true });
  }
}

export class Box {
  readonly name: string;
  readonly directory: string;
  /** A shell script that runs in the box at each boot, before the agent. The agent's command is in `"$@"`. */
  bootScript = "";
  /** The build that the box runs from its next boot. */
  bundle = BUNDLE;
  readonly #key: string;
  readonly #network: VirtualNetwork;
  readonly #nth: number;
  #isCutOff = false;
  #machine: ChildProcess | null = null;

  constructor(name: string, directory: string, key: string, network: VirtualNetwork, nth: number) {
    this.name = name;
    this.directory = directory;
    this.#key = key;
    this.#network = network;
    this.#nth = nth;
    mkdirSync(this.images, { recursive: true });
    writeBusyboxImage(join(this.images, "busybox.tar"));
  }

  get address(): string {
    return this.#host.address;
  }

  /** The path of the box's `/var/lib/trivet-images` on this machine. */
  get images(): string {
    return join(this.directory, "lib/trivet-images");
  }

  /** The name of its cgroups. */
  get namespace(): string {
    return basename(this.#host.namespace);
  }

  /** The path on this machine of a file or socket in the running box. */
  pathOf(path: string): string {
    return `/proc/${this.#init}/root${path}`;
  }

  /** Boots the box. A failed agent is restarted, as under systemd. `flags` override the defaults. */
  boot(...flags: readonly string[]): void {
    if (!this.#isCutOff) this.#network.setCable(this.#nth, "up");
    const agent = [
      process.execPath,
      AS_SERVICE.NODE_OPTIONS,
      this.bundle,
      "agent",
      ...(flags.includes("--kubernetes") ? [] : ["--kubernetes", "on"]),
      ...(flags.includes("--token-file") ? [] : ["--key", this.#key]),
      "--mqtt",
      "0.0.0.0:8883",
      "--discovery",
      "mdns",
      "--socket",
      "/run/trivet/api.sock",
      ...flags,
    ];
    const loop = `while :; do until MALLOC_ARENA_MAX=${AS_SERVICE.MALLOC_ARENA_MAX} "$@" 2>> /var/log/trivet.log; do sleep 2; done; rm /run/again || sleep infinity; done`;
    const [program = "", ...args] = [
      ...bootCommand(this, this.bundle),
      "sh",
      "-c",
      `${this.bootScript}\n${loop}`.trimStart(),
      "agent",
      ...agent,
    ];
    const log = openSync(join(this.directory, "boot.log"), "a");
    this.#machine = spawn(program, args, { stdio: ["ignore", log, log] });
    closeSync(log);
  }

  /**
   * Drops all the box's packets and kills all its processes. Unlike a real power cut, this keeps the page cache. Resolves with the
   * time of the cut, from `performance.now`.
   */
  async cutPower(): Promise<number> {
    const machine = this.#machine;
    const cutMs = performance.now();
    if (machine?.exitCode !== null) return cutMs;
    const closed = once(machine, "close");
    this.#network.setCable(this.#nth, "down");
    process.kill(this.#init, "SIGKILL");
    await closed;
    this.#machine = null;
    const [program = "", ...args] = cleanUpCommand(this.namespace);
    await run(program, args);
    return cutMs;
  }

  /** An unplugged cable stays unplugged when the box boots. */
  setCable(state: "up" | "down"): void {
    this.#isCutOff = state === "down";
    this.#network.setCable(this.#nth, state);
  }

  /** Runs a command on the box, as root. Resolves with what it prints. */
  async run(command: readonly string[], input = ""): Promise<string> {
    const options = { maxBuffer: OUTPUT_BYTES_MAX, timeout: WAIT_MS };
    const namespaces = ["--mount", "--uts", "--ipc", "--net", "--pid"];
    const running = run("nsenter", ["--target", `${this.#init}`, ...namespaces, ...command], options);
    running.child.stdin?.on("error", () => undefined).end(input);
    return (await running).stdout.trim();
  }

  trivet(...args: readonly string[]): Promise<string> {
    return this.run([process.execPath, this.bundle, ...args]);
  }

  /** Like `trivet kubectl`, but without starting Node. `words` is split at spaces, and `more` is not. */
  kubectl(words: string, ...more: readonly string[]): Promise<string> {
    return this.run([...KUBECTL, ...words.split(" "), ...more]);
  }

  apply(manifest: string): Promise<string> {
    return this.run([...KUBECTL, "apply", "-f", "-"], manifest);
  }

  async status(): Promise<StatusResponse> {
    return JSON.parse(await this.run(["curl", "-fsS", "--max-time", "10", "http://127.0.0.1:4001/status"]));
  }

  /** Waits until this box reports that Kubernetes is healthy on `count` boxes. */
  async untilHealthy(count: number): Promise<void> {
    await eventually(`${this.name} says that ${count} nodes are well`, async () => {
      const { kubernetes } = await this.status();
      if (kubernetes?.isWell && kubernetes.boxes.length === count) return true;
      throw new Error(JSON.stringify(kubernetes));
    });
  }

  /** Looks up a name by multicast DNS on the box's network. Resolves with the address. */
  resolve(name: string): Promise<string> {
    const script = `
      const { encode, decode } = require(${JSON.stringify(createRequire(import.meta.url).resolve("dns-packet"))});
      const [name, via] = process.argv.slice(1);
      const socket = dgram.createSocket({ type: "udp4", reuseAddr: true }).bind(5353, () => {
        socket.addMembership("224.0.0.251", via);
        socket.setMulticastInterface(via);
        socket.send(encode({ type: "query", questions: [{ type: "A", name }] }), 5353, "224.0.0.251");
      });
      socket.on("message", (bytes) => {
        const found = decode(bytes).answers.find((answer) => answer.name === name);
        if (found) socket.close(() => console.log(found.data));
      });`;
    return this.run(["timeout", "10", process.execPath, "-e", script, name, this.address]);
  }

  async signalAgent(signal: "KILL" | "STOP" | "CONT" | "TERM"): Promise<void> {
    await this.run(["pkill", `-${signal}`, "-f", `^${process.execPath} .*\\.mjs agent `]);
  }

  /** Stops the agent cleanly and restarts it, as an upgrade does. */
  async restartAgent(): Promise<void> {
    await this.run(["touch", "/run/again"]);
    await this.signalAgent("TERM");
    await eventually(
      "it has stopped",
      async () => (await this.run(["find", "/run", "-maxdepth", "1", "-name", "again"])) === "",
    );
  }

  /** Waits until the output of `kubectl` matches. Resolves with that output. */
  untilShown(words: string, wanted: RegExp, waitMs?: number): Promise<string> {
    const poll = async (): Promise<string> => {
      const shown = await this.kubectl(words);
      if (wanted.test(shown)) return shown;
      throw new Error(shown);
    };
    return eventually(`kubectl ${words} shows ${wanted}`, poll, waitMs);
  }

  /** The images that containerd lists, one per line. */
  listImages(): Promise<string> {
    return this.run(["ctr", "-a", CONTAINERD_SOCKET, "-n", "k8s.io", "images", "list"]);
  }

  async untilImage(name: string): Promise<void> {
    await eventually(`${this.name} keeps ${name}`, async () =>
      (await this.listImages()).split("\n").some((line) => line.includes(name) && line.includes("=pinned")),
    );
  }

  get #host(): VirtualHost {
    return this.#network.hosts[this.#nth] as VirtualHost;
  }

  /** The PID of the box's init process. */
  get #init(): number {
    const pid = this.#machine?.pid;
    const init = Number.parseInt(readFileSync(`/proc/${pid}/task/${pid}/children`, "latin1"), 10);
    if (Number.isNaN(init)) throw new Error(`${this.name} is off`);
    return init;
  }
}

const KUBECTL = ["kubectl", "--kubeconfig=/run/trivet-kubernetes/kubeconfig", "--cache-dir=/run/kubectl"];

/** Defines subtests that build on each other. After one fails, the rest are skipped. */
export function stepsOf(t: Test): (name: string, body: (t: Test) => Promise<unknown>) => Promise<void> {
  return async (name, body) => {
    if (t.passing()) await t.test(name, body);
  };
}
