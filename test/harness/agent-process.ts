import { type ChildProcess, spawn } from "node:child_process";
import { createPrivateKey } from "node:crypto";
import { once } from "node:events";
import { appendFileSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as delay } from "node:timers/promises";
import { IDENTITY_FILE } from "../../agent/core/membership/data/identity.ts";
import { operatorToken } from "../../agent/core/security/keys/operator-token.ts";
import type { AgentStatus } from "../../agent/core/status/agent-status.ts";
import { type AgentPlace, HERE } from "./agent-place.ts";
import { BUNDLE, KEY_FILE, programEnv } from "./bundle.ts";
import { logPath } from "./logs.ts";
import { DEADLINE_MS, until } from "./until.ts";

const REQUEST_MS = Math.ceil(DEADLINE_MS / 3);
const LINES_MAX = 2_000;
/** A killed process writes no coverage. So with `--coverage`, an agent gets a signal on which it exits at once. */
const HAS_COVERAGE = "NODE_V8_COVERAGE" in process.env;
const EXIT_ON_SIGNAL = "--import=data:text/javascript,process.on('SIGUSR2',()=>process.exit(137))";
const EXIT_MS = 3_000;

export interface QueryResult {
  readonly columns?: readonly string[];
  readonly values?: readonly (readonly unknown[])[];
  readonly rows_affected?: number;
  readonly last_insert_id?: number;
  readonly error?: string;
  readonly code?: string;
}

/** A parsed API response. If `status` is not 200, `code` is set. */
export interface Answer {
  readonly status: number;
  readonly code?: string;
  readonly error?: string;
  readonly results?: readonly QueryResult[];
  /** The id of a session that was opened. */
  readonly session?: number;
}

export interface AgentProcessOptions {
  readonly name: string;
  readonly directory: string;
  readonly http: number;
  /** The port of the agent's broker, or null if it runs none. */
  readonly mqtt: number | null;
  readonly args: readonly string[];
  /** The file with the cluster key, or null for none. Defaults to `KEY_FILE`, unless `args` name a key or a join token. */
  readonly key?: string | null;
  readonly place?: AgentPlace;
  /** A script to run instead of the bundle's `trivet agent`. It takes the same flags. */
  readonly program?: readonly string[];
  /** The Node command to use. Defaults to the Node that runs the test. */
  readonly node?: readonly string[];
  /** The longest that any operation of a healthy agent may take. */
  readonly deadlineMs?: number;
}

/** One real agent: `trivet agent` as a process of its own, with its data and its ports. */
export class AgentProcess {
  readonly name: string;
  readonly directory: string;
  readonly url: string;
  readonly deadlineMs: number;
  readonly #place: AgentPlace;
  #program: readonly string[];
  readonly #node: readonly string[];
  readonly #args: readonly string[];
  readonly #logPath: string;
  readonly #lines: string[] = [];
  #lineCount = 0;
  #child: ChildProcess | null = null;

