import { spawn } from "node:child_process";
import { once } from "node:events";
import { appendFile, mkdtemp, open, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { Test } from "tap";
import { AgentProcess } from "../../harness/agent-process.ts";
import { BUNDLE, programEnv } from "../../harness/bundle.ts";
import { Desk, WAIT_MS } from "../../harness/fleet/desk.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto, type MosquittoOptions } from "../../harness/mosquitto.ts";
import { selfSigned } from "../../harness/self-signed.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const OFFICE = { operator: "boss", rollout: "steps", collector: "rows" };

/** The desk of the fleet `shop`, whose operator runs the broker. The test must start that on `port`. */
export class OwnBrokerDesk extends Desk {
  readonly office = OFFICE;
  /** The sites' passwords. */
  readonly sites: Record<string, string> = {};
  readonly port: number;
  readonly tls: Awaited<ReturnType<typeof selfSigned>>;
  readonly #t: Test;

  private constructor(t: Test, directory: string, port: number, tls: OwnBrokerDesk["tls"]) {
    super(directory);
    this.#t = t;
    this.port = port;
    this.tls = tls;
  }

  static async open(t: Test, ...sites: readonly string[]): Promise<OwnBrokerDesk> {
    const directory = await mkdtemp(join(tmpdir(), "trivet-desk-"));
    t.teardown(() => rm(directory, { recursive: true, force: true, maxRetries: 10 }));
    const [port = 0] = await freePorts(1);
    const desk = new OwnBrokerDesk(t, directory, port, await selfSigned(directory));
    await desk.run(`fleet init shop --broker mqtts://127.0.0.1:${port} --broker-ca tls.crt`);
    await desk.run("site create --generate-password", ...sites);
    for (const site of sites) desk.sites[site] = (await desk.read(`secrets/${site}.password`)).trim();
    for (const [user, password] of Object.entries(OFFICE))
      await writeFile(desk.path(`secrets/${user}.password`), password);
    await appendFile(desk.path("fleet.yaml"), "settings: { capture: [sale] }\napps: { till: { vat: 19 } }\n");
    return desk;
  }

  /** Starts Mosquitto with the configuration and the access list that Trivet ships. */
  async startMosquitto(options: Partial<MosquittoOptions> = {}): Promise<Mosquitto> {
    const files = { "tls.crt": this.tls.certificate, "tls.key": this.tls.key, ...options.files };
    const users = { ...this.office, ...this.sites };
    const mosquitto = await Mosquitto.start({ port: this.port, config: "fleet", users, ...options, files });
    this.#t.teardown(() => mosquitto.end());
    return mosquitto;
  }

  async setVat(vat: number): Promise<void> {
    await writeFile(
      this.path("fleet.yaml"),
      (await this.read("fleet.yaml")).replace(/vat: \d+/, `vat: ${vat}`),
    );
  }

  /** Starts a site of one box. */
  async startSite(site: string): Promise<AgentProcess> {
    const [http = 0] = await freePorts(1);
    const box = new AgentProcess({
      name: `till-${site}`,
      directory: this.path(`${site}-data`),
      http,
      mqtt: null,
      key: this.path(`secrets/${site}.cluster-key`),
      args: [
        "--site-file",
        this.path(`secrets/${site}.site`),
        "--app-dir",
        this.path(`${site}-apps`),
        "--bootstrap-expect",
        "1",
      ],
    });
    box.start();
    this.#t.teardown(() => (box.isRunning ? box.kill() : undefined));
    return box;
  }

  /** Resolves once the site's till has this configuration. It runs no command, because `fleet status` would send the documents. */
  async untilTill(site: string, wanted: RegExp): Promise<void> {
    const read = () => this.read(`${site}-apps/till.json`).catch(() => "");
    await until(`site ${site} has ${wanted}`, 2 * WAIT_MS, async () => wanted.exec(await read()));
  }

  /** Starts the collector in `cwd`. Resolves with functions that read its output and its log. */
  async startCollector(cwd = this.directory): Promise<Record<"lines" | "log", () => Promise<string>>> {
    const paths = [join(cwd, "collected.jsonl"), join(cwd, "collector.log")] as const;
    const files = await Promise.all(paths.map((path) => open(path, "a")));
    const child = spawn(process.execPath, [BUNDLE, "fleet", "collect", "--into", "-"], {
      cwd,
      env: programEnv(),
      stdio: ["ignore", ...files.map(({ fd }) => fd)],
    });
    this.#t.teardown(() => child.kill("SIGKILL") && once(child, "exit"));
    await Promise.all(files.map((file) => file.close()));
    const log = () => readFile(paths[1], "utf8");
    await until("the collector runs", DEADLINE_MS, async () => /Collecting/.exec(await log()));
    return { lines: () => readFile(paths[0], "utf8"), log };
  }
}
