import type { IncomingMessage, ServerResponse } from "node:http";
import { json } from "node:stream/consumers";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { PORTS } from "../../services/kubernetes/box-layout.ts";
import type { KubeClient, KubeObject } from "../../services/kubernetes/node/kube-client.ts";
import type { Node } from "../../services/kubernetes/node/local-node.ts";
import type { StartAddon } from "./addon.ts";
import { DOCUMENTS, GROUP, KINDS } from "./metrics-documents.ts";

/** The resource metrics API. The kubelets compute the rates, so this add-on keeps no state and does nothing until it is asked. */

const PATH = /^\/apis\/metrics\.k8s\.io\/v1beta1(\/namespaces\/[\w-]+)?\/(nodes|pods)(?:\/([\w.-]+))?$/;
const KUBELET_MS = 3_000;

/** These types are parts of the kubelet's `/stats/summary`. */
interface Stats {
  readonly cpu?: { readonly time: string; readonly usageNanoCores?: number };
  readonly memory?: { readonly workingSetBytes?: number };
}
interface Summary {
  readonly node: Stats & { readonly nodeName: string };
  readonly pods?: readonly {
    readonly podRef: { readonly uid: string };
    readonly containers?: readonly (Stats & { readonly name: string })[];
  }[];
}

/** The API server's aggregated discovery document, in which kubectl and the autoscaler look for an API before they use it. */
const DISCOVERY = {
  path: "/apis",
  headers: { accept: "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList" },
};
interface Discovery {
  readonly items: readonly (KubeObject & {
    readonly versions?: readonly { readonly version: string; readonly freshness?: string }[];
  })[];
}

/** Reports the add-on as working once the API server forwards requests for the metrics API, and lists that API for its clients. */
export const startMetrics: StartAddon = ({ reconciler, client }) => {
  const check = async (): Promise<void> => {
    await client.request("GET", `/apis/${GROUP}`);
    // The server updates this document in the background, with a backoff if this program was down.
    const { items } = (await json(await client.open(DISCOVERY))) as Discovery;
    const isListed = items.some(({ metadata: { name }, versions = [] }) =>
      versions.some(({ version, freshness }) => `${name}/${version}` === GROUP && freshness === "Current"),
    );
    if (!isListed) throw new TrivetError("kubernetes-api", "the API server does not list it yet");
  };
  return () => ({ isWorking: reconciler.ensure("reach the metrics API", null, check) === "done" });
};

/** Responds to one request for the metrics API. Never rejects. */
export async function serveMetrics(
  client: KubeClient,
  { url = "" }: IncomingMessage,
  response: ServerResponse,
): Promise<void> {
  const [code, body] = await find(client, url).then(
    (found) => (found ? ([200, found] as const) : failure(404, "NotFound", "no such metrics")),
    (error: unknown) => failure(503, "ServiceUnavailable", messageOf(error)),
  );
  response.writeHead(code, { "content-type": "application/json" }).end(JSON.stringify(body));
}

function failure(code: number, reason: string, message: string): readonly [number, object] {
  return [code, { apiVersion: "v1", kind: "Status", status: "Failure", code, reason, message }];
}

async function find(client: KubeClient, url: string): Promise<object | undefined> {
  const { pathname, searchParams } = new URL(url, "https://localhost");
  if (DOCUMENTS.has(pathname)) return DOCUMENTS.get(pathname);
  const [, namespace = "", resource, name] = PATH.exec(pathname) ?? [];
  if (resource !== "nodes" && resource !== "pods") return undefined;
  const selectors = new URLSearchParams([...searchParams].filter(([key]) => key.endsWith("Selector")));
  const [objects, summaries] = await Promise.all([
    client.list<KubeObject>(`/api/v1${namespace}/${resource}?${selectors}`),
    readSummaries(client),
  ]);
  const pods = summaries.flatMap(({ pods = [] }) => pods);
  const items = objects.flatMap(({ metadata: { name, namespace, labels, uid } }) => {
    const sample = ({ cpu }: Stats) => ({
      apiVersion: GROUP,
      kind: KINDS[resource],
      metadata: { name, namespace, labels },
      timestamp: cpu?.time,
      window: "10s",
    });
    const node = summaries.find(({ node }) => resource === "nodes" && node.nodeName === name)?.node;
    if (node && isMeasured(node)) return { ...sample(node), usage: usageOf(node) };
    const { containers = [] } = pods.find(({ podRef }) => podRef.uid === uid) ?? {};
    // Skip the pod if any container has no measurement, because an autoscaler would treat that container as idle.
    if (!containers[0] || !containers.every(isMeasured)) return [];
    return {
      ...sample(containers[0]),
      containers: containers.map((each) => ({ name: each.name, usage: usageOf(each) })),
    };
  });
  if (name) return items.find(({ metadata }) => metadata.name === name);
  return { apiVersion: GROUP, kind: `${KINDS[resource]}List`, metadata: {}, items };
}

/** Returns the summaries of the ready kubelets that respond in time. */
async function readSummaries(client: KubeClient): Promise<readonly Summary[]> {
  const summaries = (await client.list<Node>("/api/v1/nodes")).map(
    async ({ status: { conditions = [], addresses: [first] = [] } }) => {
      if (!first || !conditions.some(({ type, status }) => type === "Ready" && status === "True")) return [];
      const target = {
        host: first.address,
        port: PORTS.kubelet,
        path: "/stats/summary?only_cpu_and_memory=true",
      };
      return client
        .open(target, undefined, KUBELET_MS)
        .then(json)
        .catch(() => []);
    },
  );
  return (await Promise.all(summaries)).flat() as Summary[];
}

function isMeasured({ cpu, memory }: Stats): boolean {
  return cpu?.usageNanoCores !== undefined && memory?.workingSetBytes !== undefined;
}

function usageOf({ cpu, memory }: Stats): object {
  return { cpu: `${cpu?.usageNanoCores}n`, memory: `${memory?.workingSetBytes}` };
}
