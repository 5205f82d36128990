import { createInterface } from "node:readline";
import { Readable } from "node:stream";
import type { AgentProcess } from "../agent-process.ts";

interface WatchLine {
  readonly revision: number;
  readonly events: readonly {
    readonly type: string;
    readonly object: { readonly kind: string; readonly name: string; readonly body?: string };
  }[];
}

/** A change as a watcher saw it. */
export interface Seen {
  readonly revision: number;
  readonly name: string;
  readonly body: string;
}

/** A client that watches all objects through one node. If that node goes away, it resumes from its last revision through the next node. */
export class Watcher {
  readonly seen: Seen[] = [];
  /** How often it resumed through another node. */
  resumed = 0;
  /** Error lines and unexpected responses. */
  readonly failures: string[] = [];
  readonly #agents: readonly AgentProcess[];
  readonly #abort = new AbortController();
  readonly #done: Promise<void>;
  #revision: number;
  #agent: AgentProcess | null = null;

  constructor(agents: readonly AgentProcess[], from = 0) {
    this.#agents = agents;
    this.#revision = from;
    this.#done = this.#run();
  }

  /** The node that it follows now, or tries to. */
  get agent(): AgentProcess | null {
    return this.#agent;
  }

  get revision(): number {
    return this.#revision;
  }

  async stop(): Promise<void> {
    this.#abort.abort();
    await this.#done;
  }

  async #run(): Promise<void> {
    for (let nth = 0; !this.#abort.signal.aborted; nth++) {
      this.#agent = this.#agents[nth % this.#agents.length] ?? null;
      try {
        await this.#follow(`${this.#agent?.url}/objects?watch&from=${this.#revision}`);
      } catch {
        // The node is down or was killed, so try the next one.
        await new Promise((resolve) => setImmediate(resolve));
      }
    }
  }

  async #follow(url: string): Promise<void> {
    const { signal } = this.#abort;
    const response = await fetch(url, { signal });
    if (response.status !== 200 || response.body === null) {
      const text = await response.text();
      // 504 means that the node lags and did not reach this revision in time.
      if (response.status !== 503 && response.status !== 504)
        this.failures.push(`${response.status} ${text}`);
      return;
    }
    if (this.#revision > 0) this.resumed++;
    const lines = createInterface({ input: Readable.fromWeb(response.body as never) });
    for await (const line of lines) {
      const parsed: WatchLine & { readonly code?: string } = JSON.parse(line);
      if (parsed.code !== undefined) {
        if (parsed.code !== "stopping") this.failures.push(line);
        return;
      }
      for (const { object } of parsed.events) {
        // Skip the cluster's own objects.
        if (object.kind === "node" || object.kind === "time-zone") continue;
        const body = Buffer.from(object.body ?? "", "base64").toString();
        this.seen.push({ revision: parsed.revision, name: object.name, body });
      }
      this.#revision = parsed.revision;
    }
  }
}
