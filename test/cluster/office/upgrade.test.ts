import { t } from "tap";
import { openOldOffice } from "../../fixtures/53a7e0c1/open.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import { CollectorProcess, ENGINES, Shop } from "../../harness/fleet/company.ts";
import { Desk, WAIT_MS } from "../../harness/fleet/desk.ts";
import { FleetServer } from "../../harness/fleet/fleet-server.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { until } from "../../harness/until.ts";

const SALES =
  "SELECT id, coalesce(cents, 0), CAST(gone_at IS NOT NULL AS int), CAST(purged_at IS NOT NULL AS int) FROM sale ORDER BY id";

async function upgrade(t: Parameters<typeof openOldOffice>[0], engine: (typeof ENGINES)[number]) {
  const { desk, postgres } = await openOldOffice(t, engine);
  await desk.run("fleet upgrade");
  const server = await FleetServer.start(desk.path("server"));
  t.teardown(() => server.end());
  for (const file of ["fleet.yaml", "0421.yaml", "0007.yaml"]) await desk.run("fleet publish", file);

  const [port = 0, http = 0, mqtt = 0] = await freePorts(3);
  const collector = new CollectorProcess(desk.directory, port, ["--into", postgres?.url ?? "head-office.db"]);
  collector.start();
  t.teardown(() => collector.kill());
  const box = new AgentProcess({
    name: "till",
    directory: desk.path("box/data"),
    http,
    mqtt,
    key: desk.path("box/card/trivet-key"),
    args: [
      `--config=${desk.path("box/card/trivet.yaml")}`,
      `--site-file=${desk.path("box/card/trivet-site")}`,
      `--app-dir=${desk.path("box/apps")}`,
    ],
  });
  await collector.untilLogged(/Collecting/);
  box.start();
  t.teardown(() => box.kill());

  await new Shop(box).execute("INSERT INTO sale (id, cents) VALUES (5, 500)");
  await until("each table is up to date", WAIT_MS, async () => {
    const view = await (await fetch(`${collector.url}/api/site?site=0421`)).json();
    const { tables } = view as { tables: { state: string; problem: string | null }[] };
    return tables.every(({ state, problem }) => state === "up to date" && problem === null) || null;
  });
  const readSales = async () => {
    if (postgres) return (await postgres.rows(SALES)).join(" ");
    return (await desk.run("fleet sql --mode csv", SALES)).trim().split(/\r?\n/).slice(1).join(" ");
  };
  await until("the new sale has arrived", WAIT_MS, async () => /5,500/.exec(await readSales()));
  t.equal(await readSales(), "1,100,0,1 2,250,0,0 3,0,0,0 4,400,0,0 5,500,0,0 9,900,1,0");

  await desk.until("fleet status 0421", /applied/);
  t.strictSame(JSON.parse(await desk.read("box/apps/till.json")), { pin: "4711", token: "token of 0421" });

  const ana = new Desk(desk.path("ana"));
  await ana.write({ "fleet.json": await desk.read("fleet.json") });
  await ana.run("fleet upgrade");
  for (const person of [desk, ana])
    t.match(await person.run("--site 0421 sql", "SELECT cents FROM sale WHERE id = 5"), "500");
}

// Each archive has a loopback address of its own.
t.jobs = ENGINES.length;
for (const engine of ENGINES)
  t.test(`a fleet of 53a7e0c1 goes on with its rows, its secrets and its grants: ${engine}`, (t) =>
    upgrade(t, engine),
  );
