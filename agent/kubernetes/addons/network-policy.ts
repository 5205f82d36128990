import { POD_BRIDGE } from "../../discovery/served-networks.ts";
import { bridgeAddressOf, podNetworkOf } from "../box-spec.ts";
import { chain, POLICY_TABLE, replaceTable } from "../host/pod-network.ts";
import { KubeMirror, type KubeObject } from "../node/kube-client.ts";
import type { Pod as KubePod } from "../node/move-pods.ts";
import type { StartAddon } from "./addon.ts";

/** Enforces NetworkPolicies with one nft table per box. Each box filters what its own pods send and receive. */

type Labels = Readonly<Record<string, string>>;

interface Selector {
  readonly matchLabels?: Labels;
  readonly matchExpressions?: readonly {
    readonly key: string;
    readonly operator: string;
    readonly values?: readonly string[];
  }[];
}

interface Peer {
  readonly podSelector?: Selector;
  readonly namespaceSelector?: Selector;
  readonly ipBlock?: { readonly cidr: string; readonly except?: readonly string[] };
}

interface Port {
  readonly protocol: string;
  readonly port?: number | string;
  readonly endPort?: number;
}

interface Rule {
  readonly from?: readonly Peer[];
  readonly to?: readonly Peer[];
  readonly ports?: readonly Port[];
}

interface Policy extends KubeObject {
  readonly spec: {
    readonly podSelector?: Selector;
    readonly policyTypes: readonly string[];
    readonly ingress?: readonly Rule[];
    readonly egress?: readonly Rule[];
  };
}

type Pod = NonNullable<ReturnType<typeof toPod>>;

interface Cluster {
  readonly policies: readonly Policy[];
  readonly pods: readonly Pod[];
  readonly namespaces: readonly KubeObject[];
}

/** How often the table is rewritten, in case another program has flushed the firewall. */
const REPAIR_MS = 60_000;

export const startNetworkPolicy: StartAddon = (context) => {
  const policies = new KubeMirror({
    ...context,
    path: "/apis/networking.k8s.io/v1/networkpolicies",
    read: (policy: Policy) => policy,
  });
  const namespaces = new KubeMirror({
    ...context,
    path: "/api/v1/namespaces",
    read: (namespace) => namespace,
  });
  const pods = new KubeMirror({
    ...context,
    path: "/api/v1/pods",
    fieldSelector: "status.phase!=Succeeded,status.phase!=Failed",
    read: toPod,
  });
  let isEnforced = false;
  return () => {
    if (!policies.isKnown || !namespaces.isKnown || !pods.isKnown) return false;
    const chains = buildChains(
      { policies: policies.all, namespaces: namespaces.all, pods: pods.all },
      context.subnet,
    );
    const state = context.reconciler.ensure(
      "update the firewall",
      chains,
      () => replaceTable(POLICY_TABLE, chains),
      REPAIR_MS,
    );
    if (state !== "running") isEnforced = state === "done";
    return isEnforced;
  };
};

function toPod({ metadata: { namespace, labels }, spec, status: { podIP: address } }: KubePod) {
  const ports = [...spec.containers, ...(spec.initContainers ?? [])].flatMap(({ ports = [] }) => ports);
  return address === undefined || spec.hostNetwork ? null : { namespace, labels, address, ports };
}

/** A pod whose address is not known yet gets no traffic, so a policy applies from the pod's first packet. */
function buildChains(cluster: Cluster, subnet: number): readonly string[] {
  if (cluster.policies.length === 0) return [];
  const local = cluster.pods.filter(({ address }) =>
    address.startsWith(podNetworkOf(subnet).replace("0/24", "")),
  );
  const replies = "ct state established,related accept";
  const egress = [
    replies,
    `iifname != ${POD_BRIDGE} accept`,
    ...local.flatMap((pod) => rulesFor(pod, "egress", cluster)),
    "drop",
  ];
  const ingress = [
    replies,
    ...local.flatMap((pod) => rulesFor(pod, "ingress", cluster)),
    `ip daddr ${podNetworkOf(subnet)} drop`,
  ];
  // DNS is always allowed, because it has no pod that a policy could select.
  const dns = `ip daddr ${bridgeAddressOf(subnet)} meta l4proto { tcp, udp } th dport 53 accept`;
  // These hooks come after DNAT, so a packet for a Service already has its pod's address. An `accept` ends only its own chain.
  return [
    chain("egress", "filter hook forward priority 1", egress),
    chain("egress_to_box", "filter hook input priority 1", [dns, ...egress]),
    chain("ingress", "filter hook forward priority 2", ingress),
  ];
}

