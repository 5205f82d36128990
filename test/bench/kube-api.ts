import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { type ClientHttp2Session, connect } from "node:http2";
import { text } from "node:stream/consumers";
import { connect as connectTls } from "node:tls";
import { ADMIN_KUBECONFIG } from "../../agent/privileged/kubernetes-host/host.ts";
import { PORTS } from "../../agent/services/kubernetes/box-layout.ts";
import type { Box, Shop } from "../system/kubernetes/shop.ts";

export const DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments";
export const PODS = "/api/v1/namespaces/default/pods";

interface Pod {
  readonly status: {
    readonly containerStatuses?: readonly {
      readonly ready: boolean;
      readonly state: { readonly running?: { readonly startedAt: string } };
    }[];
  };
}

/** An admin's connection to the API server of one box. Starting `kubectl` for each request would cost more CPU than the request. */
export class KubeApi {
  readonly #session: ClientHttp2Session;

  /** Rejects unless the API server is ready. */
  static async connect({ customer }: Shop, box: Box): Promise<KubeApi> {
    const { user } = JSON.parse(await readFile(box.pathOf(ADMIN_KUBECONFIG), "utf8")).users[0];
    const [cert, key] = ["certificate", "key"].map((name) =>
      Buffer.from(user[`client-${name}-data`], "base64"),
    );
    const host = `${box.address}:${PORTS.api}`;
    const socket = await customer.connect(host);
    const createConnection = () =>
      connectTls({ socket, cert, key, ALPNProtocols: ["h2"], rejectUnauthorized: false });
    const api = new KubeApi(connect(`https://${host}`, { createConnection }));
    try {
      await api.ask("GET", "/readyz");
      return api;
    } catch (error) {
      socket.destroy();
      throw error;
    }
  }

  private constructor(session: ClientHttp2Session) {
    // Each request reports its own error. The connection ends with the box.
    this.#session = session.on("error", () => undefined);
  }

  /** Resolves with the body of a successful response. */
  async ask(method: string, path: string, body?: object): Promise<string> {
    const stream = this.#session.request({
      ":method": method,
      ":path": path,
      "content-type": "application/json",
    });
    const [[headers], answer] = await Promise.all([
      once(stream.end(JSON.stringify(body)), "response"),
      text(stream),
    ]);
    if (headers[":status"] >= 300) throw new Error(`${method} ${path}: ${answer}`);
    return answer;
  }

  async list<Item>(path: string): Promise<readonly Item[]> {
    return JSON.parse(await this.ask("GET", path)).items;
  }

  /** Counts only containers that have started since `sinceMs`, because after a power cut a pod stays ready until its kubelet reports. */
  async countReadyPods(sinceMs = 0): Promise<number> {
    const containers = (await this.list<Pod>(PODS)).flatMap(({ status }) => status.containerStatuses ?? []);
    return containers.filter(
      ({ ready, state }) => ready && Date.parse(state.running?.startedAt ?? "") >= sinceMs,
    ).length;
  }
}
