/** The documents that describe the resource metrics API. An API server merges them into its own, and logs errors if one is missing. */

const group = "metrics.k8s.io";
const version = "v1beta1";
export const GROUP = `${group}/${version}`;
export const KINDS = { nodes: "NodeMetrics", pods: "PodMetrics" } as const;

const TEXT = { type: "string" };
const usage = { type: "object", additionalProperties: TEXT, description: "The CPU and memory in use." };
const containers = { type: "array", items: { type: "object", properties: { name: TEXT, usage } } };
const sample = { apiVersion: TEXT, kind: TEXT, metadata: { type: "object" }, timestamp: TEXT, window: TEXT };

const resources = Object.entries(KINDS).map(([name, kind]) => ({
  name,
  kind,
  namespaced: name === "pods",
  verbs: ["get", "list"],
}));
const schemas = Object.fromEntries(
  resources.map(({ name, kind }) => [
    `io.k8s.metrics.pkg.apis.metrics.${version}.${kind}`,
    {
      type: "object",
      properties: name === "pods" ? { ...sample, containers } : { ...sample, usage },
      "x-kubernetes-group-version-kind": [{ group, version, kind }],
    },
  ]),
);
// `kubectl explain` finds a resource's kind through the path that lists it.
const paths = Object.fromEntries(
  resources.map(({ name, kind }) => [
    `/apis/${GROUP}/${name}`,
    {
      get: {
        responses: { 200: { description: "OK" } },
        "x-kubernetes-group-version-kind": { group, version, kind },
      },
    },
  ]),
);
const info = { title: "Resource metrics", version };
const V3_PATH = `/openapi/v3/apis/${GROUP}`;

/** The discovery and OpenAPI documents, by URL path. */
export const DOCUMENTS: ReadonlyMap<string, object> = new Map<string, object>([
  [`/apis/${GROUP}`, { apiVersion: "v1", kind: "APIResourceList", groupVersion: GROUP, resources }],
  ["/openapi/v2", { swagger: "2.0", info, paths, definitions: schemas }],
  ["/openapi/v3", { paths: { [`apis/${GROUP}`]: { serverRelativeURL: V3_PATH } } }],
  [V3_PATH, { openapi: "3.0.0", info, paths, components: { schemas } }],
]);