/** Returns the rules that accept what `pod` may send or receive. */
function rulesFor(pod: Pod, direction: "ingress" | "egress", cluster: Cluster): readonly string[] {
  const [own, other] = direction === "ingress" ? ["ip daddr", "ip saddr"] : ["ip saddr", "ip daddr"];
  const policies = cluster.policies.filter(
    ({ metadata, spec }) =>
      metadata.namespace === pod.namespace &&
      spec.policyTypes.some((type) => type.toLowerCase() === direction) &&
      selects(spec.podSelector, pod.labels),
  );
  if (policies.length === 0) return [`${own} ${pod.address} accept`];
  const allowed = policies
    .flatMap(({ spec }) => spec[direction] ?? [])
    .flatMap(({ from, to, ports = [] }) => {
      const peers = from ?? to ?? [];
      const targets = direction === "ingress" ? [pod] : cluster.pods;
      const byPort = ports.length > 0 ? ports.flatMap((port) => matchPort(port, targets)) : [""];
      const byPeer = peers.length > 0 ? peers.flatMap((peer) => matchPeer(peer, other, pod, cluster)) : [""];
      return byPeer.flatMap((peer) => byPort.map((port) => `${peer} ${port}`));
    });
  // A pod can always reach itself, even through a Service.
  return [`${other} ${pod.address}`, ...allowed].map((match) => `${own} ${pod.address} ${match} accept`);
}

/** Returns an nft expression that compares `field` with the peer's addresses, or none if there are no such addresses. */
function matchPeer(
  { ipBlock, podSelector, namespaceSelector }: Peer,
  field: string,
  pod: Pod,
  cluster: Cluster,
): readonly string[] {
  if (ipBlock?.cidr.includes(":")) return [];
  // Kubernetes accepts leading zeros, which would make nft reject the whole table.
  if (ipBlock)
    return [
      [ipBlock.cidr, ...(ipBlock.except ?? []).map((cidr) => `!= ${cidr}`)]
        .map((test) => `${field} ${test.replace(/\b0+(?=\d)/g, "")}`)
        .join(" "),
    ];
  const namespaces = namespaceSelector
    ? cluster.namespaces
        .filter(({ metadata }) => selects(namespaceSelector, metadata.labels))
        .map(({ metadata }) => metadata.name)
    : [pod.namespace];
  const peers = cluster.pods.filter(
    ({ namespace, labels }) => namespaces.includes(namespace) && selects(podSelector, labels),
  );
  return matchSet(
    field,
    peers.map(({ address }) => address),
  );
}

/** Like `matchPeer`. A named port may have a different number in each of the receiving pods, which are `targets`. */
function matchPort({ protocol, port, endPort }: Port, targets: readonly Pod[]): readonly string[] {
  const transport = protocol.toLowerCase();
  if (port === undefined) return [`meta l4proto ${transport}`];
  if (typeof port === "number")
    return [`${transport} dport ${endPort && endPort > port ? `${port}-${endPort}` : port}`];
  const pairs = targets.flatMap(({ address, ports }) =>
    ports
      .filter((each) => each.name === port && each.protocol === protocol)
      .map(({ containerPort }) => `${address} . ${containerPort}`),
  );
  return matchSet(`ip daddr . ${transport} dport`, pairs);
}

function matchSet(field: string, values: readonly string[]): readonly string[] {
  return values.length > 0 ? [`${field} { ${[...new Set(values)].sort().join(", ")} }`] : [];
}

function selects({ matchLabels = {}, matchExpressions = [] }: Selector = {}, labels: Labels = {}): boolean {
  return (
    Object.entries(matchLabels).every(([key, value]) => labels[key] === value) &&
    matchExpressions.every(({ key, operator, values }) => {
      const isPresent = Object.hasOwn(labels, key) && (values?.includes(labels[key] ?? "") ?? true);
      return isPresent === (operator === "In" || operator === "Exists");
    })
  );
}
