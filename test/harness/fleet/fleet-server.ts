import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { appendFileSync, closeSync, existsSync, openSync } from "node:fs";
import { appendFile, readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { KILL_WITH_PARENT } from "../agent-place.ts";
import { logPath } from "../logs.ts";
import { pathOf } from "../programs.ts";
import { DEADLINE_MS, until } from "../until.ts";

/** The broker in a fleet's `server/`, started by hand as its `mosquitto.conf` describes. */
export class FleetServer {
  readonly lines: string[] = [];
  readonly #directory: string;
  #child: ChildProcess | null = null;

  readonly #enter: readonly string[];
  readonly #others: ChildProcess[] = [];

  private constructor(directory: string, enter: readonly string[]) {
    this.#directory = directory;
    this.#enter = enter;
  }

  /** `enter` is a command that runs a program in the server's network. */
  static async start(directory: string, enter: readonly string[] = KILL_WITH_PARENT): Promise<FleetServer> {
    // Started by root, Mosquitto would change to a user who cannot read the directory.
    await appendFile(join(directory, "mosquitto.conf"), "user root\n");
    const path = join(directory, "broker.json");
    const config = JSON.parse(await readFile(path, "utf8"));
    config.mosquitto.splice(0, 1, ...KILL_WITH_PARENT, pathOf("mosquitto"));
    await writeFile(path, JSON.stringify(config));
    const server = new FleetServer(directory, enter);
    await server.restart();
    return server;
  }

  /** Starts nginx, the registry and the backups' store, as `nginx.conf` and `registry.yml` describe. */
  async startRegistry(): Promise<void> {
    const files = ["nginx.pid", "registry.sock", "backups.sock"].map((name) => join(this.#directory, name));
    for (const path of files) await rm(path, { force: true });
    // Started by root, nginx would change to a user who cannot read the directory.
    const nginx = ["-e", "stderr", "-p", this.#directory, "-c", "nginx.conf", "-g", "master_process off;"];
    for (const command of [
      [pathOf("nginx"), ...nginx],
      [pathOf("docker-registry"), "serve", "registry.yml"],
      [process.execPath, "backups.mjs"],
    ]) {
      const [program = "", ...args] = [...this.#enter, ...command];
      const log = openSync(logPath(`registry-${process.pid}.log`), "a");
      this.#others.push(spawn(program, args, { cwd: this.#directory, stdio: ["ignore", log, log] }));
      closeSync(log);
    }
    await until(
      "the registry listens",
      DEADLINE_MS,
      async () => files.every((path) => existsSync(path)) || null,
    );
  }

  /** Starts VictoriaMetrics as `metrics-labels.yml` describes, on the server's own address. Call it before `startRegistry`. Resolves with its URL. */
  async startMetrics(host: string): Promise<string> {
    const address = `${host}:8428`;
    const nginx = join(this.#directory, "nginx.conf");
    await writeFile(nginx, (await readFile(nginx, "utf8")).replace("127.0.0.1:8428", address));
    // By default, a query ignores the last 30 seconds.
    const flags = [
      `-httpListenAddr=${address}`,
      "-relabelConfig=metrics-labels.yml",
      "-search.latencyOffset=0",
    ];
    const [program = "", ...args] = [...this.#enter, pathOf("victoria-metrics"), ...flags];
    const log = openSync(logPath(`metrics-${process.pid}.log`), "a");
    this.#others.push(spawn(program, args, { cwd: this.#directory, stdio: ["ignore", log, log] }));
    closeSync(log);
    return `http://${address}`;
  }

  async stopRegistry(): Promise<void> {
    for (const child of this.#others.splice(0)) if (child.kill("SIGKILL")) await once(child, "exit");
  }

  async end(): Promise<void> {
    await Promise.all([this.stop(), this.stopRegistry()]);
  }

  /** Resolves with the most memory that the gate and Mosquitto have each had, in MiB. */
  async peakMib(): Promise<readonly number[]> {
    const gate = this.#child?.pid;
    const mosquitto = (await readFile(`/proc/${gate}/task/${gate}/children`, "utf8")).trim();
    const statuses = await Promise.all(
      [gate, mosquitto].map((pid) => readFile(`/proc/${pid}/status`, "utf8")),
    );
    return statuses.map((status) => Math.round(Number(/VmHWM:\s+(\d+)/.exec(status)?.[1]) / 1024));
  }

  /** Starts the broker. If it is running, ends it with `signal` first. */
  async restart(signal: NodeJS.Signals = "SIGKILL"): Promise<void> {
    await this.stop(signal);
    const known = this.lines.length;
    const [program = "", ...args] = [...this.#enter, process.execPath, "broker.mjs"];
    const child = spawn(program, args, { cwd: this.#directory, stdio: ["ignore", "ignore", "pipe"] });
    this.#child = child;
    createInterface({ input: child.stderr }).on("line", (line) => {
      this.lines.push(line);
      appendFileSync(logPath(`broker-${child.pid}.log`), `${line}\n`);
    });
    await this.#untilLogged("The broker is listening", known);
  }

  async stop(signal: NodeJS.Signals = "SIGKILL"): Promise<void> {
    if (this.#child?.kill(signal)) await once(this.#child, "exit");
  }

  /** Does what `trivet-broker-reload.service` does after a password has changed. */
  reload(): Promise<void> {
    this.#child?.kill("SIGHUP");
    return this.#untilLogged("Reloading", this.lines.length);
  }

  async #untilLogged(text: string, from: number): Promise<void> {
    await until(
      text,
      DEADLINE_MS,
      async () => this.lines.slice(from).some((line) => line.includes(text)) || null,
    );
  }
}
