import { execFileSync } from "node:child_process";
import { copyFileSync, globSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import { type Test, t } from "tap";
import { ARCH } from "../../harness/archives.ts";
import { BUNDLE, newDirectory } from "../../harness/bundle.ts";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { NPM_PACKAGES, pathOf, RELEASED_BUNDLE, RELEASED_DEB } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { type DebianHost, DebianHosts } from "../hosts/debian-hosts.ts";
import { eventually, stepsOf } from "../kubernetes/shop.ts";
import { buildBoxPackages } from "../release.ts";
import { repackNode, VERSION } from "./packages.ts";
import { nodeOf, SystemdSite, sh, WAIT_MS } from "./systemd-site.ts";

/**
 * Upgrades a fleet from 0.1.0 to this build, with the changelog's command. The shop has three boxes with Debian's Node 20, and the kiosk
 * has one with trivet-node 24. Once they are set up, the test changes them only from the desk.
 */
const OWN_NODE = "/usr/lib/trivet-node/node";
const NODE_24 = pathOf(join(NPM_PACKAGES, "node-24/bin/node"));
const FLAGS = ["--to", "www", "--steps", "100", "--soak", "2s"];
/** A package whose hook fails an update that has passed all other checks, and says what the box ran then. */
const FAULT = `mkdir -p fault/DEBIAN
printf 'Package: fault\\nVersion: 1\\nArchitecture: all\\nMaintainer: a <a@localhost>\\nDescription: a fault\\n' > fault/DEBIAN/control
install -D /dev/stdin fault/etc/trivet/firmware-hooks/verify/95-fault <<'END'
#!/bin/sh
echo "planted in $(trivet version) on $(/proc/$(systemctl show --value --property=MainPID trivet)/exe --version)" >&2
exit 1
END
dpkg-deb --build --root-owner-group fault fault_1_all.deb`;
/** SQLite 3.53, which 0.1.0 has, does not know this modifier, and stores NULL. */
const MIXED_INSERT = "INSERT INTO due VALUES (1, date('2027-01-06', 'end of month'))";

t.test("a fleet upgrades from 0.1.0", async (t) => {
  const [agent, node] = await buildBoxPackages();
  const node24 = repackNode(
    newDirectory("node"),
    node,
    "24.16.0+0.1.0",
    `rm DEBIAN/post*; cp ${NODE_24} .${OWN_NODE}`,
  );
  const machines = await DebianHosts.boot(5, "trixie+nodejs");
  t.teardown(() => machines.end());
  const [desk, lone, ...three] = machines.hosts as [DebianHost, DebianHost, ...DebianHost[]];
  const office = await HeadOffice.open(t, desk.place, pathOf(RELEASED_BUNDLE));
  const shop = new SystemdSite("0001", three);
  const kiosk = new SystemdSite("0002", [lone]);
  t.teardown(() => Promise.all([shop.end(), kiosk.end()]));

  // A real box gets these dependencies from its mirror.
  for (const host of [lone, ...three]) await host.download("libatomic1", "wireguard-tools");
  await sh(lone, "apt-get purge --yes nodejs");
  await shop.install(office, [pathOf(RELEASED_DEB)]);
  await kiosk.install(office, [pathOf(RELEASED_DEB), node24]);
  office.collect(t);
  await office.publish({ settings: { "update-rate": 100_000_000 } });
  await shop.untilAll("three vote", ({ cluster }) => cluster.failuresTolerated === 1);
  await sh(three[0] as DebianHost, "trivet sql 'CREATE TABLE due (id INTEGER PRIMARY KEY, day TEXT)'");
  await shop.startSelling();

  mkdirSync(office.path("release"));
  for (const path of [agent, node]) copyFileSync(path, office.path(`release/${basename(path)}`));
  // A box would reject this file, so none may get it.
  const foreign = basename(node).replace(ARCH, ARCH === "amd64" ? "arm64" : "amd64");
  writeFileSync(office.path(`release/${foreign}`), "for other boxes");
  execFileSync("sh", ["-ec", FAULT], { cwd: office.directory });
  const changelog = readFileSync(projectPath("CHANGELOG.md"), "utf8");
  const [, patterns = ""] = /^ *trivet update deploy (release\/.*?) --pilots/m.exec(changelog) ?? [];
  const release = globSync(patterns.split(" "), { cwd: office.directory });
  const deploy = (pilot: SystemdSite, ...files: readonly string[]) =>
    office.attempt("update", "deploy", ...files, "--pilots", pilot.name, ...FLAGS);
  const assertRuns = async (t: Test, site: SystemdSite, version: string, path: string, major: number) => {
    await site.untilAll(
      `${site.name} runs ${version}`,
      (status) => status.version === version && status.fleet?.state === "applied" && !status.update?.turn,
    );
    for (const host of site.hosts) {
      t.equal(await nodeOf(host), path, `${host.name} runs ${path}`);
      t.match(await sh(host, `${path} --version`), `v${major}.`);
    }
  };
  const step = stepsOf(t);

  await step("the old desk rolls out the version that the boxes run", async (t) => {
    t.match(await deploy(kiosk, pathOf(RELEASED_DEB)), { code: 0 });
    await assertRuns(t, shop, "0.1.0", "/usr/bin/node", 20);
    await assertRuns(t, kiosk, "0.1.0", OWN_NODE, 24);
  });
  office.bundle = BUNDLE;

  await step("a box that gets no Node 26, such as an armhf box, refuses the agent and runs on", async (t) => {
    const pid = () => sh(lone, "systemctl show --property=MainPID trivet");
    const before = await pid();
    t.match(await deploy(kiosk, agent), { code: 1, output: /Depends: trivet-node \(>= 26\)/ });
    await assertRuns(t, kiosk, "0.1.0", OWN_NODE, 24);
    t.equal(await pid(), before);
  });

  await step("a failure rolls a box back to the old agent on Debian's Node", async (t) => {
    const output = new RegExp(`rolled back .* planted in trivet ${VERSION} on v26\\.`);
    t.match(await deploy(shop, ...release, "fault_1_all.deb"), { code: 1, output });
    await assertRuns(t, shop, "0.1.0", "/usr/bin/node", 20);
  });

  await step("a failure rolls a box back to trivet-node 24", async (t) => {
    for (const [files, version] of [
      [release, VERSION],
      [[node], "0.1.0"],
    ] as const) {
      const output = new RegExp(`rolled back .* planted in trivet ${version} on v26\\.`);
      t.match(await deploy(kiosk, ...files, "fault_1_all.deb"), { code: 1, output });
      await assertRuns(t, kiosk, "0.1.0", OWN_NODE, 24);
    }
  });

  let isInserted = false;
  await step("the boxes upgrade one by one", async (t) => {
    const rollout = deploy(shop, ...release.toReversed());
    const untilUpgraded = (count: number) =>
      eventually(
        `${count} of the shop's boxes are upgraded`,
        async () => {
          const versions = await Promise.all(three.map(async (host) => (await shop.statusOf(host))?.version));
          const upgraded = three.filter((_, nth) => versions[nth] === VERSION);
          return upgraded.length === count && !versions.includes(undefined) ? upgraded : null;
        },
        WAIT_MS,
      );
    const [first] = await untilUpgraded(1);
    const said = await sh(first as DebianHost, `trivet sql "${MIXED_INSERT}" 2>&1 && echo inserted || true`);
    isInserted = said.endsWith("inserted");
    t.comment(`the insert in the mixed site: ${said}`);
    await untilUpgraded(2);
    const { code, output } = await rollout;
    t.equal(code, 0, output.split("\n").slice(-8).join("\n"));
    for (const site of [shop, kiosk]) await assertRuns(t, site, VERSION, OWN_NODE, 26);
  });

  await step("the insert that was made in the mixed site ends equal on every box", async (t) => {
    const rows = await eventually(
      "the boxes agree",
      async () => {
        const found = await Promise.all(
          three.map((host) => sh(host, "trivet sql --level none --mode json 'SELECT * FROM due'")),
        );
        if (new Set(found).size > 1) throw new Error(found.join("\n"));
        return JSON.parse(found[0] ?? "");
      },
      WAIT_MS,
    );
    t.equal(rows.length, Number(isInserted));
  });

  await step("the desk shows each box's Node, and the old desk still reads the reports", async (t) => {
    const boxes = three.map(({ name }) => `${name} ${process.versions.node}`).join(", ");
    t.match((await office.attempt("fleet", "status", shop.name)).output, `node.js    ${boxes}\n`);
    office.bundle = pathOf(RELEASED_BUNDLE);
    const { output } = await office.attempt("fleet", "status");
    t.match(output, new RegExp(`^0001 +\\w+ +applied .* 3 +${VERSION} +trivet ${VERSION} +now`, "m"));
    office.bundle = BUNDLE;
  });

  await step("the same command ships a fix of Node", async (t) => {
    await shop.untilAll("three vote", ({ cluster }) => cluster.failuresTolerated === 1);
    t.match(await deploy(kiosk, agent, repackNode(office.directory, node, "26.99.0")), { code: 0 });
    for (const site of [shop, kiosk]) await assertRuns(t, site, VERSION, OWN_NODE, 26);
    for (const host of [lone, ...three]) t.match(await sh(host, "dpkg-query --show trivet-node"), "26.99.0");
  });

  await step("no sale has failed, and every box has them all", async (t) => {
    await shop.stopSelling();
    const { ids, failures } = shop.sales;
    t.strictSame(failures, []);
    t.ok(ids.length > 0, `${ids.length} sales`);
    for (const host of three) {
      const count = "trivet sql --level none --mode json 'SELECT count(*) AS count FROM sale'";
      const hasAll = async () => JSON.parse(await sh(host, count))[0].count === ids.length || null;
      t.ok(await eventually(`${host.name} has all sales`, hasAll));
    }
  });
});
