import { execFileSync } from "node:child_process";
import { existsSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import { requireTool } from "../../../agent/privileged/kubernetes-host/run-tool.ts";
import type { FleetDocument, SoftwareEntry } from "../../../agent/services/fleet/document/fleet-document.ts";
import { makeKubernetesPackage } from "../../harness/archives.ts";
import { makePackage } from "../../harness/bundle.ts";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { changesIn } from "../../harness/problems.ts";
import { needPrograms, OLDER_CONDA_BIN } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { type DebianHost, DebianHosts } from "../hosts/debian-hosts.ts";
import { Customer } from "../kubernetes/customer.ts";
import { writeBusyboxImage } from "../kubernetes/images.ts";
import { eventually, stepsOf } from "../kubernetes/shop.ts";
import { shortenVerify } from "./packages.ts";
import { SystemdSite, sh, WAIT_MS } from "./systemd-site.ts";

needPrograms(join(OLDER_CONDA_BIN, "kubelet"));

const RELEASE = "trixie+kubernetes";
const CHART = projectPath("test/system/update/chart");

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

t.test("a site without a registry updates its workload and its Kubernetes", async (t) => {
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
  await site.install(office, [makePackage("deb"), older.path]);
  await site.untilAll(
    "Kubernetes runs",
    ({ kubernetes }) => kubernetes?.isWell === true && kubernetes.boxes.length === 3,
  );

  const step = stepsOf(t);
  const kubectl = (command: string) => sh(hosts[0], `trivet kubectl ${command}`);
  const askMenu = async ({ place }: DebianHost = hosts[0]) =>
    (await customer.ask(`http://${place.address}:30080/`, { timeoutMs: 5_000 })).trim();
  const render = (version: string, values = "") => {
    writeBusyboxImage(office.path("menu.tar"), `shop.example/menu:${version}`, version);
    const flags = [
      "--include-crds",
      "--set",
      `image=shop.example/menu:${version},dish=dish-${version}${values}`,
    ];
    writeFileSync(office.path("menu.yaml"), execFileSync(requireTool("helm"), ["template", CHART, ...flags]));
    return office.build("menu", version, "menu.yaml", "menu.tar", "--number", version);
  };
  /** Publishes the software, and waits until every box reports this state, with a note that matches. */
  const publish = async (
    software: NonNullable<FleetDocument["software"]>,
    state: string,
    note = /^/,
  ): Promise<void> => {
    const version = await office.publish({
      settings: { "update-rate": 100_000_000 },
      apps: { menu: { currency: "EUR" } },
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
  const names = (kinds: string) =>
    kubectl(`get -n shop ${kinds} -o name`).then((text) =>
      text.replace(/^.*\//gm, "").split("\n").filter(Boolean),
    );
  const cordoned = () => kubectl("get nodes --field-selector spec.unschedulable=true -o name");
  let menu: SoftwareEntry;

  await step("a rendered Helm chart runs with its image and its app's configuration", async (t) => {
    await kubectl("create namespace shop");
    await kubectl("create -n shop configmap by-hand");
    await publish({ menu: await render("1") }, "applied");
    t.equal(await kubectl("get -n shop deployment menu -o jsonpath={.status.availableReplicas}"), "2");
    t.equal(await eventually("the Service responds", () => askMenu()), "1 EUR");
  });

  await step("the next release replaces it, and what it lacks is pruned, except for claims", async (t) => {
    menu = await render("2");
    await publish({ menu }, "applied");
    t.strictSame([await names("dishes"), await names("pvc")], [["dish-2"], ["dish-1", "dish-2"]]);
    t.ok(await eventually("the new pods respond", async () => (await askMenu()) === "2 EUR"));
    for (const host of hosts) t.equal(await sh(host, "ls /var/lib/trivet-images | wc -l"), "1");
  });

  await step("a faulty manifest changes nothing", async (t) => {
    const generation = () => kubectl("get -n shop deployment menu -o jsonpath={.metadata.generation}");
    const before = await generation();
    await publish({ menu: await render("3", ",replicas=-1") }, "failed", /menu failed: 3: .*spec.replicas/);
    t.strictSame([await generation(), await names("dishes")], [before, ["dish-2"]]);
  });

  await step("a release that does not become ready is rolled back", async (t) => {
    await publish(
      { menu: await render("4", ",server=missing") },
      "failed",
      /^software\/menu failed: 4: Deployment menu: its new pods are not ready$/,
    );
    t.equal(await kubectl("get -n shop deployment menu -o jsonpath={..image}"), "shop.example/menu:2");
    t.equal(await kubectl("get -n shop pod ledger-0 -o jsonpath={.spec..image}"), "shop.example/menu:2");
    t.strictSame([await names("dishes"), await askMenu()], [["dish-2"], "2 EUR"]);
    await publish({ menu }, "applied");
  });

  await step("drift is corrected", async (t) => {
    await kubectl("delete -n shop dish dish-2");
    // The hourly run also happens whenever the controllers move.
    await sh(
      await site.untilOne("a follower", ({ raft }) => raft.role === "follower"),
      "trivet node transfer",
    );
    t.ok(await eventually("the object is back", async () => (await names("dishes")).length === 1));
  });

  const upgrade = await office.build("trivet-kubernetes", newer.version, newer.path);
  await step("a disruption budget blocks the drain, and the box gives the turn back", async (t) => {
    await hosts[0].write("root/pinned.yaml", PINNED);
    await kubectl("apply -f /root/pinned.yaml");
    await kubectl("rollout status deployment/pinned");
    await publish({ menu, "trivet-kubernetes": upgrade }, "applying", /updating: \S+ preparing/);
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
    await publish({ menu, "trivet-kubernetes": back }, "failed", /Kubernetes cannot go back from 1\.\d+ to/);
    t.equal(await cordoned(), "");
  });

  await step("a workload that the document no longer names is removed", async (t) => {
    await publish({ "trivet-kubernetes": upgrade }, "applied");
    t.strictSame(await names("deployments,services,dishes,secrets,pdb"), []);
    t.ok((await names("configmaps")).includes("by-hand"), "what existed before the workload stays");
    t.strictSame(await names("pvc"), ["dish-1", "dish-2", "dish-4"]);
  });
});
