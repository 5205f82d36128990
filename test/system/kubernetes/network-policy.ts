import type { Test } from "tap";
import { type Box, eventually } from "./shop.ts";
import { listOf, podOf, podSpecOf, serviceOf } from "./workloads.ts";

/**
 * The cases of kubernetes.io/docs/concepts/services-networking/network-policies. Each probes all `PATHS` with real connections, and lists
 * the paths that must be blocked.
 */

/** `NAMESPACE/NAME`, the box, and the labels. `db` and `near` share a bridge. */
const PODS = [
  ["shop/db", "shop-1", { role: "db", app: "db" }],
  ["shop/near", "shop-1", { role: "client" }],
  ["shop/far", "shop-2", { role: "other" }],
  ["office/ana", "shop-3", { role: "client" }],
  ["office/bo", "shop-2", {}],
] as const;

/** `FROM>TO:PORT`. `service` leads to `db`, `box` is the box of `db`, and `dns` is a name lookup. Port 8080 is named `web`, except in `far`. */
const TO_DB = ["near>db:8080", "near>db:9090", "near>service:80", "far>db:8080", "ana>db:8080", "bo>db:8080"];
const FROM_DB = ["db>near:8080", "db>near:9090", "db>far:8080", "db>far:9090", "db>ana:8080", "db>box:6443"];
const OTHERS = ["far>near:8080", "near>ana:8080", "ana>bo:8080"];
const ALWAYS = ["db>service:80", "db>dns:53", "box>db:8080"];
const PATHS = [...TO_DB, ...FROM_DB, ...OTHERS, ...ALWAYS];

const DB = { matchLabels: { role: "db" } };
const CLIENTS = { matchLabels: { role: "client" } };
const OFFICE = { matchLabels: { "kubernetes.io/metadata.name": "office" } };
const but = (paths: readonly string[], allowed: RegExp) => paths.filter((path) => !allowed.test(path));
const into = (...ingress: readonly object[]) => ({ podSelector: DB, policyTypes: ["Ingress"], ingress });
const outOf = (...egress: readonly object[]) => ({ podSelector: DB, policyTypes: ["Egress"], egress });
const DENY_INGRESS = { podSelector: {}, policyTypes: ["Ingress"] };
const DENY_EGRESS = { podSelector: {}, policyTypes: ["Egress"] };
const INTO_SHOP = [...TO_DB, ...but(FROM_DB, /ana|box/), "far>near:8080"];
const OUT_OF_SHOP = [...but(TO_DB, /ana|bo/), ...FROM_DB, ...but(OTHERS, /bo/)];

type Case = readonly [name: string, policies: readonly object[], blocked: readonly string[]];

function cases(address: (name: string) => string): readonly Case[] {
  const expression = (operator: string, values?: readonly string[]) => ({
    matchExpressions: [{ key: "role", operator, values }],
  });
  const anyNamespace = (podSelector: object) => into({ from: [{ namespaceSelector: {}, podSelector }] });
  return [
    ["no policy", [], []],
    ["deny all ingress", [DENY_INGRESS], INTO_SHOP],
    ["allow all ingress", [DENY_INGRESS, { ...DENY_INGRESS, ingress: [{}] }], []],
    ["deny all egress", [DENY_EGRESS], OUT_OF_SHOP],
    ["allow all egress", [DENY_EGRESS, { ...DENY_EGRESS, egress: [{}] }], []],
    [
      "deny all ingress and egress",
      [{ podSelector: {}, policyTypes: ["Ingress", "Egress"] }],
      [...INTO_SHOP, ...OUT_OF_SHOP],
    ],
    [
      "a pod selector is confined to its namespace",
      [into({ from: [{ podSelector: CLIENTS }] })],
      but(TO_DB, /near/),
    ],
    ["a namespace by its name", [into({ from: [{ namespaceSelector: OFFICE }] })], but(TO_DB, /ana|bo/)],
    [
      "a namespace and a pod selector",
      [into({ from: [{ namespaceSelector: OFFICE, podSelector: CLIENTS }] })],
      but(TO_DB, /ana/),
    ],
    [
      "a namespace or a pod selector",
      [into({ from: [{ namespaceSelector: OFFICE }, { podSelector: CLIENTS }] })],
      ["far>db:8080"],
    ],
    ["In", [anyNamespace(expression("In", ["client", "x"]))], but(TO_DB, /near|ana/)],
    ["NotIn", [anyNamespace(expression("NotIn", ["client"]))], but(TO_DB, /far|bo/)],
    ["Exists", [anyNamespace(expression("Exists"))], ["bo>db:8080"]],
    ["DoesNotExist", [anyNamespace(expression("DoesNotExist"))], but(TO_DB, /bo/)],
    ["a port", [into({ ports: [{ port: 9090 }] })], but(TO_DB, /9090/)],
    ["a named port", [into({ ports: [{ port: "web" }] })], ["near>db:9090"]],
    ["another protocol", [into({ ports: [{ protocol: "UDP", port: 8080 }, { protocol: "SCTP" }] })], TO_DB],
    [
      "policies add up",
      [into({ ports: [{ port: 9090 }] }), into({ from: [{ namespaceSelector: OFFICE }] })],
      but(TO_DB, /9090|ana|bo/),
    ],
    [
      "an IP block with an exception",
      [
        into({
          from: [
            { ipBlock: { cidr: "10.42.0.0/16", except: [`${address("far")}/32`] } },
            { ipBlock: { cidr: "fd00::/8" } },
            { ipBlock: { cidr: "192.000.2.0/24" } },
            { ipBlock: { cidr: "11.0.0.0/8", except: ["::ffff:11.1.0.0/112"] } },
          ],
        }),
      ],
      ["far>db:8080"],
    ],
    [
      "egress to an IP block",
      [outOf({ to: [{ ipBlock: { cidr: `${address("box")}/32` } }] })],
      but(FROM_DB, /box/),
    ],
    [
      "egress to a range of ports",
      [outOf({ ports: [{ port: 6_000, endPort: 8_080 }] })],
      but(FROM_DB, /8080|6443/),
    ],
    [
      "egress to a port that has a different number in each pod",
      [outOf({ to: [{ podSelector: {} }], ports: [{ port: "web" }] })],
      but(FROM_DB, /near:8080|far:9090/),
    ],
    [
      "both ends must allow a connection",
      [outOf({ to: [{ podSelector: CLIENTS }] }), { ...DENY_INGRESS, podSelector: CLIENTS }],
      [...FROM_DB, "far>near:8080"],
    ],
    ["the last policy is deleted", [], []],
  ];
}

