import type { Bus } from "../../core/bus/bus.ts";
import type { Service, ServiceRoute } from "../../core/status/service.ts";
import type { Context } from "../../platform/async/context.ts";
import type { SiteLogs, SiteLogsOptions } from "./site-logs.ts";

const SEARCH_PODS = "logs/pods";

interface LogServiceOptions extends Omit<SiteLogsOptions, "searchPods">, Pick<Context, "scope"> {
  readonly bus: Pick<Bus, "request" | "handle">;
  readonly hasKubernetes: boolean;
}

/** The route behind `trivet logs` and `trivet app logs`. It loads the code that searches when the first request arrives. */
export class LogService implements Service {
  readonly routes: readonly ServiceRoute[];
  readonly #options: LogServiceOptions;
  #logs: SiteLogs | undefined;

  constructor(options: LogServiceOptions) {
    this.#options = options;
    options.scope.defer(options.bus.handle(SEARCH_PODS, (_from, query) => this.#searchHere(query)));
    this.routes = [
      {
        path: "/logs",
        roles: { GET: "reader" },
        handle: async (_body, parameters) => (await this.#load()).search(parameters),
        follow: async (parameters, signal) => (await this.#load()).follow(parameters, signal),
      },
    ];
  }

  async #load(): Promise<SiteLogs> {
    const { SiteLogs } = await import("./site-logs.ts");
    const { nodeId: self, bus } = this.#options;
    this.#logs ??= new SiteLogs({
      ...this.#options,
      searchPods: (nodeId, query, timeoutMs) =>
        nodeId === self ? this.#searchHere(query) : bus.request(nodeId, SEARCH_PODS, query, { timeoutMs }),
    });
    return this.#logs;
  }

  /** The root program searches, because only root may read the files. That also keeps the work away from the agent's event loop. */
  async #searchHere(query: Uint8Array): Promise<Uint8Array> {
    if (!this.#options.hasKubernetes) return Buffer.from("null");
    const { callHost } = await import("../kubernetes/host-client.ts");
    return Buffer.from(JSON.stringify(await callHost("search-logs", JSON.parse(`${Buffer.from(query)}`))));
  }
}
