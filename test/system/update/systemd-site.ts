import { randomBytes } from "node:crypto";
import { readFile } from "node:fs/promises";
import { setTimeout as delay } from "node:timers/promises";
import type { StatusResponse } from "../../../agent/cli/format-status.ts";
import type { HeadOffice } from "../../harness/fleet/head-office.ts";
import type { DebianHost } from "../hosts/debian-hosts.ts";
import { API } from "../hosts/sale-writer.ts";
import { eventually } from "../kubernetes/shop.ts";
import { HostClient } from "../network/host-client.ts";
import { shortenVerify } from "./packages.ts";

export const WAIT_MS = 600_000;
const POLL_MS = 500;
const SALE_GAP_MS = 100;

/** One site of Debian hosts with systemd, which is enrolled in the head office's fleet. */
export class SystemdSite {
  readonly name: string;
  readonly hosts: readonly DebianHost[];
  /** The ids of the acknowledged sales, and why each other sale has failed. */
  readonly sales = { ids: [] as number[], failures: [] as string[] };
  readonly #clients: readonly HostClient[];
  #selling: Promise<void> | null = null;
  #isSelling = true;

  constructor(name: string, hosts: readonly DebianHost[]) {
    this.name = name;
    this.hosts = hosts;
    this.#clients = hosts.map(({ place }) => new HostClient(place));
  }

  /** Installs the packages by hand, and resolves once all hosts are members. */
  async install(office: HeadOffice, packages: readonly string[]): Promise<void> {
    const files = {
      "etc/credstore/trivet-key": randomBytes(32).toString("hex"),
      "etc/credstore/trivet-site": await readFile(await office.enrol(this.name), "utf8"),
      "root/artifact.key.pem": await readFile(office.path("secrets/artifact.key.pem"), "utf8"),
      "etc/default/trivet": `TRIVET_CLUSTER=${this.name}\nTRIVET_BOOTSTRAP_EXPECT=${this.hosts.length}\n`,
    };
    const install = async (host: DebianHost): Promise<void> => {
      for (const [path, text] of Object.entries(files)) await host.write(path, text);
      await host.install(...packages);
      await sh(host, "install -m 644 /root/artifact.key.pem /etc/trivet/artifact-keys");
      await sh(host, shortenVerify(5, 40));
    };
    await Promise.all(this.hosts.map(install));
    await this.untilAll(
      "the site has formed",
      ({ members, fleet }) => members.length === this.hosts.length && fleet?.isLinked === true,
    );
  }

  /** Resolves with null if the host's agent does not respond. */
  async statusOf(host: DebianHost): Promise<StatusResponse | null> {
    const answer = await this.#clients[this.hosts.indexOf(host)]
      ?.request(`${API}/status`, { method: "GET", deadlineMs: 5_000 })
      .catch(() => null);
    return answer?.status === 200 ? JSON.parse(answer.body) : null;
  }

  /** Waits until the status of every host meets the condition. */
  async untilAll(what: string, isMet: (status: StatusResponse) => boolean): Promise<void> {
    const poll = async (): Promise<true> => {
      for (const host of this.hosts) {
        const status = await this.statusOf(host);
        if (status === null || !isMet(status))
          throw new Error(
            `${host.name}: ${JSON.stringify([status?.version, status?.cluster.health, status?.fleet])}`,
          );
      }
      return true;
    };
    await eventually(what, poll, WAIT_MS, POLL_MS);
  }

  /** Waits until the status of some host meets the condition, and resolves with that host. */
  untilOne(what: string, isMet: (status: StatusResponse) => boolean): Promise<DebianHost> {
    const poll = async (): Promise<DebianHost | null> => {
      const statuses = await Promise.all(this.hosts.map((host) => this.statusOf(host)));
      return this.hosts[statuses.findIndex((status) => status !== null && isMet(status))] ?? null;
    };
    return eventually(what, poll, WAIT_MS, POLL_MS / 5);
  }

  /** Starts a till. Like Trivet's own clients, it moves on to the next box if one is down or unavailable. It never tries a box twice. */
  async startSelling(): Promise<void> {
    await sh(this.hosts[0] as DebianHost, "trivet sql 'CREATE TABLE sale (id INTEGER PRIMARY KEY)'");
    this.#selling = (async () => {
      for (let id = 1; this.#isSelling; id++) {
        const faults = await this.#sell(id);
        if (faults === null) this.sales.ids.push(id);
        else this.sales.failures.push(faults);
        await delay(SALE_GAP_MS);
      }
    })();
  }

  async end(): Promise<void> {
    await this.stopSelling();
    await Promise.all(this.#clients.map((client) => client.end()));
  }

  async stopSelling(): Promise<void> {
    this.#isSelling = false;
    await this.#selling;
  }

  /** Resolves with null if the sale was acknowledged. */
  async #sell(id: number): Promise<string | null> {
    const body = JSON.stringify([["INSERT INTO sale VALUES (?)", id]]);
    const faults: string[] = [];
    for (const client of this.#clients) {
      const answer = await client
        .request(`${API}/db/execute`, { method: "POST", body, deadlineMs: 15_000 })
        .catch((error: Error) => ({ status: 503, body: error.message }));
      if (answer.status === 200 && !answer.body.includes('"error"')) return null;
      faults.push(answer.body);
      if (answer.status !== 503) break;
    }
    return faults.join("; ");
  }
}

export async function sh(host: DebianHost, script: string): Promise<string> {
  return (await host.run("sh", "-ec", script)).trim();
}

/** Resolves with the path of the Node that a service runs on. It ends in "(deleted)" if that file has been replaced or removed since. */
export function nodeOf(host: DebianHost, unit = "trivet"): Promise<string> {
  return sh(host, `readlink /proc/$(systemctl show --value --property=MainPID ${unit})/exe`);
}

/** Makes each host's installer wait in a phase, until the file `/run/go-PHASE` exists or the box reboots. */
export function pauseIn(hosts: readonly DebianHost[], path: string): Promise<unknown> {
  const hook =
    '#!/bin/sh\n[ "$FW_ATTEMPT" = 1 ] || exit 0\ntouch /run/in-$FW_PHASE\nuntil [ -e /run/go-$FW_PHASE ]; do sleep 0.2; done\n';
  return Promise.all(
    hosts.map((host) =>
      sh(host, `install -D -m 755 /dev/stdin /etc/trivet/firmware-hooks/${path} <<'END'\n${hook}END`),
    ),
  );
}

export function untilPaused(hosts: readonly DebianHost[], phase: string): Promise<DebianHost> {
  const poll = () => Promise.any(hosts.map((host) => sh(host, `test -e /run/in-${phase}`).then(() => host)));
  return eventually(`an installer is in ${phase}`, poll, WAIT_MS, 300);
}
