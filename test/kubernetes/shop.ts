import { type ChildProcess, execFile, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { closeSync, mkdirSync, openSync, readFileSync, writeFileSync } from "node:fs";
import { mkdtemp, rm } from "node:fs/promises";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";
import type { Test } from "tap";
import { bootCommand, cleanUpCommand, missingForBoxes } from "../../agent/cli/dev/dev-box.ts";
import type { StatusResponse } from "../../agent/cli/format-status.ts";
import { CONTAINERD_SOCKET } from "../../agent/kubernetes/host/images.ts";
import { messageOf } from "../../agent/platform/trivet-error.ts";
import { BUNDLE } from "../cluster/agent-process.ts";
import { needPrograms } from "../network/need-programs.ts";
import { type VirtualHost, VirtualNetwork } from "../network/virtual-network.ts";
import { Customer } from "./customer.ts";
import { writeBusyboxImage } from "./images.ts";

const run = promisify(execFile);

export const WAIT_MS = 240_000;
/** A look starts a process, which Kubernetes on two cores would notice. */
const LOOK_MS = 500;
const OUTPUT_BYTES_MAX = 64 * 1024 * 1024;

/** Why there can be no boxes with Kubernetes here, with what to do about it; null if there can. Fetches Debian's part of it. */
export async function kubernetesObstacle(): Promise<string | null> {
  const bin = process.env["TRIVET_KUBERNETES_BIN"];
  if (bin) process.env["PATH"] = `${bin}:${process.env["PATH"]}`;
  const obstacle =
    (await VirtualNetwork.obstacle()) ??
    (await needPrograms({
      ...{
        containerd: "containerd",
        runc: "runc",
        catatonit: "catatonit",
        iptables: "iptables",
        curl: "curl",
        arping: "iputils-arping",
      },
      ...{ busybox: "busybox-static", "/usr/lib/cni/bridge": "containernetworking-plugins" },
    }));
  return obstacle ?? (missingForBoxes().join(" ") || null);
}

/** For tap's `skip`: these tests take minutes and both cores, so only `npm test -- kubernetes` runs them. Then they must not be skipped. */
export async function unlessAsked(): Promise<string | false> {
  if (!process.env["TRIVET_TEST_KUBERNETES"]) return "npm test -- kubernetes runs it";
  const obstacle = await kubernetesObstacle();
  if (obstacle !== null) throw new Error(obstacle);
  return false;
}

/** Resolves with what `look` gives once it neither rejects nor gives null or false. The last failure is told if the time runs out. */
export async function eventually<T>(
  what: string,
  look: () => Promise<T | null | false>,
  waitMs = WAIT_MS,
  lookMs = LOOK_MS,
): Promise<T> {
  const endMs = performance.now() + waitMs;
  for (let failure = ""; ; await delay(lookMs)) {
    const found = await look().catch((error: unknown) => {
      failure = messageOf(error);
      return null;
    });
    if (found !== null && found !== false) return found;
    if (performance.now() > endMs) throw new Error(`Waited ${waitMs} ms in vain: ${what}. ${failure}`);
  }
}

/** Boxes as `trivet dev --kubernetes` makes them, on a network of their own. They find one another by multicast DNS. */
export class Shop {
  readonly network: VirtualNetwork;
  readonly boxes: readonly Box[];
  readonly directory: string;
  readonly customer: Customer;

  /** `names`: of the boxes, which are all off at first. */
  static async open(names: readonly string[]): Promise<Shop> {
    const directory = await mkdtemp(join(tmpdir(), "trivet-shop-"));
    const network = await VirtualNetwork.create(names.length + 1, "10.77.0");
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

  /** `TRIVET_KEEP=1` keeps the disks, with the logs of all programs. */
  async close(): Promise<void> {
    await Promise.all(this.boxes.map((box) => box.cutPower()));
    this.customer.close();
    await this.network.remove();
    if (!process.env["TRIVET_KEEP"]) await rm(this.directory, { recursive: true });
  }
}

export class Box {
  readonly name: string;
  readonly directory: string;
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

  /** Its `/var/lib/trivet-images`, from outside. */
  get images(): string {
    return join(this.directory, "lib/trivet-images");
  }

  /** The name of its cgroups. */
  get namespace(): string {
    return basename(this.#host.namespace);
  }

  /** An agent that fails starts again, as under systemd. `flags` win over the usual ones. */
  boot(...flags: readonly string[]): void {
    if (!this.#isCutOff) this.#network.setCable(this.#nth, "up");
    const agent = [
      ...[
        process.execPath,
        "--max-semi-space-size=4",
        BUNDLE,
        "agent",
        ...(flags.includes("--kubernetes") ? [] : ["--kubernetes", "on"]),
        ...(flags.includes("--token-file") ? [] : ["--key", this.#key]),
      ],
      ...["--mqtt", "0.0.0.0:8883", "--discovery", "mdns", "--socket", "/run/trivet/api.sock", ...flags],
    ];
    const loop =
      'while :; do until MALLOC_ARENA_MAX=1 "$@" 2>> /var/log/trivet.log; do sleep 2; done; rm /run/again || sleep infinity; done';
    const [program = "", ...args] = [...bootCommand(this, BUNDLE), "sh", "-c", loop, "agent", ...agent];
    const log = openSync(join(this.directory, "boot.log"), "a");
    this.#machine = spawn(program, args, { stdio: ["ignore", log, log] });
    closeSync(log);
  }

  /**
   * It answers no packet any more, and all its processes end. Unlike a real one, it loses nothing that is in the page cache. Resolves with
   * the time of the cut, by `performance.now`.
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
    await run("ip", ["netns", "exec", this.namespace, "sh", "-c", FORGET]);
    return cutMs;
  }

  /** A cable that is out stays so when the box boots. */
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
    return this.run([process.execPath, BUNDLE, ...args]);
  }

  /** As `trivet kubectl`, without the start of a Node. Words are split at spaces; `more` are not. */
  kubectl(words: string, ...more: readonly string[]): Promise<string> {
    return this.run([...KUBECTL, ...words.split(" "), ...more]);
  }

  apply(manifest: string): Promise<string> {
    return this.run([...KUBECTL, "apply", "-f", "-"], manifest);
  }

  async status(): Promise<StatusResponse> {
    return JSON.parse(await this.run(["curl", "-fsS", "--max-time", "10", "http://127.0.0.1:4001/status"]));
  }

  /** Resolves once this box says that Kubernetes is well, on so many boxes. */
  async untilWell(count: number): Promise<void> {
    await eventually(`${this.name} says that ${count} nodes are well`, async () => {
      const { kubernetes } = await this.status();
      if (kubernetes?.isWell && kubernetes.boxes.length === count) return true;
      throw new Error(JSON.stringify(kubernetes));
    });
  }

  /** Asks the box's network by multicast DNS. Resolves with the address. */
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

  /** As an upgrade does: it stops cleanly, and starts again. */
  async restartAgent(): Promise<void> {
    await this.run(["touch", "/run/again"]);
    await this.signalAgent("TERM");
    await eventually(
      "it has stopped",
      async () => (await this.run(["find", "/run", "-maxdepth", "1", "-name", "again"])) === "",
    );
  }

  /** What containerd lists: a line for each image. */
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

  /** Its first process. */
  get #init(): number {
    const pid = this.#machine?.pid;
    const init = Number.parseInt(readFileSync(`/proc/${pid}/task/${pid}/children`, "latin1"), 10);
    if (Number.isNaN(init)) throw new Error(`${this.name} is off`);
    return init;
  }
}

/** What a kernel forgets with its power. A dead pod's namespace may linger, and would answer for the next pod with its address. */
const FORGET = `ip link delete trivet0; ip route flush proto 84; nft delete table kube-proxy; ip -4 address flush dynamic`;
const KUBECTL = ["kubectl", "--kubeconfig=/run/trivet-kubernetes/kubeconfig", "--cache-dir=/run/kubectl"];

/** Subtests that build on those before them: after one has failed, the rest is left out. */
export function stepsOf(t: Test): (name: string, body: (t: Test) => Promise<unknown>) => Promise<void> {
  return async (name, body) => {
    if (t.passing()) await t.test(name, { timeout: 900_000 }, body);
  };
}
