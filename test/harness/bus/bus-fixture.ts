import { type ChildProcess, spawn } from "node:child_process";
import { createPrivateKey, type KeyObject, randomUUID } from "node:crypto";
import { once } from "node:events";
import { connect, createServer, type Server, type Socket } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as delay } from "node:timers/promises";
import { type IClientOptions, MqttClient } from "mqtt";
import { Bus, type BusOptions } from "../../../agent/core/bus/bus.ts";
import {
  ClusterCipher,
  type ClusterCipherOptions,
} from "../../../agent/core/bus/encryption/cluster-cipher.ts";
import { ENVELOPE, type Fragment } from "../../../agent/core/bus/envelope.ts";
import type { PeerEvent } from "../../../agent/core/bus/mesh/peer-table.ts";
import type { PresenceBody, PresenceMessage } from "../../../agent/core/bus/presence.ts";
import { NodeCertificate } from "../../../agent/core/tls/node-certificate.ts";
import { TlsClient } from "../../../agent/core/tls/tls-client.ts";
import type { Scope } from "../../../agent/platform/async/scope.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { ringOf } from "../../../agent/platform/crypto/cluster-key.ts";
import { nodeIdOfKey, publicKeyOf } from "../../../agent/platform/crypto/identity-key.ts";
import type { Logger } from "../../../agent/platform/logger.ts";
import { testRandom } from "../test-random.ts";
import { testScope } from "../test-scope.ts";
import { DEADLINE_MS } from "../until.ts";

export const CLUSTER = "test";
const LIFE_MS = 3_600_000;
const RING = ringOf(Buffer.alloc(32, "test"));
export const quietLogger: Logger = { log: () => undefined };

/** A recognizable node ID that begins with this hexadecimal digit. */
export function nodeIdOf(digit: string): string {
  return identityOf(digit).nodeId;
}

const identities = new Map<string, Pick<BusOptions, "identity" | "nodeId">>();

/** A fixed identity whose node ID begins with this hexadecimal digit. */
export function identityOf(digit: string): Pick<BusOptions, "identity" | "nodeId"> {
  const pkcs8 = Buffer.from("302e020100300506032b657004220420", "hex");
  for (let seed = 0; seed < 256; seed++) {
    const known = identities.get(digit);
    if (known !== undefined) return known;
    const key = Buffer.concat([pkcs8, Buffer.alloc(32, seed)]);
    const identity = createPrivateKey({ key, type: "pkcs8", format: "der" });
    const nodeId = nodeIdOfKey(publicKeyOf(identity));
    if (nodeId.startsWith(digit)) identities.set(digit, { identity, nodeId });
  }
  throw new Error(`no node id begins with ${digit}`);
}

/** The encryption of a new process of the node `digit`. */
export function cipherOf(digit: string, options: Partial<ClusterCipherOptions> = {}): ClusterCipher {
  const { identity } = identityOf(digit);
  return new ClusterCipher({ identity, ring: RING, cluster: CLUSTER, peersMax: 4, ...options });
}

/** The presence of a node that is up. */
export function presenceMessageOf(digit: string, epoch = 1): PresenceMessage {
  return {
    nodeId: nodeIdOf(digit),
    epoch,
    revision: 1,
    connection: 1,
    up: true,
    body: presenceOf(digit, null),
  };
}

/** Throws unless `from` has decrypted the presence of `to`. */
export function encrypted(from: ClusterCipher, to: string, plain: Uint8Array | string): Buffer {
  const packet = from.encryptDatagram(to, Buffer.from(plain));
  if (packet === null) throw new Error(`nothing is known of ${to}`);
  return packet;
}

export function presenceOf(name: string, broker: string | null): PresenceBody {
  return {
    name,
    version: "0.0.0",
    memberId: `member-${name}`,
    clusterId: null,
    api: null,
    broker,
    role: "voter",
    raft: { term: 1, leader: null },
  };
}

/** A datagram on the first path, from a sender that has nothing to acknowledge. */
export function encodePlain(
  epoch: number,
  seq: number,
  kind: string,
  body: Uint8Array,
  fragment: Fragment | null,
): Buffer {
  return ENVELOPE.encode({ epoch, seq, path: 0, heard: [], kind, body, fragment });
}

