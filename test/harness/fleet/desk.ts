import { spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { openSync, readFileSync } from "node:fs";
import { appendFile, cp, mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import type { Test } from "tap";
import { KILL_WITH_PARENT } from "../agent-place.ts";
import { AgentProcess, type AgentProcessOptions } from "../agent-process.ts";
import { BUNDLE } from "../bundle.ts";
import { freePorts } from "../free-ports.ts";
import { CONDA_BIN } from "../programs.ts";
import { type Outcome, runTrivet, type StartOptions, startTrivet } from "../run-trivet.ts";
import { DEADLINE_MS, until } from "../until.ts";
import { FleetServer } from "./fleet-server.ts";

/** A site that has lost the broker reconnects after a random delay of up to a minute. */
export const WAIT_MS = 2 * DEADLINE_MS;

/** A directory in which a person types commands. */
export class Desk {
  readonly directory: string;

  /** How this desk runs its commands. */
  readonly options: StartOptions;

  constructor(directory: string, options: StartOptions = {}) {
    this.directory = directory;
    const PATH = `${CONDA_BIN}:${process.env["PATH"]}`;
    this.options = { ...options, cwd: directory, env: { USER: "bo", HOME: directory, PATH, ...options.env } };
  }

  path(name: string): string {
    return join(this.directory, name);
  }

  read(name: string): Promise<string> {
    return readFile(this.path(name), "utf8");
  }

  /** Writes each text to the file of its name, and creates the directories. */
  async write(files: Readonly<Record<string, string>>): Promise<void> {
    for (const [name, text] of Object.entries(files)) {
      await mkdir(dirname(this.path(name)), { recursive: true });
      await writeFile(this.path(name), text);
    }
  }

  /** Runs `trivet`. `line` is split at spaces, and `more` is not. */
  try(line: string, ...more: readonly string[]): Promise<Outcome> {
    return runTrivet([...line.split(" "), ...more], this.options);
  }

  /** Like `try`, but rejects if the command fails. Resolves with its output. */
  async run(line: string, ...more: readonly string[]): Promise<string> {
    const { code, stdout, stderr } = await this.try(line, ...more);
    if (code !== 0) throw new Error(`trivet ${line}: exit code ${code}: ${stdout}${stderr}`);
    return stdout;
  }

  /** Repeats a command until its output or its error matches. */
  async until(line: string, wanted: RegExp): Promise<string> {
    let shown = "";
    return until(`trivet ${line} shows ${wanted}`, WAIT_MS, async () => {
      const { stdout, stderr } = await this.try(line);
      shown = stdout + stderr;
      return wanted.test(shown) ? shown : null;
    }).catch((error: Error) => Promise.reject(new Error(`${error.message}\n${shown}`)));
  }

  /** Starts a command that runs until the test ends. Resolves with a function that returns its output so far. */
  start(t: Pick<Test, "teardown">, line: string): () => string {
    const child = startTrivet(line.split(" "), { ...this.options, timeoutMs: 0 });
    const exited = once(child, "exit");
    t.teardown(() => child.kill() && exited);
    let output = "";
    for (const stream of [child.stdout, child.stderr])
      stream.on("data", (chunk) => {
        output += chunk;
      });
    return () => output;
  }
}

/** The desk of the fleet `shop`, with its broker running on the files that `fleet init` has written. */
export class Office extends Desk {
  /** What the next boxes run instead of this tree's bundle. */
  boxBuild: Pick<AgentProcessOptions, "node" | "program"> = {};
  readonly #boxes: AgentProcess[] = [];
  /** The brokers of each site's boxes, which stand in for multicast DNS. */
  readonly #peers = new Map<string, string[]>();
  #server: FleetServer | null = null;

  /** `sites` may end with flags for `site create`. */
  static open(t: Pick<Test, "teardown">, ...sites: readonly string[]): Promise<Office> {
    // The server's ports are fixed, so each test gets a loopback address of its own.
    const address = `127.${randomInt(100, 200)}.${randomInt(256)}.${randomInt(1, 255)}`;
    return Office.openAt(t, { address }, ...sites);
  }

  /** Like `open`, at a given address, which may be in another network namespace. */
  static async openAt(
    t: Pick<Test, "teardown">,
    { address, ...options }: StartOptions & { readonly address: string },
    ...sites: readonly string[]
  ): Promise<Office> {
    const office = await Office.openEmpty(t, options);
    await office.run(`fleet init shop --host ${address}`);
    await office.run("site create", ...sites);
    office.#server = await FleetServer.start(office.path("server"), options.enter);
    return office;
  }

  /** Resolves with a desk that has no fleet and no server yet. */
  static async openEmpty(t: Pick<Test, "teardown">, options: StartOptions = {}): Promise<Office> {
    const office = new Office(await mkdtemp(join(tmpdir(), "trivet-office-")), options);
    t.teardown(async () => {
      await Promise.all(office.#boxes.filter(({ isRunning }) => isRunning).map((box) => box.kill()));
      await office.#server?.end();
      await rm(office.directory, { recursive: true, force: true, maxRetries: 10 });
    });
    return office;
  }

  get server(): FleetServer {
    if (this.#server === null) throw new Error("the office is not open yet");
    return this.#server;
  }

  reloadBroker(): Promise<void> {
    return this.server.reload();
  }

  /** Puts the site's next boxes on another network, where they do not find its earlier ones. */
  changeNetwork(site: string): void {
    this.#peers.delete(site);
  }

  /** Runs `trivet card`, and returns a box that has the card's files. The box is off. `--boxes=N` is for the card, and other flags for the agent. */
  async prepareBox(site: string, name: string, ...flags: readonly string[]): Promise<AgentProcess> {
    const card = this.path(`card-${this.#boxes.length}`);
    await mkdir(join(card, "trivet"), { recursive: true });
    await writeFile(join(card, "trivet/README.txt"), "");
    const isForCard = (flag: string): boolean => flag.startsWith("--boxes=");
    await this.run(`card ${card} --site ${site} --name ${name}`, ...flags.filter(isForCard));
    const [http = 0, mqtt = 0] = await freePorts(2);
    const peers = this.#peers.get(site) ?? [];
    this.#peers.set(site, [...peers, "--peer", `mqtts://127.0.0.1:${mqtt}`]);
    const files = [
      "--config",
      join(card, "trivet/trivet.yaml"),
      "--site-file",
      join(card, "trivet/trivet-site"),
    ];
    const box = new AgentProcess({
      name,
      directory: `${card}-data`,
      http,
      mqtt,
      key: join(card, "trivet/trivet-key"),
      ...this.boxBuild,
      args: [...files, "--app-dir", `${card}-apps`, ...peers, ...flags.filter((flag) => !isForCard(flag))],
    });
    this.#boxes.push(box);
    return box;
  }

  /** Starts the boxes `till-1` to `till-3` of a site. Resolves once all three vote, and head office knows them. */
  async openSite(site: string): Promise<readonly [AgentProcess, AgentProcess, AgentProcess]> {
    const prepare = (nth: number) => this.prepareBox(site, `till-${nth}`);
    const boxes = [await prepare(1), await prepare(2), await prepare(3)] as const;
    for (const box of boxes) box.start();
    for (const box of boxes)
      await box.untilStatus("three vote", ({ cluster }) => cluster.failuresTolerated === 1);
    // A site is degraded until the test creates the table that it captures.
    await this.until(`fleet status ${site}`, /health +(?:ok|degraded)\n.*boxes +3\n/s);
    return boxes;
  }

  /** Makes a key for an app's team, as docs/apps.md describes. Resolves with a CI job that has only that key. */
  async hireTeam(app: string, ...flags: readonly string[]): Promise<Desk> {
    const { file } = JSON.parse(await this.run(`app key ${app} --json`, ...flags));
    await this.reloadBroker();
    const directory = await mkdtemp(this.path(`${app}-team-`));
    return new Desk(directory, { ...this.options, env: { TRIVET_APP_KEY: await this.read(file) } });
  }

  /** Gives a person a grant, as docs/remote-access.md describes. Resolves with that person's desk. */
  async hire(name: string, terms: string): Promise<Desk> {
    const desk = new Desk(this.path(name), { ...this.options, env: {} });
    await mkdir(desk.path("secrets"), { recursive: true });
    await desk.run("key create --signing secrets/operator.key");
    await this.run(`grant create ${name} --key ${desk.path("secrets/operator.key.pem")} ${terms}`);
    await cp(this.path("fleet.json"), desk.path("fleet.json"));
    await cp(this.path(`${name}.grant`), desk.path("secrets/operator.grant"));
    await this.reloadBroker();
    return desk;
  }

  /** Publishes the first document, which sends the table `sale`, and starts the collector. Resolves with a function that returns its messages. */
  async collect(
    t: Pick<Test, "teardown">,
  ): Promise<() => readonly { readonly topic: string; readonly body: Record<string, unknown> }[]> {
    await appendFile(this.path("fleet.yaml"), "settings: { capture: [sale] }\n");
    await this.run("fleet publish");
    const path = this.path("lines.jsonl");
    const [program = "", ...args] = [
      ...KILL_WITH_PARENT,
      process.execPath,
      BUNDLE,
      "fleet",
      "collect",
      "--into",
      "-",
    ];
    const child = spawn(program, args, {
      cwd: this.directory,
      stdio: ["ignore", openSync(path, "a"), "ignore"],
    });
    t.teardown(() => child.kill() && once(child, "exit"));
    return () =>
      (readFileSync(path, "utf8").match(/^\{.*\}\n/gm) ?? []).map((line) => {
        const { topic, text } = JSON.parse(line);
        return { topic, body: JSON.parse(text) };
      });
  }
}

/** A till that sells through any running box, and repeats a sale until it is acknowledged. */
export class Till {
  /** The ids of the acknowledged sales are 1 to this number. */
  sold = 0;
  readonly #boxes: readonly AgentProcess[];

  /** `boxes` may grow later. */
  constructor(boxes: readonly AgentProcess[]) {
    this.#boxes = boxes;
  }

  async sell(): Promise<void> {
    const statements = [
      "CREATE TABLE IF NOT EXISTS sale (id INTEGER PRIMARY KEY)",
      `INSERT OR IGNORE INTO sale VALUES (${this.sold + 1})`,
    ];
    let nth = 0;
    await until("a sale", DEADLINE_MS, async () => {
      const running = this.#boxes.filter(({ isRunning }) => isRunning);
      const answer = await running[nth++ % running.length]
        ?.execute(statements, "?timeout=2s")
        .catch(() => null);
      return answer?.results?.[1]?.error === undefined && answer?.status === 200 ? true : null;
    });
    this.sold++;
  }

  /** Sells a few times a second until `work` has settled. */
  async during<T>(work: Promise<T>): Promise<T> {
    const done = work.then(
      () => true,
      () => true,
    );
    do await this.sell();
    while (!(await Promise.race([done, delay(250, false)])));
    return work;
  }
}