/** Runs all cases on the boxes `shop-1` to `shop-3`. `box` is the first of them. */
export async function checkNetworkPolicies(t: Test, box: Box): Promise<void> {
  const script = "httpd -p 0.0.0.0:9090; exec httpd -f -p 0.0.0.0:8080";
  for (const name of ["shop", "office"]) await box.kubectl(`create namespace ${name}`);
  const pods = PODS.map(([id, nodeName, labels]) => {
    const [namespace, name = ""] = id.split("/");
    const ports = [{ name: "web", containerPort: name === "far" ? 9090 : 8080 }];
    return podOf(name, podSpecOf(script, { ports }, { nodeName }), { namespace, labels });
  });
  await eventually("the pods are accepted", () =>
    box.apply(listOf(...pods, { ...serviceOf("db", "db"), metadata: { name: "db", namespace: "shop" } })),
  );
  for (const name of ["shop", "office"])
    await box.kubectl(`wait -n ${name} --for=condition=Ready pods --all --timeout=120s`);
  const shown = await box.kubectl(
    "get pods,services -A -o",
    'jsonpath={range .items[*]}{.metadata.name} {.status.podIP}{"\\n"}{end}',
  );
  const known: Record<string, string> = {
    box: box.address,
    service: await box.kubectl("get -n shop service db -o jsonpath={.spec.clusterIP}"),
  };
  const address = (name: string): string =>
    known[name] ?? new RegExp(`^${name} (\\S+)`, "m").exec(shown)?.[1] ?? "";

  const probe = (path: string): string => {
    const [, to = "", port] = path.split(/[>:]/);
    const command =
      to === "dns"
        ? "timeout 2 nslookup -type=A db.shop.svc.cluster.local"
        : `busybox nc -w 2 ${address(to)} ${port} -e true`;
    return `(${command} > /dev/null 2>&1 || echo '${path}') &`;
  };
  const findBlocked = async (): Promise<readonly string[]> => {
    const scriptFor = (from: string) => [
      "sh",
      "-c",
      [...PATHS.filter((path) => path.startsWith(`${from}>`)).map(probe), "wait"].join("\n"),
    ];
    const runs = PODS.map(([id]) => id.split("/")).map(([namespace, name = ""]) =>
      box.kubectl(`exec -n ${namespace} ${name} --`, ...scriptFor(name)),
    );
    return (await Promise.all([...runs, box.run(scriptFor("box"))]))
      .join("\n")
      .split("\n")
      .filter(Boolean)
      .sort();
  };
  for (const [name, specs, blocked] of cases(address)) {
    await box.kubectl("delete -n shop networkpolicies --all");
    const policies = specs.map((spec, nth) => ({
      apiVersion: "networking.k8s.io/v1",
      kind: "NetworkPolicy",
      metadata: { namespace: "shop", name: `p-${nth}` },
      spec,
    }));
    if (policies.length > 0) await box.apply(listOf(...policies));
    const wanted = [...new Set(blocked)].sort();
    // Kubernetes does not say when a policy is in force. If it never is, the assertion shows the difference.
    await eventually(name, async () => `${await findBlocked()}` === `${wanted}`, 15_000).catch(
      () => undefined,
    );
    t.strictSame(await findBlocked(), wanted, name);
  }

  const policy = {
    apiVersion: "networking.k8s.io/v1",
    kind: "NetworkPolicy",
    metadata: { namespace: "shop", name: "deny" },
    spec: DENY_EGRESS,
  };
  await box.apply(listOf(policy));
  await eventually("it is in force", async () => (await findBlocked()).length > 0);
  const command = [
    "sh",
    "-c",
    `nc -w 2 ${address("bo")} 8080 -e true && echo open > /result || echo blocked > /result`,
  ];
  for (const [namespace, wanted] of [
    ["office", "open"],
    ["shop", "blocked"],
  ]) {
    await box.apply(
      listOf(
        podOf("hook", podSpecOf(script, { lifecycle: { postStart: { exec: { command } } } }), { namespace }),
      ),
    );
    t.equal(
      await eventually("the hook has run", () => box.kubectl(`exec -n ${namespace} hook -- cat /result`)),
      wanted,
      `a new pod in ${namespace}`,
    );
  }
  await box.kubectl("delete namespace shop office --wait=false");
}
