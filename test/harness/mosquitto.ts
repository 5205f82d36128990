import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { KILL_WITH_PARENT } from "./agent-place.ts";
import { pathOf } from "./programs.ts";
import { projectPath } from "./project.ts";
import { DEADLINE_MS, until } from "./until.ts";

const run = promisify(execFile);
const CONFIGS = { site: "configs/mosquitto", fleet: "configs/server/mosquitto" };
const START_MS = DEADLINE_MS;
/** What `configs/server/mosquitto.conf` says to add for a broker of your own. */
const OWN_LISTENER = "\ncertfile tls.crt\nkeyfile tls.key\nset_tcp_nodelay true";
const PERSISTENCE = `persistence true
persistence_location DIR/
autosave_on_changes true
autosave_interval 1
`;

export interface MosquittoOptions {
  readonly port: number;
  readonly address?: string;
  /** The command prefix that runs a program on the broker's host. */
  readonly enter?: readonly string[];
  /** Selects the `.conf` and `.acl` files in `configs/`. A `fleet` broker is for the fleet `shop`, and needs `tls.crt` and `tls.key`. */
  readonly config?: keyof typeof CONFIGS;
  /** More files for the same directory, by name. */
  readonly files?: Readonly<Record<string, string>>;
  /** Lines to append to the configuration. `DIR/` stands for the directory of the files. */
  readonly more?: string;
  /** Lines to append to the access list. */
  readonly moreRules?: string;
  /** Passwords by user name. Null: every client may connect and do everything. */
  readonly users: Readonly<Record<string, string>> | null;
  /** Saves each retained message at once, and keeps them all over a restart. Not for a `fleet` broker. */
  readonly isPersistent?: boolean;
}

/** A real Mosquitto with the configuration in `configs/`. Only its address and its paths differ. */
export class Mosquitto {
  readonly url: string;
  readonly #directory: string;
  readonly #passwords: string;
  readonly #enter: readonly string[];
  readonly #isPersistent: boolean;
  readonly lines: string[] = [];
  #child: ChildProcess | null = null;

  /** Resolves when it listens. */
  static async start(options: MosquittoOptions): Promise<Mosquitto> {
    const { port, address = "127.0.0.1", users, config = "site" } = options;
    const { files = {} } = options;
    const more = (options.isPersistent ? PERSISTENCE : "") + (options.more ?? "");
    const directory = await mkdtemp(join(tmpdir(), "trivet-mosquitto-"));
    const [conf, acl] = await Promise.all(
      ["conf", "acl"].map(async (end) =>
        (await readFile(projectPath(`${CONFIGS[config]}.${end}`), "utf8")).replaceAll("@FLEET@", "shop"),
      ),
    );
    const here = (conf ?? "")
      .replace(/^listener .*$/m, `listener ${port} ${address}${config === "fleet" ? OWN_LISTENER : ""}`)
      .replace("/var/lib/mosquitto/", `${directory}/`)
      .replaceAll("/etc/mosquitto/", `${directory}/`)
      // Started by root, Mosquitto would change its user, and then outlive this process (prctl(2), PR_SET_PDEATHSIG).
      .concat("\nuser root\n", more.replaceAll("DIR/", `${directory}/`));
    const open = here.replace("allow_anonymous false", "allow_anonymous true").replace(/^\w+_file .*$/gm, "");
    await writeFile(join(directory, "mosquitto.conf"), users === null ? open : here);
    await writeFile(join(directory, "mosquitto.acl"), `${acl}${options.moreRules ?? ""}`);
    for (const [name, text] of Object.entries(files)) await writeFile(join(directory, name), text);
    const [, passwords = ""] = /^password_file .*?([^/\n]*)$/m.exec(here) ?? [];
    const scheme = here.includes("\ncertfile ") ? "mqtts" : "mqtt";
    const broker = new Mosquitto(`${scheme}://${address}:${port}`, directory, passwords, options);
    await writeFile(broker.#passwords, "");
    await broker.#addUsers(users ?? {});
    await broker.start();
    return broker;
  }

  private constructor(url: string, directory: string, passwords: string, options: MosquittoOptions) {
    this.#passwords = join(directory, passwords);
    this.url = url;
    this.#directory = directory;
    this.#enter = options.enter ?? KILL_WITH_PARENT;
    this.#isPersistent = options.isPersistent ?? false;
  }

  get pid(): number {
    const pid = this.#child?.pid;
    if (pid === undefined) throw new Error("Mosquitto is not running");
    return pid;
  }

  /** Starts the broker, without any retained messages unless it is persistent. Resolves when it listens. */
  async start(): Promise<void> {
    // A fleet's broker saves its retained messages once a minute, so its state would depend on when it was killed.
    if (!this.#isPersistent) await rm(join(this.#directory, "mosquitto.db"), { force: true });
    const command = [...this.#enter, pathOf("mosquitto"), "-c", join(this.#directory, "mosquitto.conf")];
    const [program = "", ...args] = command;
    const child = spawn(program, args, { cwd: this.#directory, stdio: ["ignore", "ignore", "pipe"] });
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

  /** Adds users to the running broker, or replaces their passwords. */
  async letIn(users: Readonly<Record<string, string>>): Promise<void> {
    await this.#addUsers(users);
    this.signal("SIGHUP");
  }

  /** After `SIGSTOP`, the connections stay open and silent. */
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
    // One call hashes all passwords in the file.
    await run(pathOf("mosquitto_passwd"), ["-U", plain]);
    const others = (await readFile(this.#passwords, "utf8"))
      .split("\n")
      .filter((line) => line !== "" && !Object.hasOwn(users, line.split(":")[0] ?? ""));
    await writeFile(this.#passwords, [...others, await readFile(plain, "utf8")].join("\n"));
  }
}
