import { readdir } from "node:fs/promises";
import { t } from "tap";
import type { StatusResponse } from "../../../agent/cli/format-status.ts";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { type DebianHost, DebianHosts } from "../hosts/debian-hosts.ts";
import { stepsOf } from "../kubernetes/shop.ts";
import { buildBoxPackages } from "../release.ts";
import { repackAgent, shortenVerify } from "./packages.ts";
import { pauseIn, SystemdSite, sh, untilPaused } from "./systemd-site.ts";

const PILOT = ["--pilots", "0001", "--steps", "100", "--soak", "2s"];
/** The agent of this package starts, and crashes after a few seconds. */
const CRASH = `echo ';if (process.argv[2] === "agent") setTimeout(() => process.exit(1), 4000);' >> trivet.mjs`;
/** No command of this package can start, not even the installer. */
const GARBLE =
  "for file in *.mjs; do echo 'this is not JavaScript' > $file; done; echo 'exit 1' > firmware-hooks/debian-packages";

/** The agents of these packages work, but could never be updated again. */
const LAST_RELEASES = {
  "the installer": `sed -i '1a if (process.argv[2] === "installer") throw new Error("bug");' trivet.mjs`,
  "the agent's access to the installer": "sed -i '/^SupplementaryGroups=/d' ../systemd/system/trivet.service",
};

function runs(version: string): (status: StatusResponse) => boolean {
  return ({ version: own, fleet, update }) =>
    own === version && fleet?.state === "applied" && update?.software["trivet"] === version;
}

