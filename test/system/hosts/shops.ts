import { randomBytes } from "node:crypto";
import type { Test } from "tap";
import type { NodeSummary } from "../../../agent/core/status/node-summaries.ts";
import { until } from "../../harness/until.ts";
import { HostClient } from "../network/host-client.ts";
import type { VirtualNetwork } from "../network/virtual-network.ts";
import type { DebianRelease } from "./debian-base.ts";
import { type DebianHost, DebianHosts } from "./debian-hosts.ts";
import { API, SaleWriter } from "./sale-writer.ts";

export const DEADLINE_MS = 180_000;

/**
 * Hosts with only the cluster key, for a test to install the agent on. A client then writes continuously, whatever happens to them,
 * and every acknowledged write must end up on every host.
 */
export class Shops {
  readonly #machines: DebianHosts;
  readonly #clients: readonly HostClient[];
  #writer: SaleWriter | null = null;

  static async boot(count: number, release: DebianRelease): Promise<Shops> {
    const shops = new Shops(await DebianHosts.boot(count, release));
    const key = randomBytes(32).toString("hex");
    for (const host of shops.hosts) await host.write("etc/credstore/trivet-key", key);
    return shops;
  }

  private constructor(machines: DebianHosts) {
    this.#machines = machines;
    this.#clients = machines.network.hosts.map((host) => new HostClient(host));
  }

  async end(): Promise<void> {
    await this.#writer?.stop();
    await Promise.all(this.#clients.map((client) => client.end()));
    await this.#machines.end();
  }

  get hosts(): readonly DebianHost[] {
    return this.#machines.hosts;
  }

  get network(): VirtualNetwork {
    return this.#machines.network;
  }

  at(nth: number): DebianHost {
    const host = this.hosts[nth];
    if (host === undefined) throw new Error(`there is no host ${nth}`);
    return host;
  }

  /** The number of the host that leads. */
  leader(): Promise<number> {
    return until("somebody leads", DEADLINE_MS, async () => {
      const nodes = JSON.parse(
        await this.at(0).run("trivet", "node", "list", "--json"),
      ) as readonly NodeSummary[];
      const name = nodes.find(({ isLeader }) => isLeader)?.name;
      const nth = this.hosts.findIndex((host) => host.name === name);
      return nth < 0 ? null : nth;
    });
  }

  async untilHealthy(): Promise<void> {
    const size = this.hosts.length;
    for (const host of this.hosts)
      await until(`all vote, as ${host.name} sees it`, DEADLINE_MS, async () => {
        const status = await host.run("trivet", "status").catch(() => "");
        // The site may have a warning that does not concern its voters, such as an unreachable head office.
        const voters = `${size} of ${size} voters, tolerates ${Math.floor((size - 1) / 2)} more`;
        return new RegExp(`^(?:HA: yes,|degraded:) ${voters}`).test(status) ? true : null;
      });
  }

  /** Checks that the hosts form one cluster, and starts the writing client. */
  async open(t: Test): Promise<void> {
    await t.test("form one cluster", async (t) => {
      await this.untilHealthy();
      await this.at(0).run("trivet", "sql", "CREATE TABLE sale (id INTEGER PRIMARY KEY)");
      const status = await this.at(1).run("systemctl", "status", "trivet");
      t.match(status, /Status: "\w+; (?:HA: yes,|degraded:) \d of \d voters, tolerates \d more/);
      const security = await this.at(1).run("systemd-analyze", "security", "trivet");
      const [, exposure = ""] = /exposure level for trivet.service: ([\d.]+)/.exec(security) ?? [];
      t.ok(exposure !== "" && Number(exposure) <= 2, `exposure ${exposure}`);
    });
    this.#writer = new SaleWriter(this.#clients);
  }

  /** Runs `act` on the hosts, and checks that writes continue and the cluster soon becomes healthy again. */
  async phase(t: Test, what: string, act: (t: Test) => Promise<void>): Promise<void> {
    const writer = this.#openWriter;
    await t.test(what, async (t) => {
      const before = writer.count;
      writer.takeWorstMs();
      await act(t).catch(async (error: unknown) => {
        const journal = ["journalctl", "--unit=trivet", "--no-pager", "--lines=50"] as const;
        for (const host of this.hosts) t.comment(host.name, await host.run(...journal).catch(String));
        throw error;
      });
      // Wait for new writes first, because the hosts' view of each other may predate the event.
      const after = writer.count;
      const enough = after + this.hosts.length;
      await until("writes go on", DEADLINE_MS, async () => (writer.count > enough ? true : null));
      await this.untilHealthy();
      t.comment(
        `${writer.count - before} writes, at most ${Math.round(writer.takeWorstMs())} ms between two`,
      );
    });
  }

  /** Stops the client and checks that nothing was lost. */
  async close(t: Test): Promise<void> {
    const writer = this.#openWriter;
    await t.test("have lost nothing", async (t) => {
      await writer.stop();
      for (const [nth, client] of this.#clients.entries()) {
        const body = JSON.stringify(["SELECT count(*), max(id) FROM sale"]);
        const request = { method: "POST", body, deadlineMs: 10_000 } as const;
        const answer = await client.request(`${API}/db/query?level=linearizable`, request);
        const [[count, last] = []] = JSON.parse(answer.body).results[0].values as number[][];
        t.equal(count, last, this.at(nth).name);
        t.ok((last ?? 0) >= writer.count);
      }
    });
  }

  get #openWriter(): SaleWriter {
    if (this.#writer === null) throw new Error("open() first");
    return this.#writer;
  }
}
