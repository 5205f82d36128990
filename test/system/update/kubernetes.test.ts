import { existsSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import { requireTool } from "../../../agent/privileged/kubernetes-host/run-tool.ts";
import type { FleetDocument } from "../../../agent/protocol/documents/fleet-document.ts";
import { makeKubernetesPackage } from "../../harness/archives.ts";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { changesIn } from "../../harness/problems.ts";
import { needPrograms, OLDER_CONDA_BIN } from "../../harness/programs.ts";
import { type DebianHost, DebianHosts } from "../hosts/debian-hosts.ts";
import { Customer } from "../kubernetes/customer.ts";
import { writeBusyboxImage } from "../kubernetes/images.ts";
import { eventually, stepsOf } from "../kubernetes/shop.ts";
import { buildBoxPackages } from "../release.ts";
import { shortenVerify } from "./packages.ts";
import { SystemdSite, sh, WAIT_MS } from "./systemd-site.ts";

needPrograms(join(OLDER_CONDA_BIN, "kubelet"));

const RELEASE = "trixie+kubernetes";

const MENU = `apiVersion: apps/v1
kind: Deployment
metadata: { name: menu }
spec:
  replicas: 2
  selector: { matchLabels: { app: menu } }
  template:
    metadata: { labels: { app: menu } }
    spec:
      terminationGracePeriodSeconds: 6
      containers:
        - name: menu
          image: shop.example/menu:2
          command: [httpd, -f, -p, "8080", -h, /]
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 1 }
          lifecycle: { preStop: { exec: { command: [sleep, "5"] } } }
---
apiVersion: v1
kind: Service
metadata: { name: menu }
spec: { type: NodePort, selector: { app: menu }, ports: [{ port: 80, targetPort: 8080, nodePort: 30080 }] }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: menu }
spec: { maxUnavailable: 1, selector: { matchLabels: { app: menu } } }`;

/** A pod on every box that its disruption budget never lets go. */
const PINNED = `apiVersion: apps/v1
kind: Deployment
metadata: { name: pinned }
spec:
  replicas: 3
  selector: { matchLabels: { app: pinned } }
  template:
    metadata: { labels: { app: pinned } }
    spec:
      terminationGracePeriodSeconds: 1
      topologySpreadConstraints:
        - { maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: { matchLabels: { app: pinned } } }
      containers: [{ name: sleep, image: "shop.example/menu:2", command: [sleep, "3600"] }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: pinned }
spec: { maxUnavailable: 0, selector: { matchLabels: { app: pinned } } }`;

t.test("a site updates its Kubernetes", async (t) => {
  const machines = await DebianHosts.boot(4, RELEASE);
  t.teardown(() => machines.end());
  const [desk, ...hosts] = machines.hosts as [DebianHost, DebianHost, ...DebianHost[]];
  const office = await HeadOffice.open(t, desk.place);
  const customer = await Customer.open(desk.place, office.path("customer.sock"));
  t.teardown(() => customer.close());
  const older = await makeKubernetesPackage(office.path("older"), (name) =>
    existsSync(join(OLDER_CONDA_BIN, name)) ? join(OLDER_CONDA_BIN, name) : requireTool(name),
  );
  const newer = await makeKubernetesPackage(office.path("newer"), requireTool);
  const site = new SystemdSite("0421", hosts);
  t.teardown(() => site.end());
  await site.install(office, [...(await buildBoxPackages()), older.path]);
  await site.untilAll(
    "Kubernetes runs",
    ({ kubernetes }) => kubernetes?.isWell === true && kubernetes.boxes.length === 3,
  );

  const step = stepsOf(t);
  const kubectl = (command: string) => sh(hosts[0], `trivet kubectl ${command}`);
  const askMenu = async ({ place }: DebianHost = hosts[0]) =>
    (await customer.ask(`http://${place.address}:30080/version`, { timeoutMs: 5_000 })).trim();
  /** Publishes the software, and waits until every box reports this state, with a note that matches. */
  const publish = async (
    software: NonNullable<FleetDocument["software"]>,
    state: string,
    note = /^/,
  ): Promise<void> => {
    const version = await office.publish({
      settings: { "update-rate": 100_000_000 },
      software,
    });
    await site.untilAll(
      `${state}: ${note}`,
      ({ fleet }) =>
        fleet?.seen.fleet === version &&
        fleet.state === state &&
        note.test(changesIn(fleet.problems).join("\n")),
    );
  };
  const cordoned = () => kubectl("get nodes --field-selector spec.unschedulable=true -o name");

  await step("a Service runs", async (t) => {
    writeBusyboxImage(office.path("menu.tar"), "shop.example/menu:2", "2");
    await hosts[0].put(office.path("menu.tar"), "var/lib/trivet-images/menu.tar");
    await hosts[0].write("root/menu.yaml", MENU);
    await kubectl("apply -f /root/menu.yaml");
    await kubectl("rollout status deployment/menu");
    t.equal(await eventually("the Service responds", () => askMenu()), "2");
  });

  const upgrade = await office.build("trivet-kubernetes", newer.version, newer.path);
  await step("a disruption budget blocks the drain, and the box gives the turn back", async (t) => {
    await hosts[0].write("root/pinned.yaml", PINNED);
    await kubectl("apply -f /root/pinned.yaml");
    await kubectl("rollout status deployment/pinned");
    await publish({ "trivet-kubernetes": upgrade }, "applying", /updating: \S+ preparing/);
    const node = await eventually("a node is cordoned", async () => (await cordoned()) || null);
    await site.untilOne(
      "the drain has timed out",
      ({ fleet }) =>
        fleet?.problems.some(
          ({ id, text }) =>
            id === "an-update-is-pending" && /evicting default\/pinned.*disruption budget/.test(text),
        ) === true,
    );
    t.ok(await eventually("that node accepts pods again", async () => !(await cordoned()).includes(node)));
    t.notMatch(await kubectl("get nodes"), newer.version);
  });

  await step(
    `Kubernetes goes from ${older.version} to ${newer.version} with no downtime for a Service`,
    async (t) => {
      for (const host of hosts) await sh(host, shortenVerify(15, 300));
      const requests = { count: 0, failures: [] as string[], isOver: false };
      const asking = (async () => {
        for (; !requests.isOver; await delay(100))
          await askMenu(hosts[requests.count++ % hosts.length]).catch((error: Error) =>
            requests.failures.push(`${new Date().toISOString()} ${error.message}`),
          );
      })();
      await kubectl("delete -f /root/pinned.yaml");
      try {
        await eventually(
          "all boxes have it",
          async () => (await site.statusOf(hosts[0]))?.fleet?.state === "applied",
          1.4 * WAIT_MS,
          1_000,
        );
      } finally {
        requests.isOver = true;
        await asking;
      }
      t.strictSame(requests.failures, [], `none of ${requests.count} requests has failed`);
      t.equal(
        await kubectl("get nodes -o jsonpath={..kubeletVersion}"),
        hosts.map(() => `v${newer.version}`).join(" "),
      );
      t.ok(await eventually("no node is cordoned", async () => (await cordoned()) === ""));
      const backups = await Promise.all(
        hosts.map((host) => sh(host, "ls /var/lib/trivet/ | grep before-kubernetes || true")),
      );
      t.ok(backups.includes("before-kubernetes-upgrade.db"));
    },
  );

  await step("Kubernetes does not go back a minor version", async (t) => {
    writeFileSync(office.path("stand-in.deb"), "");
    const back = await office.build("trivet-kubernetes", older.version, "stand-in.deb");
    await publish({ "trivet-kubernetes": back }, "failed", /Kubernetes cannot go back from 1\.\d+ to/);
    t.equal(await cordoned(), "");
  });
});
