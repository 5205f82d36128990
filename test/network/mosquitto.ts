import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { LEASH } from "../cluster/agent-place.ts";
import { until } from "../cluster/until.ts";

const run = promisify(execFile);
const CONFIGS = fileURLToPath(new URL("../../../configs/", import.meta.url));
const START_MS = 10_000;

/** What the tests need, with its Debian package. */
export const MOSQUITTO = { mosquitto: "mosquitto", mosquitto_passwd: "mosquitto" } as const;

export interface MosquittoOptions {
  readonly port: number;
  readonly address?: string;
  /** The command that starts another one where the broker is to run. */
  readonly enter?: readonly string[];
  /** Which files of `configs/`, without `.conf` and `.acl`. */
  readonly config?: "mosquitto" | "fleet-mosquitto";
  /** Files beside them, by name. */
  readonly files?: Readonly<Record<string, string>>;
  /** Lines behind those of the file, where `DIR/` is where the files are. */
  readonly more?: string;
  /** Passwords by user name. Null: anybody is let in, and may do everything. */
  readonly users: Readonly<Record<string, string>> | null;
}

/** A real Mosquitto with the files of `configs/`, but for where it listens and where the files are. */
export class Mosquitto {
  readonly url: string;
  readonly #directory: string;
  readonly #passwords: string;
  readonly #enter: readonly string[];
  readonly lines: string[] = [];
  #child: ChildProcess | null = null;

  /** Resolves when it listens. */
  static async start(options: MosquittoOptions): Promise<Mosquitto> {
    const { port, address = "127.0.0.1", enter = LEASH, users, config = "mosquitto" } = options;
    const { files = {}, more = "" } = options;
    const directory = await mkdtemp(join(tmpdir(), "trivet-mosquitto-"));
    const [conf, acl] = await Promise.all(
      ["conf", "acl"].map((end) => readFile(join(CONFIGS, `${config}.${end}`), "utf8")),
    );
    const here = (conf ?? "")
      .replace(/^listener .*$/m, `listener ${port} ${address}`)
      .replace("/var/lib/mosquitto/", `${directory}/`)
      .replaceAll("/etc/mosquitto/", `${directory}/`)
      // Started by root it would become another user, and slip its leash (prctl(2), PR_SET_PDEATHSIG).
      .concat("\nuser root\n", more.replaceAll("DIR/", `${directory}/`));
    const open = here.replace("allow_anonymous false", "allow_anonymous true").replace(/^\w+_file .*$/gm, "");
    await writeFile(join(directory, "mosquitto.conf"), users === null ? open : here);
    await writeFile(join(directory, `${config}.acl`), acl ?? "");
    for (const [name, text] of Object.entries(files)) await writeFile(join(directory, name), text);
    const [, passwords = ""] = /^password_file .*\/(.*)$/m.exec(here) ?? [];
    const scheme = here.includes("\ncertfile ") ? "mqtts" : "mqtt";
    const broker = new Mosquitto(`${scheme}://${address}:${port}`, directory, passwords, enter);
    await writeFile(broker.#passwords, "");
    await broker.#addUsers(users ?? {});
    await broker.start();
    return broker;
  }

  private constructor(url: string, directory: string, passwords: string, enter: readonly string[]) {
    this.#passwords = join(directory, passwords);
    this.url = url;
    this.#directory = directory;
    this.#enter = enter;
  }

  get pid(): number {
    const pid = this.#child?.pid;
    if (pid === undefined) throw new Error("Mosquitto does not run");
    return pid;
  }

  /** Starts the broker without any retained messages, and resolves when it listens. */
  async start(): Promise<void> {
    // A fleet's broker saves its retained messages once a minute, so its state would depend on when it was killed.
    await rm(join(this.#directory, "mosquitto.db"), { force: true });
    const command = [...this.#enter, "mosquitto", "-c", join(this.#directory, "mosquitto.conf")];
    const [program = "", ...args] = command;
    const child = spawn(program, args, { stdio: ["ignore", "ignore", "pipe"] });
    this.#child = child;
    const known = this.lines.length;
    createInterface({ input: child.stderr }).on("line", (line) => this.lines.push(line));
    await until("Mosquitto listens", START_MS, async () => {
      const isRunning = this.lines.slice(known).some((line) => /version \S+ running/.test(line));
      if (isRunning) return true;
      if (child.exitCode !== null) throw new Error(`Mosquitto ended:\n${this.lines.join("\n")}`);
      return null;
    });
  }

  /** While it runs, as the administrator of a site does it. Replaces the password of a known user. */
  async letIn(users: Readonly<Record<string, string>>): Promise<void> {
    await this.#addUsers(users);
    this.signal("SIGHUP");
  }

  /** `SIGSTOP` leaves it with open connections, on which nothing comes. */
  signal(signal: NodeJS.Signals): void {
    this.#child?.kill(signal);
  }

  async kill(): Promise<void> {
    const child = this.#child;
    if (child === null || child.exitCode !== null || child.signalCode !== null) return;
    const exited = once(child, "exit");
    child.kill("SIGKILL");
    await exited;
  }

  async end(): Promise<void> {
    await this.kill();
    await rm(this.#directory, { recursive: true, force: true });
  }

  async #addUsers(users: Readonly<Record<string, string>>): Promise<void> {
    if (Object.keys(users).length === 0) return;
    const plain = join(this.#directory, "new-users");
    await writeFile(
      plain,
      Object.entries(users)
        .map(([user, password]) => `${user}:${password}\n`)
        .join(""),
    );
    // All at once: it hashes what is there.
    await run("mosquitto_passwd", ["-U", plain]);
    const others = (await readFile(this.#passwords, "utf8"))
      .split("\n")
      .filter((line) => line !== "" && !Object.hasOwn(users, line.split(":")[0] ?? ""));
    await writeFile(this.#passwords, [...others, await readFile(plain, "utf8")].join("\n"));
  }
}
