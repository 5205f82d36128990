import type { IncomingMessage } from "node:http";
import { Agent, request } from "node:https";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";
import type { CertificatePair } from "../../../core/tls/sign-certificate.ts";
import type { Context } from "../../../platform/async/context.ts";
import { responseTo } from "../../../platform/async/http-response.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import type { ErrorCode } from "../../../platform/errors.ts";
import { ignore, messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import type { Manifest } from "../../../protocol/apps/manifest.ts";
import { PORTS } from "../box-layout.ts";

/** A minimal client for the box's own API server. The official Kubernetes client would be larger than the whole agent. */

/** The fields that all Kubernetes objects have. */
export interface KubeObject {
  readonly metadata: {
    readonly name: string;
    readonly namespace?: string;
    readonly generateName?: string;
    readonly uid: string;
    readonly resourceVersion: string;
    readonly creationTimestamp?: string;
    readonly deletionTimestamp?: string;
    readonly annotations?: Readonly<Record<string, string>>;
    readonly labels?: Readonly<Record<string, string>>;
    readonly managedFields?: readonly { readonly fieldsV1?: { readonly "f:spec"?: object } }[];
    readonly ownerReferences?: readonly {
      readonly kind: string;
      readonly name?: string;
      readonly uid?: string;
      readonly controller?: boolean;
    }[];
  };
}

/** Returns the API path of the object's collection. */
export function collectionOf({ apiVersion, kind, metadata: { namespace } }: Manifest): string {
  const plural = `${kind.toLowerCase().replace(/y$/, "ie").replace(/ss$/, "sse").replace(/ts$/, "t")}s`;
  return `/${apiVersion === "v1" ? "api" : "apis"}/${apiVersion}/${namespace ? `namespaces/${namespace}/` : ""}${plural}`;
}

/** Returns a warning Event for `object`. Events with the same object, `id` and `reason` share a name, so only the first is stored. */
export function warningEvent(
  object: Pick<KubeObject["metadata"], "name" | "namespace" | "uid"> & { readonly kind: string },
  event: { readonly id: string; readonly reason: string; readonly message: string; readonly wallMs: number },
): Manifest {
  const time = new Date(event.wallMs).toISOString();
  return {
    apiVersion: "v1",
    kind: "Event",
    metadata: {
      namespace: object.namespace ?? "default",
      name: `${object.uid}.${event.id}.${event.reason.toLowerCase()}`,
    },
    involvedObject: { apiVersion: "v1", ...object },
    type: "Warning",
    reason: event.reason,
    message: event.message,
    source: { component: "trivet" },
    count: 1,
    firstTimestamp: time,
    lastTimestamp: time,
  };
}

const REQUEST_MS = 10_000;
/** The server is asked to end a watch after this many seconds. If a watch stays open longer, its connection is dead. */
const WATCH_S = 1_800;
const RETRY_MS = 1_000;
const PAGE = 100;
/** This also limits a watch, which then starts again. */
const RESPONSE_BYTES_MAX = 64 * 1024 * 1024;
const CODES: Readonly<Record<number, ErrorCode>> = {
  400: "invalid-object",
  404: "not-found",
  409: "conflict",
  422: "invalid-object",
};

/** Requests reject with `not-found`, `conflict`, `invalid-object` or `kubernetes-api`. */
export class KubeClient {
  readonly #agent: Agent;
  #closing = new AbortController();
  #headers = {};

  /** `user` is a certificate that `root` has signed, or the connections of another client. */
  constructor(root: string, user: CertificatePair | Agent) {
    this.#agent =
      user instanceof Agent ? user : new Agent({ ca: root, ...user, keepAlive: true, maxFreeSockets: 1 });
  }

  /** Returns a client whose requests have only the rights of `user`. It shares this client's connections, and closes with it. */
  impersonating(user: string): KubeClient {
    const client = new KubeClient("", this.#agent);
    client.#closing = this.#closing;
    client.#headers = { "impersonate-user": user };
    return client;
  }

  /** Aborted by `close`. */
  get signal(): AbortSignal {
    return this.#closing.signal;
  }

  /** Ends all requests and mirrors. */
  close(): void {
    this.#closing.abort();
    this.#agent.destroy();
  }

  async request(method: string, path: string, body?: object, type = "application/json"): Promise<string> {
    return text(await this.open({ method, path, headers: { "content-type": type } }, body));
  }

  /** Returns null if the object does not exist. */
  async get<Found>(path: string): Promise<Found | null> {
    const body = await this.request("GET", path).catch(ignore("not-found"));
    return body === undefined ? null : JSON.parse(body);
  }

  async list<Found>(path: string): Promise<readonly Found[]> {
    return JSON.parse(await this.request("GET", path)).items;
  }

  /** Does nothing if the object already exists. */
  async create(object: Manifest): Promise<void> {
    await this.request("POST", collectionOf(object), object).catch(ignore("conflict"));
  }

  /** Uses server-side apply to create the object or update our fields. Nothing is written if they already match. */
  async apply(
    object: Manifest,
    { collection = collectionOf(object), isDryRun = false } = {},
  ): Promise<KubeObject> {
    const query = `fieldManager=trivet&force=true${isDryRun ? "&dryRun=All" : ""}`;
    const path = `${collection}/${encodeURIComponent(object.metadata.name)}?${query}`;
    return JSON.parse(await this.request("PATCH", path, object, "application/apply-patch+yaml"));
  }

  /** Applies a merge patch (RFC 7386). Does nothing if the object does not exist. */
  async patch(path: string, change: object): Promise<void> {
    await this.request("PATCH", path, change, "application/merge-patch+json").catch(ignore("not-found"));
  }

  /** Does nothing if the object does not exist. */
  async delete(path: string): Promise<void> {
    await this.request("DELETE", path).catch(ignore("not-found"));
  }

  /** Resolves once the headers of a successful response have arrived. The timeout also covers the body. */
  async open(
    target: {
      readonly path: string;
      readonly method?: string;
      readonly host?: string;
      readonly port?: number;
      readonly headers?: object;
    },
    body?: object,
    timeoutMs = REQUEST_MS,
  ): Promise<IncomingMessage> {
    this.signal.throwIfAborted();
    const json = body === undefined ? "" : JSON.stringify(body);
    // Without an explicit Content-Length, Node sends the body of a DELETE with no framing header.
    const headers = { ...target.headers, ...this.#headers, "content-length": Buffer.byteLength(json) };
    const options = { host: "127.0.0.1", port: PORTS.api, ...target, headers };
    const sent = request({ ...options, agent: this.#agent });
    const timer = setTimeout(() => sent.destroy(new Error(`timed out after ${timeoutMs} ms`)), timeoutMs);
    sent.once("close", () => clearTimeout(timer));
    const what = `${target.method ?? "GET"} ${target.path.split("?")[0]}`;
    const response = await responseTo(sent.end(json), RESPONSE_BYTES_MAX).catch((cause: unknown) => {
      throw new TrivetError("kubernetes-api", `${what} failed: ${messageOf(cause)}`, { cause });
    });
    const { statusCode = 0 } = response;
    if (statusCode < 300) return response;
    const refusal = await text(response);
    const reason = refusal.startsWith("{") ? JSON.parse(refusal).message : `status ${statusCode}`;
    throw new TrivetError(CODES[statusCode] ?? "kubernetes-api", `${what} failed: ${reason}`);
  }
}

interface MirrorOptions<Found, Kept> extends Context {
  readonly client: KubeClient;
  /** The API path of the collection to mirror. */
  readonly path: string;
  readonly fieldSelector?: string;
  readonly labelSelector?: string;
  /** How many objects to list with one request. A whole page is in memory at once. */
  readonly pageSize?: number;
  /** Returns the value to keep for an object, or null to skip the object. */
  readonly read: (object: Found) => Kept | null;
  readonly onChange: () => void;
}

/** A collection in memory, kept up to date by a list and a watch, until its client is closed. */
export class KubeMirror<Found extends KubeObject, Kept> {
  readonly #options: MirrorOptions<Found, Kept>;
  /** The mirrored objects, by UID. */
  #kept = new Map<string, Kept>();
  #isKnown = false;

  constructor(options: MirrorOptions<Found, Kept>) {
    this.#options = options;
    const { client, clock } = options;
    // The rejection can be ignored, because `retry` rejects only when the client is closed.
    retry({ clock, signal: client.signal }, RETRY_MS, () => this.#run()).catch(() => undefined);
  }

  /** The mirrored objects, or none before the first list has loaded. While the API server is unavailable, this is the last known state. */
  get all(): readonly Kept[] {
    return [...this.#kept.values()];
  }

  /** False until the first list has been loaded. */
  get isKnown(): boolean {
    return this.#isKnown;
  }

  async #run(): Promise<typeof AGAIN> {
    const { path, logger } = this.#options;
    try {
      await this.#watch(await this.#list());
    } catch (reason) {
      logger.log("debug", "Cannot watch Kubernetes objects. Retrying.", { path, reason });
    }
    return AGAIN;
  }

  /** Loads the whole collection, and resolves with its resource version. */
  async #list(): Promise<string> {
    const kept = new Map<string, Kept>();
    for (let from = ""; ;) {
      const path = this.#pathWith({ limit: this.#options.pageSize ?? PAGE, continue: from });
      const page = JSON.parse(await this.#options.client.request("GET", path));
      for (const object of page.items) this.#keep(kept, object);
      from = page.metadata.continue;
      if (from) continue;
      this.#kept = kept;
      this.#isKnown = true;
      this.#options.onChange();
      return page.metadata.resourceVersion;
    }
  }

  async #watch(resourceVersion: string): Promise<void> {
    const path = this.#pathWith({ watch: true, resourceVersion, timeoutSeconds: WATCH_S });
    const input = await this.#options.client.open({ path }, undefined, 1_000 * WATCH_S + REQUEST_MS);
    try {
      for await (const line of createInterface({ input })) {
        const { type, object } = JSON.parse(line);
        // End the watch on an error event, such as "resource version too old".
        if (type === "ERROR") return;
        if (type === "DELETED") this.#kept.delete(object.metadata.uid);
        else this.#keep(this.#kept, object);
        this.#options.onChange();
      }
    } finally {
      input.destroy();
    }
  }

  #keep(kept: Map<string, Kept>, object: Found): void {
    const found = this.#options.read(object);
    if (found === null) kept.delete(object.metadata.uid);
    else kept.set(object.metadata.uid, found);
  }

  #pathWith(parameters: Readonly<Record<string, string | number | boolean>>): string {
    const { path, fieldSelector = "", labelSelector = "" } = this.#options;
    const query = Object.entries({ fieldSelector, labelSelector, ...parameters }).map(([name, value]) => [
      name,
      `${value}`,
    ]);
    return `${path}?${new URLSearchParams(Object.fromEntries(query))}`;
  }
}