export type TestBus = Bus & { close(): Promise<void> };

export type TestBusOptions = Omit<BusOptions, "scope" | "ring" | "tls" | "certificate"> & Partial<BusOptions>;

/** Opens a bus in a scope of its own, which `close` ends. */
export async function openTestBus(options: TestBusOptions): Promise<TestBus> {
  const { identity, cluster, ring = RING } = options;
  const scope = testScope(options.clock);
  const certificate = certificateOf(identity, scope, { cluster, ring });
  const tls = new TlsClient({ certificate, siteAuthorities: null });
  const bus = await Bus.open({ ring, tls, certificate, ...options, scope });
  return Object.assign(bus, { close: () => scope.close() });
}

/** A bus on loopback that has announced itself. */
export async function openBus(digit: string, options: Partial<TestBusOptions> = {}): Promise<TestBus> {
  const bus = await openTestBus({
    cluster: CLUSTER,
    ...identityOf(digit),
    epoch: 1,
    keepEpoch: async () => undefined,
    listen: { host: "127.0.0.1", port: 0 },
    seeds: [],
    clock: systemClock,
    random: testRandom,
    logger: quietLogger,
    ...options,
  });
  bus.announce(presenceOf(digit, bus.brokerUrl));
  return bus;
}

/** Like `openBus`, but with the given cluster key. */
export function openBusWithKey(
  digit: string,
  clusterKey: Uint8Array,
  options: Partial<TestBusOptions> = {},
): Promise<TestBus> {
  return openBus(digit, { ring: ringOf(clusterKey), ...options });
}

/** The broker's URL of a bus that has one. */
export function urlOf(bus: Bus): string {
  if (bus.brokerUrl === null) throw new Error("the bus has no broker");
  return bus.brokerUrl;
}

/** Resolves with the first peer event that `wanted` accepts; rejects at the deadline. */
export function nextPeerEvent(bus: Bus, wanted: (event: PeerEvent) => boolean): Promise<PeerEvent> {
  return new Promise((resolve, reject) => {
    const deadline = setTimeout(() => reject(new Error("Timed out: no such peer event")), DEADLINE_MS);
    const stop = bus.onPeer((event) => {
      if (!wanted(event)) return;
      stop();
      clearTimeout(deadline);
      resolve(event);
    });
  });
}

/** Polls until `condition` holds, for changes that have no event. Rejects at the deadline. */
export async function eventually(what: string, condition: () => boolean): Promise<void> {
  const deadlineMs = performance.now() + DEADLINE_MS;
  while (!condition()) {
    if (performance.now() > deadlineMs) throw new Error(`Timed out: ${what}`);
    await delay(2);
  }
}

/** Waits until every bus has a link to every other bus's broker and sees its node as up. */
export async function meshed(...buses: readonly Bus[]): Promise<void> {
  for (const bus of buses) {
    await eventually("all linked to all", () => {
      const linked = bus.links().filter((link) => link.up).length;
      const up = [...bus.peers().values()].filter((peer) => peer.up).length;
      return linked >= buses.length - 1 && up >= buses.length - 1;
    });
  }
}

export interface RawClient {
  readonly client: MqttClient;
  readonly socket: Socket;
  /** Resolves when the connection ends. */
  readonly ended: Promise<void>;
}

/** The cluster to which a client proves that it belongs. The default is that of `openBus`. */
export type Membership = Partial<Pick<BusOptions, "cluster" | "ring">>;

/** A certificate for the node that has this identity key. It is renewed until `scope` closes. */
export function certificateOf(
  privateKey: KeyObject,
  scope: Scope,
  { cluster = CLUSTER, ring = RING }: Membership = {},
): NodeCertificate {
  return new NodeCertificate({ privateKey, cluster, ring, scope, lifeMs: LIFE_MS });
}

/** Connects with the certificate of the node `digit`. */
export function connectAs(
  digit: string,
  address: { host: string; port: number },
  membership?: Membership,
): Socket {
  const scope = testScope();
  const certificate = certificateOf(identityOf(digit).identity, scope, membership);
  return new TlsClient({ certificate, siteAuthorities: null })
    .connect(address)
    .once("close", () => void scope.close());
}

