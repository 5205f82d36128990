import t from "tap";
import { DEFAULT_RANGES } from "../../../agent/core/config/address-range.ts";
import {
  buildAllowChains,
  buildIsolation,
  type Cluster,
  ENTRIES_MAX,
  toPod,
  toPolicy,
} from "../../../agent/privileged/addons/policy-rules.ts";

/** Tests which addresses and ports the rules name. The system tier sends real packets through such rules. */

type Spec = Parameters<typeof toPolicy>[0]["spec"];
type Rule = NonNullable<Spec["ingress"]>[number];

const metadataOf = (name: string) => ({
  name,
  namespace: "shop",
  uid: name,
  resourceVersion: "1",
  labels: { team: name },
});
const podOf = (app: string, address: string, namespace = "shop") => ({
  namespace,
  address,
  node: "a",
  labels: { app },
  ports: [{ name: app, protocol: "TCP", containerPort: 5432 }],
});
const DB = podOf("db", "10.42.1.2");
const TILL = podOf("till", "10.42.1.3");
const OTHER_TILL = podOf("till", "10.42.2.4", "office");
const CLUSTER: Cluster = {
  policies: [],
  pods: [DB, TILL, OTHER_TILL],
  local: [DB, TILL],
  namespaces: ["shop", "office"].map((name) => ({ metadata: metadataOf(name) })),
};

function protectDb(...ingress: readonly Rule[]) {
  return toPolicy({
    metadata: metadataOf("db"),
    spec: { podSelector: { matchLabels: { app: "db" } }, policyTypes: ["Ingress"], ingress },
  });
}

function rulesOf(name: string, chains: readonly string[]): readonly string[] {
  return chains
    .filter((chain) => chain.startsWith(`chain ${name} {`))
    .flatMap((chain) => chain.split("\n").slice(1, -1));
}

t.test("a policy allows only the peers that it selects", async (t) => {
  const peers = (...from: NonNullable<Rule["from"]>) =>
    rulesOf("p_ingress", buildAllowChains(protectDb({ from }), "p", CLUSTER)).map(
      (rule) => rule.split(" jump")[0],
    );
  const podSelector = { matchLabels: { app: "till" } };
  t.strictSame(peers(), [""], "no peers means all");
  t.strictSame(peers({ podSelector: { matchLabels: { app: "none" } } }), [], "no matching pod means none");
  t.strictSame(peers({ podSelector }), ["ip saddr { 10.42.1.3 }"]);
  t.strictSame(peers({ podSelector, namespaceSelector: {} }), ["ip saddr { 10.42.1.3, 10.42.2.4 }"]);
  const matchExpressions = [
    { key: "team", operator: "NotIn", values: ["shop"] },
    { key: "team", operator: "Exists" },
    { key: "constructor", operator: "DoesNotExist" },
  ];
  t.strictSame(peers({ namespaceSelector: { matchExpressions } }), ["ip saddr { 10.42.2.4 }"]);
  t.strictSame(
    peers({ ipBlock: { cidr: "010.0.0.0/8", except: ["10.1.0.0/16"] } }, { ipBlock: { cidr: "::/0" } }),
    ["ip saddr 10.0.0.0/8 ip saddr != { 10.1.0.0/16 }"],
  );
});

t.test("a policy allows only the ports that it lists", async (t) => {
  const ports = [
    { protocol: "UDP" },
    ...[{ port: 80 }, { port: 90, endPort: 99 }, { port: "db" }, { port: "unknown" }].map((port) => ({
      protocol: "TCP",
      ...port,
    })),
  ];
  const chains = buildAllowChains(protectDb({ ports }), "p", CLUSTER);
  t.strictSame(rulesOf("p_ingress_0", chains), [
    "meta l4proto udp accept",
    "tcp dport 80 accept",
    "tcp dport 90-99 accept",
    "ip daddr . tcp dport { 10.42.1.2 . 5432 } accept",
  ]);
  t.strictSame(rulesOf("allow_ingress", chains), ["ip daddr { 10.42.1.2 } jump p_ingress"]);
});

t.test("an unknown address is blocked, unless no policy selects a starting pod", async (t) => {
  const lastRules = (...starting: readonly string[]) => {
    const local = [...CLUSTER.local, ...starting.map((app) => podOf(app, ""))];
    const rules = rulesOf(
      "ingress",
      buildIsolation({ ...CLUSTER, local, policies: [protectDb()] }, DEFAULT_RANGES, 1),
    );
    return rules.slice(rules.indexOf("jump allow_ingress") + 1);
  };
  const onlyTill = ["ip daddr { 10.42.1.3 } accept", "drop"];
  t.strictSame(lastRules(), onlyTill);
  t.strictSame(lastRules("till", "db"), onlyTill);
  t.strictSame(lastRules("till"), ["ip daddr { 10.42.1.2 } drop", "meta nfproto ipv4 accept", "drop"]);
  t.strictSame(buildIsolation(CLUSTER, DEFAULT_RANGES, 1), [], "without a policy, nothing is filtered");
});

t.test("a policy that is too large allows nothing", async (t) => {
  const chainsFor = (length: number) =>
    buildAllowChains(protectDb(...Array.from({ length }, () => ({}))), "p", CLUSTER);
  t.equal(rulesOf("p_ingress", chainsFor(ENTRIES_MAX)).length, ENTRIES_MAX);
  t.strictSame(chainsFor(ENTRIES_MAX + 1), []);
});

t.test("a pod that has lost its sandbox, as in a reboot, has lost its address", async (t) => {
  const addressWith = (status: string) =>
    toPod({
      metadata: metadataOf("db"),
      spec: { containers: [] },
      status: {
        phase: "Running",
        podIP: DB.address,
        conditions: [{ type: "PodReadyToStartContainers", status }],
      },
    })?.address;
  t.equal(addressWith("True"), DB.address);
  t.equal(addressWith("False"), "");
});
