import { POD_BRIDGE } from "../../core/discovery/served-networks.ts";
import { bridgeAddressOf, podNetworkOf, type Ranges } from "../../services/kubernetes/box-layout.ts";
import type { KubeObject } from "../../services/kubernetes/node/kube-client.ts";
import type { Pod as KubePod } from "../../services/kubernetes/node/move-pods.ts";
import { chain } from "../kubernetes-host/network-tools.ts";

/** Translates NetworkPolicies into the nft chains of one box. */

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

interface KubePolicy extends KubeObject {
  readonly spec: {
    readonly podSelector?: Selector;
    readonly policyTypes: readonly string[];
    readonly ingress?: readonly Rule[];
    readonly egress?: readonly Rule[];
  };
}

type Policy = ReturnType<typeof toPolicy>;
type Pod = NonNullable<ReturnType<typeof toPod>>;

export interface Cluster {
  readonly policies: readonly Policy[];
  readonly pods: readonly Pod[];
  /** The pods on this box. */
  readonly local: readonly Pod[];
  readonly namespaces: readonly KubeObject[];
}

/** The fields of a packet that hold the address of the selected pod and of its peer. */
const FIELDS = {
  ingress: { own: "ip daddr", other: "ip saddr" },
  egress: { own: "ip saddr", other: "ip daddr" },
} as const;
type Direction = keyof typeof FIELDS;

/** The most rules, peers, exceptions and ports that one policy may have in total. */
export const ENTRIES_MAX = 2_000;

/** A policy with more than `ENTRIES_MAX` entries loses its rules here, so that they cost neither memory nor time. */
export function toPolicy({ metadata: { namespace = "", name }, spec }: KubePolicy) {
  const { podSelector, policyTypes, ingress = [], egress = [] } = spec;
  let entries = 0;
  for (const { from, to, ports = [] } of [...ingress, ...egress]) {
    entries += 1 + ports.length;
    for (const { ipBlock } of from ?? to ?? []) entries += 1 + (ipBlock?.except?.length ?? 0);
  }
  const rules = entries > ENTRIES_MAX ? { ingress: [], egress: [] } : { ingress, egress };
  return { id: `${namespace}/${name}`, namespace, podSelector, policyTypes, entries, rules };
}

/** `address` is empty until the kubelet has published it, which it does only after the pod's `postStart` hooks have run. */
export function toPod({ metadata: { namespace = "", labels }, spec, status }: KubePod) {
  // After a reboot, the status keeps the pod's former address, which another pod may get.
  const hasNoSandbox = status.conditions?.some(
    (each) => each.type === "PodReadyToStartContainers" && each.status === "False",
  );
  const address = hasNoSandbox ? "" : (status.podIP ?? "");
  const ports = [...spec.containers, ...(spec.initContainers ?? [])].flatMap(({ ports = [] }) => ports);
  return spec.hostNetwork ? null : { namespace, labels, node: spec.nodeName, address, ports };
}

/** Returns the chains that drop the traffic of all selected pods, unless `allow_ingress` or `allow_egress` accepts it. Both start empty. */
export function buildIsolation(cluster: Cluster, ranges: Ranges, subnet: number): readonly string[] {
  if (cluster.policies.length === 0) return [];
  const outgoing = [`iifname != ${POD_BRIDGE} accept`, ...isolate("egress", cluster)];
  // DNS is always allowed, because it has no pod that a policy could select.
  const dns = `ip daddr ${bridgeAddressOf(ranges, subnet)} meta l4proto { tcp, udp } th dport 53 accept`;
  // These hooks run after DNAT, so a packet sent to a Service is already addressed to a pod. After an `accept`, later chains still run.
  return [
    chain("allow_egress", []),
    chain("allow_ingress", []),
    chain("egress", ["type filter hook forward priority 1", ...outgoing]),
    chain("egress_to_box", ["type filter hook input priority 1", dns, ...outgoing]),
    chain("ingress", [
      "type filter hook forward priority 2",
      `ip daddr != ${podNetworkOf(ranges, subnet)} accept`,
      ...isolate("ingress", cluster),
    ]),
  ];
}

/**
 * Returns the chains for what `policy` allows, with names that begin with `prefix`. Each rule of the policy gets a chain for its ports, so the
 * table grows with the sum of pods, peers and ports rather than with their product.
 */