/** An MQTT client, for messages that a Bus would never send. Over TLS, it acts as the node with whose ID its client ID begins. */
export async function rawClient(
  url: string,
  options: IClientOptions = {},
  membership?: Membership,
): Promise<RawClient> {
  const { protocol, hostname, port } = new URL(url);
  const { clientId = `${nodeIdOf("f")}-${randomUUID()}` } = options;
  const address = { host: hostname, port: Number(port), noDelay: true };
  const socket =
    protocol === "mqtts:" ? connectAs(clientId.charAt(0), address, membership) : connect(address);
  const client = new MqttClient(() => socket, {
    protocolVersion: 4,
    clean: true,
    reconnectPeriod: 0,
    timerVariant: "native",
    ...options,
    clientId,
  });
  client.on("error", () => undefined);
  const ended = new Promise<void>((resolve) => client.once("close", () => resolve()));
  const connected = new Promise<void>((resolve) => client.once("connect", () => resolve()));
  await Promise.race([connected, ended]);
  return { client, socket, ended };
}

/** A TCP relay in front of a broker, so that a test can cut the connection or stall it in one direction. */
export class Cable {
  readonly #server: Server;
  readonly #ways: Record<Direction, Set<readonly [from: Socket, to: Socket]>> = {
    toBroker: new Set(),
    fromBroker: new Set(),
  };
  readonly #stopped = new Set<Direction>();
  #target: string;

  static async to(target: string): Promise<Cable> {
    const cable = new Cable(target);
    cable.#server.listen(0, "127.0.0.1");
    await once(cable.#server, "listening");
    return cable;
  }

  private constructor(target: string) {
    this.#target = target;
    this.#server = createServer({ noDelay: true }, (near) => {
      const { hostname, port } = new URL(this.#target);
      const far = connect({ host: hostname, port: Number(port), noDelay: true });
      this.#join("toBroker", near, far);
      this.#join("fromBroker", far, near);
    });
  }

  #join(direction: Direction, from: Socket, to: Socket): void {
    const way = [from, to] as const;
    this.#ways[direction].add(way);
    from.on("error", () => to.destroy());
    from.on("close", () => {
      this.#ways[direction].delete(way);
      to.destroy();
    });
    if (!this.#stopped.has(direction)) from.pipe(to);
  }

  get url(): string {
    const address = this.#server.address();
    if (address === null || typeof address === "string") throw new Error("the cable is not plugged in");
    return `${new URL(this.#target).protocol}//127.0.0.1:${address.port}`;
  }

  /** Stops forwarding in this direction. All connections stay open. */
  stop(direction: Direction): void {
    this.#stopped.add(direction);
    for (const [from, to] of this.#ways[direction]) from.unpipe(to).pause();
  }

  /** Resumes forwarding, starting with the data that was held back. */
  resume(direction: Direction): void {
    this.#stopped.delete(direction);
    for (const [from, to] of this.#ways[direction]) from.pipe(to);
  }

  /** Closes all connections and accepts no new ones. */
  cut(): void {
    this.#server.close();
    for (const [from] of [...this.#ways.toBroker, ...this.#ways.fromBroker]) from.destroy();
  }
}

type Direction = "toBroker" | "fromBroker";

/** A node in a process of its own: `bus-child.ts`. */
export class ChildNode {
  readonly process: ChildProcess;
  readonly brokerUrl: string;

  static async start(digit: string, epoch: number, seeds: readonly string[]): Promise<ChildNode> {
    const script = join(import.meta.dirname, "bus-child.ts");
    const child = spawn(process.execPath, [script, digit, String(epoch), ...seeds], {
      stdio: ["ignore", "pipe", "inherit"],
    });
    const lines = createInterface({ input: child.stdout });
    const [line] = await once(lines, "line");
    return new ChildNode(child, String(line));
  }

  private constructor(child: ChildProcess, brokerUrl: string) {
    this.process = child;
    this.brokerUrl = brokerUrl;
  }

  /** kill -9; resolves with the time of the signal. */
  async kill(): Promise<number> {
    const exited = once(this.process, "exit");
    const atMs = performance.now();
    this.process.kill("SIGKILL");
    await exited;
    return atMs;
  }
}
