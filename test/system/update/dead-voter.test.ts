import { writeFile } from "node:fs/promises";
import { t } from "tap";
import { HeadOffice } from "../../harness/fleet/head-office.ts";
import { LocalSite, WAIT_MS } from "../../harness/fleet/local-site.ts";
import { operate } from "../../harness/key-cluster.ts";
import { until } from "../../harness/until.ts";

t.test("an update waits for a dead voter until it is replaced", async (t) => {
  const office = await HeadOffice.open(t);
  const site = await LocalSite.start(t, office, 4, []);
  const leader = await site.cluster.untilLed();
  await operate(leader, "site", "join", await office.enrol("0421"));
  const members = await until("three boxes vote", WAIT_MS, async () => {
    const { members } = await leader.status();
    return members.map(({ role }) => role).join() === "voter,voter,voter,learner" ? members : null;
  });
  const [, , voter, standby] = members.map(({ name }) =>
    site.cluster.agents.find((agent) => agent.name === name),
  );
  if (!voter || !standby) throw new Error("four agents");
  await standby.kill();
  await voter.kill();

  await writeFile(office.path("till"), "till");
  await office.publish({ software: { till: await office.build("till", "1", "till", "--number", "1") } });
  await site.untilShown(new RegExp(`pending: 1: ${voter.name} is unreachable`));
  t.strictSame(site.journal("till", "1"), []);

  standby.start();
  await site.untilShown(/^applied \d+\ninstalled till 1$/m);
  t.equal(site.journal("till", "1").filter((line) => line.endsWith("install")).length, 3);
});
