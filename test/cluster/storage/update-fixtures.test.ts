import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { t } from "tap";
import { findFixtures, unpack } from "../../fixtures/fixture-files.ts";
import { FixtureInstaller } from "../../fixtures/fixture-installer.ts";
import { newDirectory } from "../../harness/bundle.ts";
import { Desk } from "../../harness/fleet/desk.ts";
import { TestCluster } from "../../harness/test-cluster.ts";

/** What the hooks had recorded when the earlier installer was cut off. */
const BEFORE = [...installationOf(1), ...installationOf(2)];

function lineOf(phase: string, version: number): string {
  return `${phase} till ${version}: till number ${version}`;
}

function installationOf(version: number): readonly string[] {
  return [lineOf("install", version), lineOf("verify", version)];
}

function open(archive: string) {
  const desk = new Desk(newDirectory("updates"));
  unpack(archive, desk.directory);
  const installer = new FixtureInstaller(desk.directory);
  const untilStatus = (wanted: RegExp) =>
    desk.until(`update status --socket ${installer.rootSocket}`, wanted);
  return { desk, installer, untilStatus };
}

for (const { commit, path } of findFixtures("updates.tar.gz")) {
  t.test(`this build rolls back an installation that ${commit} has begun`, async (t) => {
    await using cleanups = new AsyncDisposableStack();
    const { installer, untilStatus } = open(path);
    await installer.start(cleanups, "exit 1");
    t.match(await untilStatus(/^till 2: rolled back/), /^Installed: till 1$/m);
    t.strictSame(installer.journal, [...BEFORE, lineOf("verify", 2), lineOf("rollback", 2)]);
  });

  t.test(
    `this build finishes an installation that ${commit} has begun, and follows its channel`,
    async (t) => {
      await using cleanups = new AsyncDisposableStack();
      const { desk, installer, untilStatus } = open(path);
      await installer.start(cleanups);
      await untilStatus(/^Installed: till 2$/m);

      const web = cleanups.use(
        createServer(({ url }, response) => response.end(readFileSync(desk.path(`www${url}`)))),
      );
      await once(web.listen(0, "127.0.0.1"), "listening");
      const site = await TestCluster.start(1, [
        `--update-channel=http://127.0.0.1:${(web.address() as AddressInfo).port}/stable.json`,
        `--artifact-keys=${installer.keys}`,
        `--installer-socket=${installer.agentSocket}`,
      ]);
      cleanups.defer(() => site.end());
      await untilStatus(/^Installed: till 3$/m);
      t.strictSame(installer.journal, [...BEFORE, lineOf("verify", 2), ...installationOf(3)]);
    },
  );

  t.test(`this build verifies an artifact of ${commit}, and signs with its key`, async (t) => {
    const { desk } = open(path);
    await desk.write({ "till_4_all.deb": "till number 4" });
    await desk.run("update create till-4.tvt till_4_all.deb --key artifact.key");
    t.match(await desk.run("update show till-4.tvt --key keys/shop.pem"), /^till 4, /);
    t.match(await desk.run("update show menu-1.tvt --key keys/shop.pem"), /^menu 1, for armhf\n/);
  });
}
