import { execFile } from "node:child_process";
import { appendFile, copyFile, mkdir, writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import { promisify } from "node:util";
import type { Test } from "tap";
import { AgentProcess } from "../../harness/agent-process.ts";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { logPath } from "../../harness/logs.ts";
import { needPrograms } from "../../harness/programs.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { eventually } from "../kubernetes/shop.ts";
import { HostClient } from "../network/host-client.ts";
import { type VirtualHost, VirtualNetwork } from "../network/virtual-network.ts";
import { AddressServer } from "./address-server.ts";
import { Card } from "./card.ts";
import { EmulatedBox } from "./emulated-box.ts";
import type { Emulator } from "./emulators.ts";

const run = promisify(execFile);
export const SUBNET = "10.79.0";
const HTTP_PORT = 4001;
const MQTT_PORT = 8883;
/** Long timeouts, because an emulated box is slow. All nodes use the same values. */
const PACE = {
  "election-timeout-ms": 5_000,
  "election-timeout-max-ms": 30_000,
  "request-timeout-ms": 25_000,
};
/**
 * Kernel options that spare the emulator. With random addresses, it would translate a program again at each start. Each login would start
 * a user's systemd, and fill the console with audit records.
 */
const FASTER = "norandmaps mitigations=off init_on_alloc=0 audit=0 systemd.mask=user@.service";
const BOXES_MAX = 9;
export const SITE = "0421";
/** The deadline for every wait. */
export const DEADLINE_MS = 1_800_000;
/** A command costs an emulated box seconds of CPU time. */
const POLL_MS = 10_000;

export interface ShopOptions {
  readonly emulator: Emulator;
  /** What is written to the cards. */
  readonly image: string;
  /** The number of agents on this machine, which have no Kubernetes. */
  readonly agents: 0 | 2;
}

/** The network of a site, with its head office and any agents on this machine. Emulated boxes can be added to it. */
export class Shop {
  /** The agents on this machine. */
  readonly agents: readonly AgentProcess[];
  readonly office: HeadOffice;
  readonly #network: VirtualNetwork;
  readonly #options: ShopOptions;
  readonly #boxes: EmulatedBox[] = [];

  private constructor(
    network: VirtualNetwork,
    office: HeadOffice,
    agents: readonly AgentProcess[],
    options: ShopOptions,
  ) {
    this.#network = network;
    this.office = office;
    this.agents = agents;
    this.#options = options;
  }

  /** Opens a shop that is torn down with the test. */
  static async open(t: Test, options: ShopOptions): Promise<Shop> {
    needPrograms(options.emulator.program, ...options.emulator.files, "dnsmasq", "ssh", "ssh-keygen");
    const network = await VirtualNetwork.create(2, SUBNET);
    t.teardown(() => network.remove());
    const clients = network.hosts.slice(0, options.agents).map((host) => new HostClient(host));
    t.teardown(() => Promise.all(clients.map((client) => client.end())));
    const desk = network.hosts[0] as VirtualHost;
    const fixed = new Map(Array.from({ length: BOXES_MAX }, (_, nth) => [macOf(nth), addressOf(nth)]));
    const server = new AddressServer(desk, { fixed });
    t.teardown(() => server.end());
    const office = await HeadOffice.open(t, desk);
    await office.enrol(SITE);
    await run("ssh-keygen", ["-q", "-t", "ed25519", "-N", "", "-f", office.path("login")]);

    const directory = office.path("agents");
    const key = office.path(`secrets/${SITE}.cluster-key`);
    const pace = Object.entries(PACE).flatMap(([name, value]) => [`--${name}`, String(value)]);
    const agents = clients.map((place, nth) => {
      const name = `n${nth + 1}`;
      return new AgentProcess({
        name,
        directory: join(directory, name),
        http: HTTP_PORT,
        mqtt: MQTT_PORT,
        place,
        args: ["--key", key, "--cluster", SITE, "--discovery", "mdns", "--bootstrap-expect", "2", ...pace],
        deadlineMs: DEADLINE_MS,
      });
    });
    if (agents.length > 0) {
      await mkdir(directory);
      const cluster = await TestCluster.startAll(directory, agents);
      t.teardown(() => cluster.end());
    }
    const shop = new Shop(network, office, agents, options);
    t.teardown(async () => {
      if (!t.passing()) await shop.#keepLogs();
      await Promise.all(shop.#boxes.map((box) => box.cutPower()));
    });
    return shop;
  }

  async #keepLogs(): Promise<void> {
    for (const box of this.#boxes) {
      const name = basename(box.card.path);
      await copyFile(`${box.card.path}.console`, logPath(`${name}-console.log`));
      if (this.#options.emulator.hasNetwork)
        await writeFile(logPath(`${name}.log`), await box.run("journalctl --lines=5000").catch(String));
    }
  }

  /** Adds a box whose card has the image, and what `trivet card` writes with `flags`. The box is off. */
  async addBox(...flags: readonly string[]): Promise<EmulatedBox> {
    const { emulator, image, agents } = this.#options;
    const nth = this.#boxes.length;
    const card = await Card.flash(image, this.office.path(`card-${nth}`));
    const mounted = `${card.path}.mounted`;
    await card.insert(mounted);
    await this.office.run("card", mounted, "--site", SITE, "--ssh-key", "login.pub", ...flags);
    const settings = Object.entries({ ...PACE, ...(agents > 0 && { kubernetes: "off" }) });
    await appendFile(
      join(mounted, "trivet/trivet.yaml"),
      settings.map((pair) => `${pair.join(": ")}\n`).join(""),
    );
    await card.eject(mounted);
    await writeFile(`${card.path}.cfg`, `set options="${emulator.options} ${FASTER}"\n`);
    await card.mtools("trivet-boot", "mcopy", `${card.path}.cfg`, "::EFI/debian/custom.cfg");
    const box = new EmulatedBox({
      emulator,
      card,
      mac: macOf(nth),
      address: flags.join(" ").match(/(?<=--address )[\d.]+/)?.[0] ?? addressOf(nth),
      port: await this.#network.addTap(),
      desk: { host: this.#network.hosts[0] as VirtualHost, key: this.office.path("login") },
    });
    this.#boxes.push(box);
    return box;
  }
}

/** Runs the command on the box until its output matches, and resolves with that output. */
export function untilShown(box: EmulatedBox, command: string, wanted: RegExp): Promise<string> {
  const poll = async (): Promise<string> => {
    const shown = await box.run(command);
    if (wanted.test(shown)) return shown;
    throw new Error(shown);
  };
  return eventually(`${command} shows ${wanted}`, poll, DEADLINE_MS, POLL_MS);
}

/** Switches `box` on. Resolves with a function that logs the time since then. */
export async function switchOn(
  t: Test,
  box: EmulatedBox,
  options = { hasNoise: true },
): Promise<(what: string) => void> {
  const startMs = performance.now();
  await box.start(options);
  return (what) =>
    t.comment(`${Math.round((performance.now() - startMs) / 1_000)} s from power-on until ${what}`);
}

function macOf(nth: number): string {
  return `52:54:00:00:00:0${nth + 1}`;
}

function addressOf(nth: number): string {
  return `${SUBNET}.${101 + nth}`;
}
