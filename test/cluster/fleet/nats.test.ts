import t from "tap";
import { Till, WAIT_MS } from "../../harness/fleet/desk.ts";
import { NatsCluster } from "../../harness/nats-cluster.ts";
import { needPrograms } from "../../harness/programs.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { OwnBrokerDesk } from "./own-broker.ts";

needPrograms("nats-server", "openssl");

t.test("a fleet runs on three NATS servers, and goes on when one is killed", async (t) => {
  const desk = await OwnBrokerDesk.open(t, "0007", "0421", "spare");
  const nats = await NatsCluster.start(t, desk);

  // Site 0007, the collector and the rollout use the server that will die. Site 0421 does not.
  nats.serving = [0];
  await desk.run("fleet publish");
  const collector = await desk.startCollector();
  const boxes = [await desk.startSite("0007")];
  await desk.untilTill("0007", /19/);
  nats.serving = [1];
  boxes.push(await desk.startSite("0421"));
  const { stdout } = await desk.try("fleet doctor spare", ...nats.urls.flatMap((url) => ["--node", url]));
  t.match(stdout, /^ok +retained +Each node has/m);
  t.match(stdout.match(/^warning.*/gm), [/can disconnect any other client/], "as docs/fleet-server.md says");
  t.match(stdout, /^1 problem,/m);
  await desk.untilTill("0421", /19/);
  t.pass("a site on another server gets the retained document");

  const tills = boxes.map((box) => new Till([box]));
  for (const till of tills) await till.sell();
  for (const site of ["0007", "0421"]) await desk.until(`--site ${site} status`, /captures \$rows\/sale/);
  const sell = async (): Promise<void> => {
    for (const till of tills) await till.sell();
    await until("the sales are at head office", 2 * WAIT_MS, async () => {
      const lines = (await collector.lines()).match(/^\{.*\}\n/gm)?.map((line) => JSON.parse(line)) ?? [];
      const isCollected = (site: string): boolean =>
        lines.some((line) => line.site === site && line.text?.includes(`"id":${tills[0]?.sold}`));
      return ["0007", "0421"].every(isCollected) || null;
    });
  };
  await sell();

  await desk.setVat(7);
  await desk.run("rollout create --pilots 0421 --steps 100");
  nats.serving = [0];
  const rollout = desk.start(t, "rollout run fleet.yaml.rollout --soak 3s --skip spare");
  await until("the first step", DEADLINE_MS, async () => /pilots 0421: \d/.exec(rollout()));
  await nats.kill(0);

  await sell();
  t.pass("the site and the collector have moved to other servers by themselves");
  await until("the rollout ends", WAIT_MS, async () => /finished|updated|trivet:/.exec(rollout()));
  t.match(rollout(), /Retrying.*all sites: /s, "so has the rollout");
  t.notMatch(rollout(), /failed|trivet:/);
  for (const site of ["0007", "0421"]) await desk.untilTill(site, /7/);

  await desk.setVat(20);
  await desk.run("fleet publish");
  await desk.until("fleet status", /2 ok\. Version [\d-]+T[\d:]+Z: 1 unknown, 2 applied/);
  for (const site of ["0007", "0421"])
    t.match(
      await desk.run(`--site ${site} sql`, "SELECT 'sold ' || count(*) FROM sale"),
      "sold 3",
      `a tunnel to ${site}`,
    );
});