t.test("a fleet of three sites updates its agents", async (t) => {
  const machines = await DebianHosts.boot(8, "trixie");
  t.teardown(() => machines.end());
  const [desk, ...hosts] = machines.hosts;
  const office = await HeadOffice.open(t, desk?.place);
  const pilot = new SystemdSite("0001", hosts.slice(0, 3));
  const sites = [pilot, new SystemdSite("0002", hosts.slice(3, 5)), new SystemdSite("0003", hosts.slice(5))];
  t.teardown(() => Promise.all(sites.map((site) => site.end())));
  const step = stepsOf(t);
  const install = (version: string, edit = "", ...flags: readonly string[]) =>
    office.attempt(
      "update",
      "deploy",
      repackAgent(office.directory, version, edit),
      "--to",
      "www",
      ...PILOT,
      ...flags,
    );
  const untilAllRun = (version: string) =>
    Promise.all(sites.map((site) => site.untilAll(`${site.name} runs ${version}`, runs(version))));
  const takeFailures = () =>
    sites.flatMap(({ name, sales }) => sales.failures.splice(0).map((why) => `${name}: ${why}`));
  const installations = (version: string) =>
    Promise.all(
      hosts.map((host) =>
        sh(host, `journalctl -u trivet-firmware | grep -c 'install trivet ${version}' || true`).then(Number),
      ),
    );
  const untilHighlyAvailable = () =>
    pilot.untilAll("three vote", ({ cluster }) => cluster.failuresTolerated === 1);

  const packages = await buildBoxPackages();
  for (const site of sites) await site.install(office, packages);
  office.collect(t);
  await untilHighlyAvailable();
  for (const site of sites) await site.startSelling();

  await step("a good release reaches all boxes, with no failed write", async (t) => {
    // One box keeps the hook as shipped, with its two minutes.
    await sh(hosts[3] as DebianHost, "rm /etc/trivet/firmware-hooks/verify/90-agent");
    const { code, output } = await install("1.2.0", "", "--window", "always");
    t.equal(code, 0, output.split("\n").slice(-8).join("\n"));
    t.match(
      output,
      /pilots 0001: 0 good, 1 updating.*pilots 0001: 1 good\n.*all sites: 3 good\nAll sites are updated/s,
    );
    for (const host of hosts) t.equal(await sh(host, "trivet version"), "trivet 1.2.0");
    await untilAllRun("1.2.0");
    t.strictSame(takeFailures(), []);
    t.comment(`sales so far: ${sites.map(({ sales }) => sales.ids.length).join(", ")}`);
    await sh(hosts[3] as DebianHost, shortenVerify(5, 40));
    t.match(await office.run("fleet", "status"), /0003 +ok +applied .* 1\.2\.0 +trivet 1\.2\.0/);
  });

  await step("a power cut after a bundle that cannot start was unpacked is rolled back", async (t) => {
    await untilHighlyAvailable();
    await pauseIn(pilot.hosts, "install/90-pause");
    const rollout = install("1.3.0", GARBLE);
    const host = await untilPaused(pilot.hosts, "install");
    await t.rejects(sh(host, "trivet version"), /SyntaxError|not JavaScript|not found/);
    await host.kill();
    await host.boot();
    t.match(await rollout, {
      code: 1,
      output: new RegExp(
        `on ${host.name} failed: 1\\.3\\.0: rolled back because the verify step failed: 90-agent: no longer working`,
      ),
    });
    await untilAllRun("1.2.0");
    for (const each of pilot.hosts) await sh(each, "rm /etc/trivet/firmware-hooks/install/90-pause");
  });

  await step("a release with a reboot arrives although the leader is killed in each step", async (t) => {
    await untilHighlyAvailable();
    const phases = ["check", "install", "verify", "commit"];
    for (const phase of phases) await pauseIn(pilot.hosts, `${phase}/10-pause`);
    const killLeader = async (when: string): Promise<void> => {
      const leader = await pilot.untilOne("a box leads", ({ raft }) => raft.role === "leader");
      await sh(leader, "systemctl kill --signal KILL trivet");
      t.comment(`killed the leader ${leader.name} ${when}`);
    };
    await office.killWebServer();
    await office.startWebServer("limit_rate 100k;");
    const rollout = install("1.4.0");
    await pilot.untilOne("it downloads", ({ problems }) =>
      problems.some(({ text }) => /downloading, [1-9]/.test(text)),
    );
    await killLeader("during the download");
    await pilot.untilOne("a box has the turn", ({ update }) => Boolean(update?.turn));
    await killLeader("when the turn was taken");
    const first = await untilPaused(pilot.hosts, "check");
    await sh(
      first,
      "printf '#!/bin/sh\\nexit 4' | install -m 755 /dev/stdin /etc/trivet/firmware-hooks/install/95-reboot",
    );
    for (const phase of phases) {
      t.equal(await untilPaused(pilot.hosts, phase), first, `only ${first.name} is in ${phase}`);
      await killLeader(`in ${phase}`);
      if (phase === "commit")
        for (const host of pilot.hosts)
          await sh(
            host,
            "rm -f /etc/trivet/firmware-hooks/*/10-pause /etc/trivet/firmware-hooks/*/95-reboot",
          );
      await sh(first, `touch /run/go-${phase}`);
    }
    const { code, output } = await rollout;
    t.equal(code, 0, output.split("\n").slice(-8).join("\n"));
    await untilAllRun("1.4.0");
    t.strictSame(
      await installations("1.4.0"),
      hosts.map(() => 1),
    );
    t.comment(`sales that were in flight at a kill: ${takeFailures().length}`);
  });

  await step("the undo reinstalls the previous agent", async (t) => {
    for (const host of hosts)
      t.match(
        await sh(host, "trivet config show"),
        /^upgrade-delay:? +1209600/m,
        "the data's format is held for 14 days",
      );
    await untilHighlyAvailable();
    takeFailures();
    const [file = ""] = (await readdir(office.directory)).filter((name) =>
      /^trivet_1\.4\.0.*rollout$/.test(name),
    );
    t.match(await office.attempt("rollout", "undo", file), {
      code: 3,
      output: /Restored the previous document/,
    });
    await untilAllRun("1.2.0");
    t.strictSame(takeFailures(), []);
  });

  await step("a release that would break the next update is rolled back", async (t) => {
    for (const [nth, [part, edit]] of Object.entries(LAST_RELEASES).entries()) {
      const output = new RegExp(
        `rolled back because the verify step failed: 90-agent: no longer working: ${part}$`,
        "m",
      );
      t.match(await install(`1.4.${nth + 1}`, edit), { code: 1, output });
      await untilAllRun("1.2.0");
    }
    t.strictSame(takeFailures(), []);
  });

  // This step comes last, because a box that has crashed so often cannot regain a lost vote for an hour.
  await step("a broken release stops at the first box of the pilot site", async (t) => {
    const { code, output } = await install("1.5.0", CRASH);
    t.equal(code, 1);
    t.match(
      output,
      /0001: software\/trivet on shop-\d failed: 1\.5\.0: rolled back because the verify step failed: 90-agent: \w/,
    );
    const counts = await installations("1.5.0");
    t.strictSame(
      [counts.slice(0, 3).sort(), counts.slice(3)],
      [
        [0, 0, 1],
        [0, 0, 0, 0],
      ],
    );
    await untilAllRun("1.2.0");
    t.notMatch(
      (await office.attempt("fleet", "status", "0001")).output,
      /1\.5\.0/,
      "the undo has ended the problem",
    );
    // A box that crashes may lose the response to a write. The cluster itself must not have refused any.
    t.strictSame(
      takeFailures().filter((why) => !why.includes("UNIQUE")),
      [],
    );
  });

  await step("no acknowledged sale is lost", async (t) => {
    for (const site of sites) {
      await site.stopSelling();
      const stored = new Set(
        (await sh(site.hosts[0] as DebianHost, "trivet sql 'SELECT id FROM sale'")).split("\n").map(Number),
      );
      t.ok(site.sales.ids.length > 0);
      t.strictSame(
        site.sales.ids.filter((id) => !stored.has(id)),
        [],
        `${site.name}: all ${site.sales.ids.length}`,
      );
    }
  });
});
