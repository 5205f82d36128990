import { BUSYBOX } from "./images.ts";

/** Manifests for tests, as JSON. */

/** A shell as a container's first process ignores SIGTERM. */
const QUICK_END = { terminationGracePeriodSeconds: 1 };

export function listOf(...items: readonly object[]): string {
  return JSON.stringify({ apiVersion: "v1", kind: "List", items });
}

export function podSpecOf(script: string, container: object = {}, more: object = {}): object {
  const containers = [{ name: "main", image: BUSYBOX, command: ["sh", "-c", script], ...container }];
  return { ...QUICK_END, containers, ...more };
}

export function podOf(name: string, spec: object, metadata: object = {}): object {
  return { apiVersion: "v1", kind: "Pod", metadata: { name, ...metadata }, spec };
}

/** A Deployment, StatefulSet, DaemonSet or ReplicaSet. Its pods have the label `app`. */
export function workloadOf(kind: string, name: string, podSpec: object, more: object = {}): object {
  const labels = { app: name };
  const spec = {
    selector: { matchLabels: labels },
    template: { metadata: { labels }, spec: podSpec },
    ...more,
  };
  return { apiVersion: "apps/v1", kind, metadata: { name }, spec };
}

export function serviceOf(name: string, app: string, more: object = {}): object {
  const spec = { selector: { app }, ports: [{ name: "http", port: 80, targetPort: 8080 }], ...more };
  return { apiVersion: "v1", kind: "Service", metadata: { name }, spec };
}

/** A web server that responds with its pod's name, and at `/cgi-bin/peer` with the client's address. */
export const WEB_SCRIPT = [
  "mkdir -p /www/cgi-bin; hostname > /www/index.html",
  `printf '#!/bin/sh\\necho; echo $REMOTE_ADDR' > /www/cgi-bin/peer; chmod +x /www/cgi-bin/peer`,
  "echo serving; exec httpd -f -p 0.0.0.0:8080 -h /www",
].join("\n");

const SPREAD = {
  maxSkew: 1,
  topologyKey: "kubernetes.io/hostname",
  whenUnsatisfiable: "ScheduleAnyway",
  labelSelector: { matchLabels: { app: "web" } },
};

/** Three web servers behind a Service. */
export const WEB = listOf(
  workloadOf(
    "Deployment",
    "web",
    podSpecOf(
      WEB_SCRIPT,
      { readinessProbe: { httpGet: { port: 8080 }, periodSeconds: 1 } },
      { topologySpreadConstraints: [SPREAD] },
    ),
    { replicas: 3 },
  ),
  serviceOf("web", "web"),
);

/** A StatefulSet with one non-root pod and a volume of the default class at `/data`. */
export function statefulSetOf(name: string, node: string): string {
  const claim = { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "10Mi" } } };
  const there = { key: "kubernetes.io/hostname", operator: "In", values: [node] };
  const wish = { weight: 100, preference: { matchExpressions: [there] } };
  const podSpec = podSpecOf(
    "exec sleep 86400",
    { volumeMounts: [{ name: "data", mountPath: "/data" }] },
    {
      securityContext: { runAsUser: 1000 },
      affinity: { nodeAffinity: { preferredDuringSchedulingIgnoredDuringExecution: [wish] } },
    },
  );
  return listOf(
    workloadOf("StatefulSet", name, podSpec, {
      volumeClaimTemplates: [{ metadata: { name: "data" }, spec: claim }],
    }),
  );
}
