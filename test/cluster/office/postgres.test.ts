import { readFile, writeFile } from "node:fs/promises";
import { get } from "node:http";
import { chromium } from "playwright-core";
import { t } from "tap";
import { CollectorProcess } from "../../harness/fleet/company.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { pathOf } from "../../harness/programs.ts";
import { projectPath } from "../../harness/project.ts";
import { DEADLINE_MS } from "../../harness/until.ts";
import { tellStories } from "./stories.ts";

const TOTAL = "SELECT sum(cents) FROM sale WHERE site = '0421'";

t.test("head office in PostgreSQL", async (t) => {
  const [company, shop] = await tellStories(t, "PostgreSQL");
  const { office, collector, postgres } = company;
  if (postgres === null || !t.passing()) return;
  const metrics = async (): Promise<string> => (await fetch(`${collector.url}/metrics`)).text();

  await t.test("messages are jsonb, in a partition for each month", async (t) => {
    const [found] = await company.rows(
      "SELECT DISTINCT tableoid::regclass, pg_typeof(payload) FROM trivet_message",
    );
    t.match(found, /^trivet_message_20\d\d_\d\d jsonb$/);
  });

  await t.test(
    "while PostgreSQL is down or read-only, the collector says so, and nothing is lost",
    async (t) => {
      const setReadOnly = (isOn: boolean) =>
        postgres
          .administer(`ALTER SYSTEM SET default_transaction_read_only = ${isOn}`)
          .then(() => postgres.administer("SELECT pg_reload_conf()"));
      const outages = [
        [/ECONNREFUSED/, () => postgres.kill(), () => postgres.start()],
        [/read-only transaction/, () => setReadOnly(true), () => setReadOnly(false)],
      ] as const;
      for (const [nth, [reason, begin, end]] of outages.entries()) {
        const from = collector.log.length;
        await begin();
        await shop.sell(1, 1);
        await collector.untilLogged(reason, from);
        t.match(await metrics(), /^trivet_collector_database_up 0$/m);
        if (nth === 1) await t.resolves(company.view("0421"), "the page can still read");
        await end();
        await company.untilRows("0421", TOTAL, `${27_001 + nth}`);
      }
      t.match(await metrics(), /^trivet_collector_database_up 1$/m);
      t.notMatch(collector.log, /ss.*word/, "the log has no password");
    },
  );

  await t.test("Grafana's dashboard uses only metrics that exist", async (t) => {
    const used =
      (await readFile(projectPath("configs/grafana-fleet.json"), "utf8")).match(/\btrivet_\w+/g) ?? [];
    const served = await metrics();
    // A site has these only if it is behind, or makes scheduled backups.
    const rare = ["trivet_site_unsent_timestamp_seconds", "trivet_site_backup_timestamp_seconds"];
    t.strictSame(
      used.filter((name) => !served.includes(`\n${name}`) && !rare.includes(name)),
      [],
    );
  });

  const [port = 0] = await freePorts(1);
  const token = "a-token-of-enough-length";
  await writeFile(office.path("token"), token);
  const { broker } = JSON.parse(await office.read("fleet.json"));
  const login = broker.replace(
    "//",
    `//operator:${(await office.read("secrets/operator.password")).trim()}@`,
  );
  const second = new CollectorProcess(office.directory, port, [
    "--into",
    postgres.url,
    "--broker",
    login,
    "--token-file",
    "token",
  ]);
  t.teardown(() => second.kill());

  await t.test("two collectors that get the same batches store each message once", async (t) => {
    second.start();
    await second.untilLogged(/Collecting/);
    for (let nth = 1; nth <= 3; nth++) {
      await shop.execute(`ALTER TABLE sale ADD COLUMN extra${nth} INTEGER`);
      await shop.sell(10, 1);
      await company.untilRows("0421", TOTAL, `${27_002 + 10 * nth}`);
    }
    t.strictSame(
      await company.rows(
        "SELECT site, timeline, id FROM trivet_message GROUP BY 1, 2, 3 HAVING count(*) > 1",
      ),
      [],
    );
    t.notMatch(second.log, /Cannot write/);
  });

  await t.test("the page needs a token, unless it is on loopback", async (t) => {
    t.match(await office.try(`fleet collect --http 0.0.0.0:${port} --into`, postgres.url), {
      code: 2,
      stderr: /needs --token-file/,
    });
    for (const path of ["/", "/api/fleet", "/metrics"])
      t.equal((await fetch(`${second.url}${path}`)).status, 401);
    t.match(await office.try(`fleet verify 0421 sale --collector ${second.url}`), {
      code: 2,
      stderr: /needs its token/,
    });
    t.match(await office.try(`fleet verify 0421 sale --collector ${second.url} --token-file token`), {
      code: 0,
    });
    const rebound = await new Promise((resolve) =>
      get(collector.url, { headers: { host: "evil.example" } }, (response) =>
        resolve(response.resume().statusCode),
      ),
    );
    t.equal(rebound, 401, "DNS rebinding");
    t.equal(
      (await fetch(`${collector.url}/api/verify?site=0421&table=sale`, { method: "POST" })).status,
      404,
      "a form of another site",
    );
  });

  await t.test("the page shows the fleet, and each site", async (t) => {
    const browser = await chromium.launch({ executablePath: pathOf("chromium") });
    t.teardown(() => browser.close());
    const page = await browser.newPage({ httpCredentials: { username: "ana", password: token } });
    page.setDefaultTimeout(DEADLINE_MS);
    const errors: string[] = [];
    page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
    await page.goto(second.url);
    await page.getByText("2 of 3 sites need attention").waitFor();
    t.strictSame(await page.getByRole("heading", { level: 2 }).allTextContents(), [
      "Needs attention",
      "Health",
      "Documents",
      "Versions in use",
      "Sites, worst first",
    ]);
    const sites = page.getByRole("region", { name: "Sites" }).getByRole("link");
    t.strictSame(await sites.allTextContents(), ["0100", "0421", "0007"]);
    await page.getByRole("searchbox").fill("042");
    await sites.getByText("0007").waitFor({ state: "detached" });
    await sites.click();
    const textOf = (name: string) => page.getByRole("region", { name }).textContent();
    t.match(await textOf("Boxes"), /tillvoter, agent \d/);
    t.match(await textOf("Backlog"), /Lost messages[1-9]/);
    t.match(await textOf("Tables"), /saleup to date/);
    t.match(await textOf("History"), /Verified sale.*The site was restored/);
    t.strictSame(errors, []);
    await page.goBack();
    await postgres.rows(
      "UPDATE trivet_site SET checked_at = checked_at - interval '1 hour' WHERE site = '0100'",
    );
    await page.getByText("1 no collector").waitFor();
    await postgres.kill();
    await page.getByRole("alert").getByText("PostgreSQL").waitFor();
  });
});
