import { readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import type { ConnectionOptions } from "node:tls";
import { load } from "js-yaml";
import { projectPath } from "../../harness/project.ts";
import { writeNodeImage } from "../kubernetes/images.ts";
import { type Box, eventually, type Shop } from "../kubernetes/shop.ts";
import { listOf, podSpecOf, serviceOf, WEB_SCRIPT, workloadOf } from "../kubernetes/workloads.ts";

export const SITE = "10.77.0.50";
export const SITE_FLAGS = ["--site-address", `${SITE}/24`, "--https", "0.0.0.0:4443"];
export const WEB_PORT = 30_081;
const TILL = readFileSync(projectPath("examples/till.yaml"), "utf8");
const POLL_MS = 100;

/** Writes the kernel's monotonic time to a file on its box every 10 ms. Each start uses a new file. */
const TICK_SCRIPT = [
  "read start _ < /proc/uptime",
  "while read now _ < /proc/uptime; do echo $now; usleep 10000; done > /ticks/$HOSTNAME@$start",
].join("\n");

/** A StatefulSet of one pod without a volume of its own. */
export function tickerOf(name: string): object {
  const volumes = [{ name: "ticks", hostPath: { path: "/var/log/ticks", type: "DirectoryOrCreate" } }];
  const mounts = { volumeMounts: [{ name: "ticks", mountPath: "/ticks" }] };
  return workloadOf("StatefulSet", name, podSpecOf(TICK_SCRIPT, mounts, { volumes }));
}

const WORK = listOf(
  workloadOf(
    "Deployment",
    "web",
    podSpecOf(WEB_SCRIPT, { readinessProbe: { httpGet: { port: 8080 }, periodSeconds: 1 } }),
    { replicas: 2 },
  ),
  serviceOf("web", "web", { type: "NodePort", ports: [{ port: 80, targetPort: 8080, nodePort: WEB_PORT }] }),
  tickerOf("ticker"),
);

export interface Pod {
  readonly name: string;
  readonly uid: string;
  readonly app: string;
  readonly node: string | undefined;
  readonly isReady: boolean;
  /** Changes when the container restarts. */
  readonly container: string | undefined;
}

/** A running shop: two web servers behind a node port, and the StatefulSet `ticker`. */
export class Scene {
  readonly shop: Shop;
  readonly #admin: ConnectionOptions;

  /** The boxes must have been booted. `count` of them, including the first, run Kubernetes. */
  static async open(shop: Shop, count: number): Promise<Scene> {
    const [first] = shop.boxes as [Box];
    await first.untilHealthy(count);
    // The ticker writes to a host path.
    await first.kubectl("label --overwrite namespace default pod-security.kubernetes.io/enforce=privileged");
    await first.apply(WORK);
    type Part = Record<string, string>;
    const { clusters, users } = load(await first.trivet("kubeconfig")) as {
      clusters: [{ cluster: Part }];
      users: [{ user: Part }];
    };
    const data = (name: string) =>
      Buffer.from({ ...clusters[0].cluster, ...users[0].user }[`${name}-data`] ?? "", "base64");
    return new Scene(shop, {
      ca: data("certificate-authority"),
      cert: data("client-certificate"),
      key: data("client-key"),
    });
  }

  private constructor(shop: Shop, admin: ConnectionOptions) {
    this.shop = shop;
    this.#admin = admin;
  }

  /** Sends a request from the customer to the API server at this address. */
  api(address: string, path: string, write: { method?: string; body?: string } = {}): Promise<string> {
    return this.shop.customer.ask(`https://${address}:6443${path}`, {
      ...write,
      headers: { "content-type": "application/json" },
      tls: this.#admin,
      timeoutMs: 3_000,
    });
  }

  async pods({ address }: Pick<Box, "address">): Promise<readonly Pod[]> {
    const pods: Pod[] = [];
    const { items } = JSON.parse(await this.api(address, "/api/v1/namespaces/default/pods"));
    for (const { metadata, spec, status } of items) {
      const ready = status.conditions?.find(({ type }: { type: string }) => type === "Ready");
      pods.push({
        name: metadata.name,
        uid: metadata.uid,
        app: metadata.labels?.app,
        node: spec.nodeName,
        isReady: ready?.status === "True" && !metadata.deletionTimestamp,
        container: status.containerStatuses?.[0]?.containerID,
      });
    }
    return pods;
  }

  /** Resolves with the `performance.now` time at which `count` pods of `app` are ready on boxes other than `victim`. */
  async untilMoved(witness: Box, victim: Box, app: string, count: number, waitMs?: number): Promise<number> {
    const isMoved = async (): Promise<boolean> =>
      (await this.pods(witness)).filter((pod) => pod.app === app && pod.isReady && pod.node !== victim.name)
        .length === count;
    await eventually(`${app} runs away from ${victim.name}`, isMoved, waitMs, POLL_MS);
    return performance.now();
  }

  /** Moves one pod of each of these apps to `victim`, and the rest elsewhere. Resolves once all pods are ready. */
  async place(victim: Box, apps: readonly string[]): Promise<void> {
    const settled = () =>
      eventually("all pods are ready", async () => {
        const pods = await this.pods(victim);
        return (
          apps.every((app) => pods.some((pod) => pod.app === app)) &&
          pods.every(({ isReady }) => isReady) &&
          pods
        );
      });
    for (const isHere of [false, true]) {
      const pods = await settled();
      const moving = apps.flatMap((app) => {
        const all = pods.filter((pod) => pod.app === app);
        const here = pods.filter((pod) => pod.app === app && pod.node === victim.name);
        return isHere ? all.slice(0, Number(here.length === 0)) : here.slice(1);
      });
      if (moving.length === 0) continue;
      const closed = `-l kubernetes.io/hostname${isHere ? "!=" : "="}${victim.name}`;
      await victim.kubectl(`cordon ${closed}`);
      // kubectl 1.34 can wait forever for a pod that its StatefulSet has already replaced (kubernetes/kubernetes#135562).
      await victim.kubectl("delete pods --wait=false", ...moving.map(({ name }) => name));
      await eventually("they are replaced", async () => {
        const uids = (await settled()).map(({ uid }) => uid);
        return uids.length === pods.length && !moving.some(({ uid }) => uids.includes(uid));
      });
      await victim.kubectl(`uncordon ${closed}`);
    }
  }

  /** The box that `witness` reports as the leader, or as the holder of the site address. */
  find(what: "leader" | "holder", witness: Box): Promise<Box> {
    return eventually(`there is a ${what}`, async () => {
      const { raft, failover } = await witness.status();
      return (
        this.shop.boxes.find(
          ({ name }) => name === (what === "leader" ? raft.leader?.name : failover?.holder),
        ) ?? null
      );
    });
  }

  /** Installs `examples/till.yaml`. Only `box` is given its image. */
  async openTill(box: Box): Promise<void> {
    const image = join(this.shop.directory, "node.tar");
    writeNodeImage(image, "node:26-alpine");
    await box.trivet("image", "import", image);
    for (const each of this.shop.boxes) await each.untilImage("node:26-alpine");
    await box.kubectl(
      `create secret generic trivet-access-writer --from-literal=token=${await box.trivet("token", "create", "till", "--role", "writer")}`,
    );
    await box.apply(TILL);
  }
}

/** Sends requests continuously, one at a time, and records each outcome. */
export class Load {
  /** `startMs` and `endMs` are from `performance.now`. */
  readonly tries: { readonly startMs: number; readonly endMs: number; readonly failure: unknown }[] = [];
  readonly #running: Promise<void>;
  #isStopped = false;

  constructor(ask: () => Promise<unknown>, pauseMs = POLL_MS) {
    this.#running = (async () => {
      for (; !this.#isStopped; await delay(pauseMs)) {
        const startMs = performance.now();
        const failure = await ask().then(
          () => null,
          (error: unknown) => error,
        );
        this.tries.push({ startMs, endMs: performance.now(), failure });
      }
    })();
  }

  get failures(): Load["tries"] {
    return this.tries.filter(({ failure }) => failure !== null);
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    await this.#running;
  }
}
