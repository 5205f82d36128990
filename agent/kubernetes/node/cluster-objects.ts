import { groupOf, ROLES } from "../authority.ts";
import { type AuthorityCertificates, type BoxPlace, bridgeAddressOf, PORTS } from "../box-spec.ts";
import type { Manifest } from "./kube-client.ts";
import { PROVISIONER, STORAGE_CLASS } from "./local-path.ts";

/** The objects that a cluster needs beyond Kubernetes' defaults. The box that runs the controllers applies them. */

const RBAC = "rbac.authorization.k8s.io";
const NAMESPACE = "trivet";
/** Pods reach SQL at `https://sql.trivet`. */
export const SQL_NAMES = ["", ".svc", ".svc.cluster.local"].map((end) => `sql.${NAMESPACE}${end}`);

/** Returns the RBAC objects and the Service for SQL. */
export function baseObjects(): readonly Manifest[] {
  const rules = [
    { apiGroups: [""], resources: ["endpoints", "services", "namespaces"], verbs: ["list", "watch"] },
    { apiGroups: ["discovery.k8s.io"], resources: ["endpointslices"], verbs: ["list", "watch"] },
  ];
  return [
    ...Object.entries(ROLES).map(([role, clusterRole]) => binding(clusterRole, "Group", groupOf(role))),
    binding("system:kubelet-api-admin", "User", "kube-apiserver-kubelet-client"),
    { ...head(`${RBAC}/v1`, "ClusterRole", "clusterroles", "trivet:coredns"), rules },
    binding("trivet:coredns", "User", "coredns"),
    head("v1", "Namespace", "namespaces", NAMESPACE),
    {
      ...head("v1", "Service", `namespaces/${NAMESPACE}/services`, "sql"),
      // Each pod uses the agent on its own box, so its requests are unaffected when another box dies.
      spec: { ports: [{ name: "https", port: 443, targetPort: PORTS.sql }], internalTrafficPolicy: "Local" },
    },
  ];
}

/** The storage class is created if missing but never updated, so that an operator can make another class the default. */
export function storageClass(): Manifest {
  const annotations = { "storageclass.kubernetes.io/is-default-class": "true" };
  return {
    ...head("storage.k8s.io/v1", "StorageClass", "storageclasses", STORAGE_CLASS, { annotations }),
    provisioner: PROVISIONER,
    volumeBindingMode: "WaitForFirstConsumer",
    reclaimPolicy: "Delete",
  };
}

/** `serving`: the boxes whose API server is ready. */
export function endpointsOfApi(serving: readonly BoxPlace[]): readonly Manifest[] {
  const ports = [{ name: "https", port: PORTS.api }];
  const labels = { "endpointslice.kubernetes.io/skip-mirror": "true" };
  return [
    slice("default", "kubernetes", PORTS.api, serving),
    // The older form, which Prometheus' usual configuration still reads.
    {
      ...head("v1", "Endpoints", "namespaces/default/endpoints", "kubernetes", { labels }),
      subsets: [{ addresses: serving.map(({ address }) => ({ ip: address })), ports }],
    },
  ];
}

export function endpointsOfSql(boxes: readonly BoxPlace[]): Manifest {
  const bridges = boxes.map((box) => ({ ...box, address: bridgeAddressOf(box.subnet) }));
  return slice(NAMESPACE, "sql", PORTS.sql, bridges);
}

/** API servers add their CAs to this object but never remove any. Unless it is reset, aggregated APIs would trust a removed box forever. */
export function trustedAuthorities({ root, frontProxy }: AuthorityCertificates): Manifest {
  return {
    ...head("v1", "ConfigMap", "namespaces/kube-system/configmaps", "extension-apiserver-authentication"),
    data: { "client-ca-file": root, "requestheader-client-ca-file": frontProxy },
  };
}

function slice(namespace: string, service: string, port: number, boxes: readonly BoxPlace[]): Manifest {
  const labels = { "kubernetes.io/service-name": service };
  const collection = `namespaces/${namespace}/endpointslices`;
  return {
    ...head("discovery.k8s.io/v1", "EndpointSlice", collection, service, { labels }),
    addressType: "IPv4",
    ports: [{ name: "https", port }],
    endpoints: boxes.map(({ name, address }) => ({
      addresses: [address],
      nodeName: name,
      conditions: { ready: true },
    })),
  };
}

function binding(clusterRole: string, kind: "User" | "Group", name: string): Manifest {
  const own = name.startsWith("trivet:") ? name : `trivet:${name}`;
  return {
    ...head(`${RBAC}/v1`, "ClusterRoleBinding", "clusterrolebindings", own),
    roleRef: { apiGroup: RBAC, kind: "ClusterRole", name: clusterRole },
    subjects: [{ apiGroup: RBAC, kind, name }],
  };
}

function head(
  apiVersion: string,
  kind: string,
  collection: string,
  name: string,
  more: object = {},
): Manifest {
  const at = `/${apiVersion === "v1" ? "api" : "apis"}/${apiVersion}/${collection}`;
  return { at, apiVersion, kind, metadata: { name, ...more } };
}