  constructor(options: AgentProcessOptions) {
    const { name, directory, http, mqtt, args, place = HERE, program = [BUNDLE, "agent"] } = options;
    const { node = [process.execPath], deadlineMs = DEADLINE_MS } = options;
    const { key = args.some((arg) => /^--(?:key|token)/.test(arg)) ? null : KEY_FILE } = options;
    this.name = name;
    this.#logPath = logPath(`${name}-${http}.log`);
    this.directory = directory;
    this.url = `http://127.0.0.1:${http}`;
    this.#place = place;
    this.deadlineMs = deadlineMs;
    this.#node = HAS_COVERAGE ? [...node, EXIT_ON_SIGNAL] : node;
    this.#program = program;
    this.#args = [
      "--name",
      name,
      "--data",
      directory,
      "--http",
      `127.0.0.1:${http}`,
      "--mqtt",
      mqtt === null ? "off" : `${place.address}:${mqtt}`,
      ...(key === null ? [] : ["--key", key]),
      ...args,
    ];
  }

  /** The log lines of all runs of this agent, oldest first. Only the most recent lines are kept. */
  get lines(): readonly string[] {
    return this.#lines;
  }

  get lineCount(): number {
    return this.#lineCount;
  }

  get isRunning(): boolean {
    return this.#child !== null && this.#child.exitCode === null && this.#child.signalCode === null;
  }

  get pid(): number {
    const pid = this.#child?.pid;
    if (pid === undefined) throw new Error(`${this.name} does not run`);
    return pid;
  }

  /** `extraArgs` apply to this run only. */
  start(...extraArgs: readonly string[]): void {
    const [program = "", ...args] = [...this.#place.enter, ...this.#node, ...this.#program, ...this.#args];
    const child = spawn(program, [...args, ...extraArgs], {
      env: programEnv(),
      stdio: ["ignore", "ignore", "pipe"],
    });
    this.#child = child;
    const log = (line: string): void =>
      appendFileSync(this.#logPath, `${new Date().toISOString()} ${line}\n`);
    // A test sees an agent that has exited only as a refused connection.
    child.once("close", (code, signal) => log(`The process ended with ${signal ?? `exit code ${code}`}.`));
    createInterface({ input: child.stderr }).on("line", (line) => {
      log(line);
      this.#lines.push(line);
      this.#lineCount += 1;
      if (this.#lines.length > LINES_MAX) this.#lines.shift();
    });
  }

  /** Restarts an agent of the last release with the bundle of this tree. */
  async upgrade(): Promise<void> {
    await this.kill();
    this.#program = [BUNDLE, "agent"];
    this.start();
  }

  /** Resolves with the exit code; null if a signal ended it. */
  async exited(): Promise<number | null> {
    const child = this.#child;
    if (child === null) throw new Error(`${this.name} was not started`);
    // `close` comes after the last line of output.
    if (this.isRunning) await once(child, "close", { signal: AbortSignal.timeout(this.deadlineMs) });
    return child.exitCode;
  }

  /** Stops reading the agent's log. */
  closeLog(): void {
    this.#child?.stderr?.destroy();
  }

  signal(signal: NodeJS.Signals): void {
    this.#child?.kill(signal);
  }

  async kill(): Promise<void> {
    if (HAS_COVERAGE) {
      this.signal("SIGUSR2");
      await Promise.race([this.exited(), delay(EXIT_MS)]);
    }
    this.signal("SIGKILL");
    await this.exited();
  }

  /** A clean stop. Resolves with the exit code. */
  async stop(): Promise<number | null> {
    this.signal("SIGTERM");
    return this.exited();
  }

  async status(): Promise<AgentStatus> {
    const { body } = await this.#place.request(`${this.url}/status`, {
      method: "GET",
      deadlineMs: REQUEST_MS,
    });
    return JSON.parse(body) as AgentStatus;
  }

  /** Resolves with the first status that satisfies `isMet`. Keeps polling while the node does not respond. */
  untilStatus(what: string, isMet: (status: AgentStatus) => boolean): Promise<AgentStatus> {
    return until(`${this.name}: ${what}`, this.deadlineMs, async () => {
      const status = await this.status().catch(() => null);
      return status !== null && isMet(status) ? status : null;
    });
  }

  execute(body: unknown, parameters = ""): Promise<Answer> {
    return this.post(`/db/execute${parameters}`, JSON.stringify(body));
  }

  /**
   * Executes a write that takes long, such as one that fills a table. The leader cancels such a write once one of the agents' own writes
   * has waited behind it for a second, which happens on a busy machine. Nothing is applied then, so this method sends the write again.
   */
  executeSlow(body: unknown, parameters = ""): Promise<Answer> {
    return until(`${this.name}: a slow write that blocks no other`, this.deadlineMs, async () => {
      const answer = await this.execute(body, parameters);
      return answer.error?.includes("cancelled after blocking other writes") ? null : answer;
    });
  }

  query(sql: string, level = "none"): Promise<Answer> {
    return this.post(`/db/query?level=${level}`, JSON.stringify([sql]));
  }

  /** The headers that authorize this one request as admin, as `trivet --data DIR` does. */
  adminHeaders(method: string, path: string): Record<string, string> {
    const identity = createPrivateKey(readFileSync(join(this.directory, IDENTITY_FILE)));
    const order = { port: Number(new URL(this.url).port), method, path };
    return { authorization: `Bearer ${operatorToken(identity, order, Date.now())}` };
  }

  /** The flags that make `trivet` an admin of this agent. */
  get adminFlags(): readonly string[] {
    return ["--api", this.url, "--data", this.directory];
  }

  /** POSTs as an admin. */
  administer(path: string): Promise<Answer> {
    return this.post(path, "", this.adminHeaders("POST", path));
  }

  /** Sends no token unless `headers` contains one. */
  async post(
    path: string,
    body: string,
    headers: Record<string, string> = {},
    deadlineMs = REQUEST_MS,
  ): Promise<Answer> {
    const request = { method: "POST", body, headers, deadlineMs } as const;
    const answer = await this.#place.request(`${this.url}${path}`, request);
    return { status: answer.status, ...(JSON.parse(answer.body) as object) };
  }

  /** Runs a query on this node's local replica and returns the rows. */
  async rows(sql: string): Promise<readonly (readonly unknown[])[]> {
    const answer = await this.query(sql);
    const [result] = answer.results ?? [];
    if (result === undefined || result.error !== undefined)
      throw new Error(`${sql}: ${JSON.stringify(answer)}`);
    return result.values ?? [];
  }
}
