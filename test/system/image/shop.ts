import { execFile } from "node:child_process";
import { mkdtemp, readFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import type { Test } from "tap";
import { AgentProcess } from "../../harness/agent-process.ts";
import { newKeyFile } from "../../harness/key-cluster.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { HostClient } from "../network/host-client.ts";
import { type VirtualHost, VirtualNetwork } from "../network/virtual-network.ts";
import { AddressServer } from "./address-server.ts";
import { EmulatedBox } from "./emulated-box.ts";
import type { Emulator } from "./emulators.ts";
import { flashCard } from "./flash-card.ts";

const run = promisify(execFile);
const SUBNET = "10.79.0";
const HTTP_PORT = 4001;
const MQTT_PORT = 8883;
/** Long timeouts, because an emulated box is slow. All nodes use the same values. */
const PACE = {
  "election-timeout-ms": 5_000,
  "election-timeout-max-ms": 30_000,
  "request-timeout-ms": 25_000,
};
const BOXES_MAX = 9;
/** How many lines of each log are printed when a test fails. */
const LINES = 60;

export interface ShopOptions {
  readonly emulator: Emulator;
  /** What is written to the cards. */
  readonly image: string;
  /** The deadline for every wait. */
  readonly deadlineMs: number;
}

/** A network with a cluster of two agents on this machine, to which emulated boxes can be added. */
export class Shop {
  readonly cluster: TestCluster;
  /** The host from which a test logs in to the boxes, and on which it runs servers for them. */
  readonly desk: VirtualHost;
  readonly #network: VirtualNetwork;
  readonly #options: ShopOptions;
  readonly #boxes: EmulatedBox[] = [];

  private constructor(network: VirtualNetwork, cluster: TestCluster, options: ShopOptions) {
    const [desk] = network.hosts;
    if (desk === undefined) throw new Error("two hosts");
    this.desk = desk;
    this.#network = network;
    this.cluster = cluster;
    this.#options = options;
  }

  /** Opens a shop that is torn down with the test. */
  static async open(t: Test, options: ShopOptions): Promise<Shop> {
    const network = await VirtualNetwork.create(2, SUBNET);
    t.teardown(() => network.remove());
    const clients = network.hosts.map((host) => new HostClient(host));
    t.teardown(() => Promise.all(clients.map((client) => client.end())));
    const [router] = network.hosts;
    if (router === undefined) throw new Error("two hosts");
    const addresses = Array.from({ length: BOXES_MAX }, (_, nth) => [macOf(nth), addressOf(nth)] as const);
    const server = new AddressServer(router, new Map(addresses));
    t.teardown(() => server.end());

    const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
    const key = await newKeyFile(directory);
    await run("ssh-keygen", ["-q", "-t", "ed25519", "-N", "", "-f", join(directory, "login")]);
    const pace = Object.entries(PACE).flatMap(([name, value]) => [`--${name}`, String(value)]);
    const agents = clients.map((place, nth) => {
      const name = `n${nth + 1}`;
      return new AgentProcess({
        ...{ name, directory: join(directory, name), http: HTTP_PORT, mqtt: MQTT_PORT, place },
        args: ["--key", key, "--discovery", "mdns", "--bootstrap-expect", "2", ...pace],
        deadlineMs: options.deadlineMs,
      });
    });
    const cluster = await TestCluster.startAll(directory, agents);
    t.teardown(() => cluster.end());
    const shop = new Shop(network, cluster, options);
    t.teardown(async () => {
      if (!t.passing()) await shop.#tell(t);
      await Promise.all(shop.#boxes.map((box) => box.cutPower()));
    });
    return shop;
  }

  /** Prints the logs after a test has failed. */
  async #tell(t: Test): Promise<void> {
    for (const { name, lines } of this.cluster.agents) t.comment(name, lines.slice(-LINES).join("\n"));
    for (const box of this.#boxes) {
      t.comment("the serial port of a box", await box.consoleTail());
      if (!this.#options.emulator.hasNetwork) continue;
      const journal = `journalctl --unit=trivet --no-pager --lines=${LINES}`;
      t.comment("its agent", await box.run(journal).catch(String));
    }
  }

  /** Adds a box whose card has the image and the cluster key, as the README describes. The box is off. */
  async addBox(): Promise<EmulatedBox> {
    const { directory } = this.cluster;
    const nth = this.#boxes.length;
    const card = join(directory, `card-${nth}`);
    await flashCard(this.#options.image, card, {
      "trivet-key": await readFile(join(directory, "cluster.key"), "utf8"),
      "trivet.yaml": Object.entries(PACE)
        .map(([name, value]) => `${name}: ${value}\n`)
        .join(""),
      authorized_keys: await readFile(join(directory, "login.pub"), "utf8"),
    });
    await this.#options.emulator.prepare(card);
    const box = new EmulatedBox({
      ...{ emulator: this.#options.emulator, card, mac: macOf(nth), address: addressOf(nth) },
      port: await this.#network.addTap(),
      desk: { host: this.desk, key: join(directory, "login") },
    });
    this.#boxes.push(box);
    return box;
  }
}

function macOf(nth: number): string {
  return `52:54:00:00:00:0${nth + 1}`;
}

function addressOf(nth: number): string {
  return `${SUBNET}.${101 + nth}`;
}
