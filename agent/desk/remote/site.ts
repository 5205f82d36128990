import { existsSync } from "node:fs";
import { Agent } from "node:http";
import type { Socket } from "node:net";
import { errorFromResponse, getApi, parseResponse } from "../../cli/api-client.ts";
import { siteApi } from "../../cli/api-flags.ts";
import type { RemoteSite } from "../../cli/command.ts";
import { waitUntil } from "../../cli/commands/status.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { TunnelService } from "../../protocol/tunnel/frames.ts";
import type { Connection } from "../../server/fleet/with-broker.ts";
import { isRetiredKey, retireClusterKey, SECRET_MODE, sitePaths } from "../fleet/directory/secrets.ts";
import { withKubernetesProxy } from "./kubernetes-proxy.ts";
import { type TunnelClient, withTunnels } from "./tunnel-client.ts";

/** A rotation waits for slow boxes for 30 s at each of two stages. */
const ROTATION_MS = 120_000;
/** The site closes an idle connection after 15 s. This is shorter, so that a request is never sent on a connection that is closing. */
const IDLE_MS = 10_000;
/** Likewise, the site waits only 10 s for a connection's first request, and a person at a prompt may take longer. */
const UNUSED_MS = 5_000;

/** One site, or one box of it, as the commands see it. */
export class Site implements RemoteSite {
  readonly name: string;
  readonly agent = new Agent({ keepAlive: true, timeout: IDLE_MS });
  readonly #client: TunnelClient;
  readonly #node: string | null;
  readonly #prepared = new Map<TunnelService, Socket>();

  /** `client` must follow the site. */
  constructor(client: TunnelClient, name: string, node: string | null) {
    this.name = name;
    this.#client = client;
    this.#node = node;
    const createConnection = (_options: unknown, done: (error: unknown, socket?: Socket) => void): void =>
      void this.open("api").then((socket) => done(null, socket), done);
    Object.assign(this.agent, { createConnection });
  }

  /** Opens the first tunnel to a service ahead of time, so that a refusal is reported as it is, and not as some program's network error. */
  async prepare(service: TunnelService): Promise<this> {
    const socket = await this.open(service);
    this.#prepared.set(service, socket);
    setTimeout(() => this.#prepared.get(service) === socket && socket.destroy(), UNUSED_MS).unref();
    return this;
  }

  /** See `TunnelClient.open`. */
  async open(service: TunnelService): Promise<Socket> {
    const prepared = this.#prepared.get(service);
    this.#prepared.delete(service);
    return prepared?.writable ? prepared : this.#client.open(this.name, { service, node: this.#node });
  }

  async withKubeconfig<T>(use: (path: string) => Promise<T>): Promise<T> {
    await this.prepare("kubernetes");
    return withKubernetesProxy(this.name, () => this.open("kubernetes"), use);
  }

  async saveClusterKey(route = "/cluster/key"): Promise<boolean> {
    const path = sitePaths(this.name).clusterKey;
    if (!existsSync(path)) return false;
    let response = await getApi([siteApi(this)], route);
    if (response.status === 503)
      await waitUntil("the new cluster key", ROTATION_MS, async () => {
        response = await getApi([siteApi(this)], route);
        return response.status === 503 ? errorFromResponse(response).message : null;
      });
    const { key } = parseResponse(response, "key");
    if (!/^[0-9a-f]{64}$/.test(String(key))) throw errorFromResponse(response);
    if (readTextFile(path).includes(String(key))) return true;
    if (isRetiredKey(this.name, String(key)))
      throw new TrivetError(
        "command-failed",
        `The site has sent an earlier key, which is in ${path}.old. A box with a stale card may be posing as the site. If the site really uses that key, delete it from that file, and try again.`,
      );
    // A thief can pose as the site until `site rekey --stolen` has run, so the present key must stay available.
    await retireClusterKey(this.name);
    await replaceFileAt(path, `${key}\n`, SECRET_MODE);
    return true;
  }
}

/** Connects to a site, and saves its cluster key in `secrets/`. The site needs no quorum. */
export function fetchClusterKey(connection: Connection, site: string): Promise<boolean> {
  return withTunnels(connection, async (client) => {
    await client.follow([site]);
    return (await new Site(client, site, null).prepare("api")).saveClusterKey("/cluster/key?noleader");
  });
}