export function buildAllowChains(policy: Policy, prefix: string, cluster: Cluster): readonly string[] {
  return (["ingress", "egress"] as const).flatMap((direction) => {
    const { own, other } = FIELDS[direction];
    const [selected] = matchSet(own, addressesOf(selectedBy(policy, direction, cluster.local)));
    const rules = policy.rules[direction];
    if (selected === undefined || rules.length === 0) return [];
    const name = `${prefix}_${direction}`;
    const portChains = rules.map(({ ports = [] }, nth) => {
      const matches = ports.length > 0 ? ports.flatMap((port) => matchPort(port, cluster.pods)) : [""];
      return chain(
        `${name}_${nth}`,
        matches.map((match) => `${match} accept`),
      );
    });
    const jumps = rules.flatMap(({ from, to }, nth) => {
      const peers = from ?? to ?? [];
      const matches =
        peers.length > 0 ? peers.flatMap((peer) => matchPeer(peer, other, policy.namespace, cluster)) : [""];
      return matches.map((match) => `${match} jump ${name}_${nth}`);
    });
    // Declaring a chain again appends to it.
    return [...portChains, chain(name, jumps), chain(`allow_${direction}`, [`${selected} jump ${name}`])];
  });
}

function selectedBy(policy: Policy, direction: Direction, pods: readonly Pod[]): readonly Pod[] {
  if (!policy.policyTypes.some((type) => type.toLowerCase() === direction)) return [];
  return pods.filter(
    ({ namespace, labels }) => namespace === policy.namespace && selects(policy.podSelector, labels),
  );
}

/** Returns the nft rules for what this box's pods send or receive. */
function isolate(direction: Direction, { policies, local }: Cluster): readonly string[] {
  const { own } = FIELDS[direction];
  // A pod can always reach itself, even through a Service.
  const toItself = matchSet(
    "ip saddr . ip daddr",
    addressesOf(local).map((address) => `${address} . ${address}`),
  );
  const rules = [
    "ct state established,related accept",
    ...toItself.map((match) => `${match} accept`),
    `jump allow_${direction}`,
  ];
  const isolated = new Set(policies.flatMap((policy) => selectedBy(policy, direction, local)));
  // A starting pod's address is not known yet. Unknown addresses are normally blocked, so that a policy applies from a pod's first packet.
  // But if no policy selects any starting pod, unknown addresses are accepted, because a `postStart` hook may need the network.
  const starting = local.filter(({ address }) => address === "");
  if (starting.length > 0 && !starting.some((pod) => isolated.has(pod)))
    rules.push(
      ...matchSet(own, addressesOf([...isolated])).map((match) => `${match} drop`),
      "meta nfproto ipv4 accept",
    );
  else
    rules.push(
      ...matchSet(own, addressesOf(local.filter((pod) => !isolated.has(pod)))).map(
        (match) => `${match} accept`,
      ),
    );
  return [...rules, "drop"];
}

/** Returns an nft expression that compares `field` with the peer's addresses, or none if there are no such addresses. */
function matchPeer(
  { ipBlock, podSelector, namespaceSelector }: Peer,
  field: string,
  home: string,
  cluster: Cluster,
): readonly string[] {
  if (ipBlock) {
    // Strip leading zeros and skip IPv6 blocks. Kubernetes accepts both, but nft would reject them.
    const blocks = [ipBlock.cidr, ...(ipBlock.except ?? [])].map((cidr) => cidr.replace(/\b0+(?=\d)/g, ""));
    if (blocks.some((cidr) => cidr.includes(":"))) return [];
    // The exceptions form a set, because the kernel allows only 128 expressions in a rule.
    return [[`${field} ${blocks[0]}`, ...matchSet(`${field} !=`, blocks.slice(1))].join(" ")];
  }
  const namespaces = namespaceSelector
    ? cluster.namespaces
        .filter(({ metadata }) => selects(namespaceSelector, metadata.labels))
        .map(({ metadata }) => metadata.name)
    : [home];
  const peers = cluster.pods.filter(
    ({ namespace, labels }) => namespaces.includes(namespace) && selects(podSelector, labels),
  );
  return matchSet(field, addressesOf(peers));
}

/** Returns the nft expression for a port, if any. A named port is matched by address and number, since its number may differ by pod. */
function matchPort({ protocol, port, endPort }: Port, pods: readonly Pod[]): readonly string[] {
  const transport = protocol.toLowerCase();
  if (port === undefined) return [`meta l4proto ${transport}`];
  if (typeof port === "number")
    return [`${transport} dport ${endPort && endPort > port ? `${port}-${endPort}` : port}`];
  const pairs = pods.flatMap(({ address, ports }) =>
    ports
      .filter((each) => address && each.name === port && each.protocol === protocol)
      .map(({ containerPort }) => `${address} . ${containerPort}`),
  );
  return matchSet(`ip daddr . ${transport} dport`, pairs);
}

function addressesOf(pods: readonly Pod[]): readonly string[] {
  return pods.flatMap(({ address }) => address || []);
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
