import { POD_BRIDGE } from "../../discovery/served-networks.ts";
import { type BoxSpec, bridgeAddressOf, podNetworkOf } from "../box-spec.ts";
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
      context,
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

/** `address` is empty until the kubelet has published it, which it does only after the pod's `postStart` hooks have run. */
function toPod({ metadata: { namespace, labels }, spec, status: { podIP: address = "" } }: KubePod) {
  const ports = [...spec.containers, ...(spec.initContainers ?? [])].flatMap(({ ports = [] }) => ports);
  return spec.hostNetwork ? null : { namespace, labels, node: spec.nodeName, address, ports };
}

function buildChains(
  cluster: Cluster,
  { name, subnet }: Pick<BoxSpec, "name" | "subnet">,
): readonly string[] {
  if (cluster.policies.length === 0) return [];
  const local = cluster.pods.filter(({ node }) => node === name);
  const [egress, ingress] = [filter("egress", local, cluster), filter("ingress", local, cluster)];
  const outgoing = [`iifname != ${POD_BRIDGE} accept`, ...egress.rules];
  // DNS is always allowed, because it has no pod that a policy could select.
  const dns = `ip daddr ${bridgeAddressOf(subnet)} meta l4proto { tcp, udp } th dport 53 accept`;
  // These hooks run after DNAT, so a packet sent to a Service is already addressed to a pod. After an `accept`, later chains still run.
  return [
    ...egress.chains,
    ...ingress.chains,
    chain("egress", ["type filter hook forward priority 1", ...outgoing]),
    chain("egress_to_box", ["type filter hook input priority 1", dns, ...outgoing]),
    chain("ingress", [
      "type filter hook forward priority 2",
      `ip daddr != ${podNetworkOf(subnet)} accept`,
      ...ingress.rules,
    ]),
  ];
}

/**
 * Returns the nft rules for what the `local` pods send or receive, and the chains that they jump to. Each rule of a policy gets a chain for
 * its peers and one for its ports, so the table grows with the sum of pods, peers and ports rather than with their product.
 */
function filter(direction: "ingress" | "egress", local: readonly Pod[], cluster: Cluster) {
  const [own, other] = direction === "ingress" ? ["ip daddr", "ip saddr"] : ["ip saddr", "ip daddr"];
  // A pod can always reach itself, even through a Service.
  const toItself = matchSet(
    "ip saddr . ip daddr",
    addressesOf(local).map((address) => `${address} . ${address}`),
  );
  const rules = ["ct state established,related accept", ...toItself.map((match) => `${match} accept`)];
  const chains: string[] = [];
  const isolated = new Set<Pod>();
  for (const { metadata, spec } of cluster.policies) {
    if (!spec.policyTypes.some((type) => type.toLowerCase() === direction)) continue;
    const selected = local.filter(
      ({ namespace, labels }) => namespace === metadata.namespace && selects(spec.podSelector, labels),
    );
    for (const pod of selected) isolated.add(pod);
    for (const match of matchSet(own, addressesOf(selected)))
      for (const { from, to, ports = [] } of spec[direction] ?? []) {
        const [id, peers] = [`${direction}_${chains.length}`, from ?? to ?? []];
        const byPeer =
          peers.length > 0
            ? peers.flatMap((peer) => matchPeer(peer, other, metadata.namespace, cluster))
            : [""];
        const byPort = ports.length > 0 ? ports.flatMap((port) => matchPort(port, cluster.pods)) : [""];
        chains.push(
          chain(
            `${id}_ports`,
            byPort.map((port) => `${port} accept`),
          ),
          chain(
            id,
            byPeer.map((peer) => `${peer} jump ${id}_ports`),
          ),
        );
        rules.push(`${match} jump ${id}`);
      }
  }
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
  return { rules: [...rules, "drop"], chains };
}

/** Returns an nft expression that compares `field` with the peer's addresses, or none if there are no such addresses. */
function matchPeer(
  { ipBlock, podSelector, namespaceSelector }: Peer,
  field: string,
  home: string | undefined,
  cluster: Cluster,
): readonly string[] {
  if (ipBlock) {
    // Strip leading zeros and skip IPv6 blocks. Kubernetes accepts both, but one address that nft rejects would fail every table update.
    const blocks = [ipBlock.cidr, ...(ipBlock.except ?? [])].map((cidr) => cidr.replace(/\b0+(?=\d)/g, ""));
    return blocks.some((cidr) => cidr.includes(":")) ? [] : [`${field} ${blocks.join(` ${field} != `)}`];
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
