import type { MetricsText } from "../../platform/text/metrics-text.ts";
import type { Role } from "../security/access-tokens.ts";
import type { AgentStatus } from "./agent-status.ts";
import type { NodeProblem, Problem } from "./problems.ts";

/**
 * An optional part of the agent, such as fleet, failover or Kubernetes, which the core knows only through this interface. A service
 * implements only the methods that it needs. Methods that report state are called about once a second, so they must only read from memory.
 */
export interface Service {
  /** The base URLs that the service listens on, for `AgentStatus.node`. */
  readonly urls?: Partial<NodeUrls>;
  /** Plain JSON that the other nodes find in `presence.extra`, under the service's name. Null publishes nothing. */
  presence?(): object | null;
  /** Plain JSON for `/status` and `/overview`, under the service's name. It must not hold secrets. */
  status?(): object | null;
  /** Adds the service's metrics to `/metrics`. */
  metrics?(text: MetricsText): void;
  /** The problems that only this node can see. `node` is its name. */
  nodeProblems?(node: string): readonly NodeProblem[];
  /** The service's problems anywhere in the site. Head office gets a report whenever a text changes, so avoid figures that keep changing. */
  problems?(): readonly Problem[];
  /** Receives this node's full status within a second of a change in the cluster, and otherwise every 5 seconds. */
  onStatus?(status: AgentStatus): void;
  /** Wraps this node's departure from the cluster. The service must either call `leave`, or reject to prevent the departure. */
  leaveWith?(leave: () => Promise<void>): Promise<void>;
  /** Looks for the box of an unreachable node, before its removal. Resolves within 60 s, with a clause that says how it shows, or null. */
  lookFor?(nodeId: string): Promise<string | null>;
  /**
   * Resolves with the etcd keys that a restore must leave as they are, because they describe something that it does not rewind. One that
   * ends with a slash stands for all keys with that prefix.
   */
  keptKeys?(): Promise<readonly string[]>;
  readonly routes?: readonly ServiceRoute[];
  /** Returns the body of a stored object with its secrets decrypted, or null if the body has no secrets that belong to this service. */
  decrypt?(kind: string, body: Uint8Array): string | null;
}

type NodeUrls = Pick<AgentStatus["node"], "api" | "https" | "etcd">;

/** An HTTP endpoint that responds with JSON. */
export interface ServiceRoute {
  readonly path: string;
  /** The role that a client needs, by HTTP method. */
  readonly roles: Readonly<Record<string, Role>>;
  /** The maximum size of the request body. If it is omitted, the body is not read and `handle` gets an empty one. */
  readonly bodyBytesMax?: number;
  /** Returns the JSON response. A thrown `TrivetError` becomes an error response. */
  handle(body: Uint8Array, parameters: RouteParameters): object | Promise<object>;
  /** Replaces `handle` if the request has the parameter `follow`. Each value becomes a line of JSON. `signal` aborts when the client leaves. */
  follow?(parameters: RouteParameters, signal: AbortSignal): Promise<AsyncIterator<object>>;
}

/** A request's query string. See `QueryString`. */
export interface RouteParameters {
  text(name: string): string | undefined;
  integer(name: string, min: number): number | undefined;
}

/** The running services. Each method calls the method of the same name on the services, in the order in which they were added. */
export class Services {
  readonly #byName = new Map<string, Service>();
  #onRoute: (route: ServiceRoute) => void = () => undefined;

  add(name: string, service: Service): void {
    this.#byName.set(name, service);
    service.routes?.forEach(this.#onRoute);
  }

  get urls(): NodeUrls {
    return Object.assign({ api: null, https: null, etcd: null }, ...this.#all.map(({ urls }) => urls));
  }

  presence(): Readonly<Record<string, object>> {
    const fields: Record<string, object> = {};
    for (const [name, service] of this.#byName) {
      const presence = service.presence?.();
      if (presence) fields[name] = presence;
    }
    return fields;
  }

  status(): Readonly<Record<string, object | null>> {
    const fields: Record<string, object | null> = {};
    for (const [name, service] of this.#byName) if (service.status) fields[name] = service.status();
    return fields;
  }

  metrics(text: MetricsText): void {
    for (const service of this.#all) service.metrics?.(text);
  }

  nodeProblems(node: string): readonly Problem[] {
    return this.#all.flatMap((service) => service.nodeProblems?.(node) ?? []);
  }

  problems(): readonly Problem[] {
    return this.#all.flatMap((service) => service.problems?.() ?? []);
  }

  onStatus(status: AgentStatus): void {
    for (const service of this.#all) service.onStatus?.(status);
  }

  /** Calls `leave` inside every service's `leaveWith`. The service added last is outermost: it prepares first and cleans up last. */
  leaveWith(leave: () => Promise<void>): Promise<void> {
    const wrap = (inner: typeof leave, service: Service) => () => service.leaveWith?.(inner) ?? inner();
    return this.#all.reduce(wrap, leave)();
  }

  /** Asks the service added last first. So the fleet answers after the slow search of the network, and knows more by then. */
  async lookFor(nodeId: string): Promise<string | null> {
    for (const service of this.#all.toReversed()) {
      const sign = await service.lookFor?.(nodeId);
      if (sign) return sign;
    }
    return null;
  }

  async keptKeys(): Promise<readonly string[]> {
    return (await Promise.all(this.#all.map((service) => service.keptKeys?.() ?? []))).flat();
  }

  /** Calls `onRoute` for each route, including those of services that are added later. */
  forEachRoute(onRoute: (route: ServiceRoute) => void): void {
    this.#onRoute = onRoute;
    for (const { routes } of this.#all) routes?.forEach(onRoute);
  }

  decrypt(kind: string, body: Uint8Array): string | null {
    for (const service of this.#byName.values()) {
      const decrypted = service.decrypt?.(kind, body) ?? null;
      if (decrypted !== null) return decrypted;
    }
    return null;
  }

  get #all(): readonly Service[] {
    return [...this.#byName.values()];
  }
}
