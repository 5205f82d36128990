import { type Browser, chromium, type Page } from "playwright-core";
import type { Test } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { pathOf } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import type { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

/** Tests the dashboard in a real browser against real agents. */

const PHONE = { width: 360, height: 740 };
const DESK = { width: 1_280, height: 900 };

async function open(browser: Browser, { url }: AgentProcess): Promise<Page> {
  const page = await browser.newPage({ viewport: DESK });
  page.setDefaultTimeout(DEADLINE_MS);
  await page.goto(url);
  return page;
}

/** Waits until the table shows `part` for the named node. */
async function untilPart(page: Page, name: string, part: string): Promise<void> {
  await page.getByRole("row", { name: `${name} ${part}` }).waitFor();
}

export async function dashboard(t: Test, cluster: TestCluster): Promise<void> {
  const browser = await chromium.launch({ executablePath: pathOf("chromium") });
  t.teardown(() => browser.close());
  const leader = await cluster.untilLed();
  const [watched, other] = cluster.agents.filter((agent) => agent !== leader);
  if (watched === undefined || other === undefined) throw new Error("three agents");
  // The docs capture this table, and a later restore removes it. The cluster would show that as a problem.
  t.match(await runTrivet(["capture", "sale", "--off", "--api", leader.url]), { code: 0 });
  const faults: string[] = [];
  const page = await open(browser, watched);
  page.on("pageerror", (error) => faults.push(String(error)));
  page.on("console", (line) => {
    // The browser itself logs failed requests to a node that is down. Ignore those.
    if (line.type() === "error" && !line.text().includes("Failed to load resource")) faults.push(line.text());
  });

  await t.test("shows the leader and the cluster's health", async () => {
    await untilPart(page, leader.name, "leader");
    await untilPart(page, other.name, "voter");
    await page.getByText("HA: yes, 3 of 3 voters").waitFor();
    await page.waitForFunction(() => /: healthy$/.test(document.title));
  });

  await t.test("shows which nodes lag, even when a follower serves it", async () => {
    await cluster.untilEqual();
    for (const { name } of [watched, other])
      await page
        .getByRole("row", { name: new RegExp(`^${name} voter API, datastore (\\d+|–) 0 `) })
        .waitFor();
  });

  await t.test("shows the metrics of its node", async (t) => {
    t.match(await (await fetch(`${watched.url}/metrics`)).text(), /^trivet_cluster_failures_tolerated 1$/m);
  });

  await t.test("suggests queries on the user's own tables", async (t) => {
    await watched.execute(["CREATE TABLE mine (id INTEGER)"]);
    await page.getByRole("button", { name: "Run" }).click();
    await page.getByRole("cell", { name: "mine", exact: true }).waitFor();
    t.equal(await page.getByRole("cell", { name: "_trivet_" }).count(), 0);
  });

  await t.test("runs SQL, read-only unless writes are enabled", async (t) => {
    const run = async (sql: string): Promise<string> => {
      await page.getByRole("textbox", { name: "SQL" }).fill(sql);
      await page.keyboard.press("Control+Enter");
      await page.getByRole("button", { name: "Run" }).and(page.locator(":enabled")).waitFor();
      return page.getByRole("status").last().innerText();
    };
    t.match(await run("CREATE TABLE shown (id INTEGER)"), /tick "allow writes"/);
    await page.getByRole("checkbox").check();
    t.match(await run("CREATE TABLE shown (id INTEGER)"), /rows changed/);
    t.match(await run("INSERT INTO shown VALUES (9007199254740993)"), /1 row changed/);
    await page.getByRole("checkbox").uncheck();
    t.match(await run("SELECT id FROM shown"), /9007199254740993/);
    t.match(await run("SELECT 'a;b' AS x; SELECT 'c'"), /a;b[\s\S]*c/, "several statements");
    t.match(
      await run("SELECT '<img src=x onerror=alert(1)>' AS x"),
      /<img src=x/,
      "a value is rendered as text",
    );
  });

  await t.test("fits a phone screen and follows the user's colour scheme", async (t) => {
    await page.setViewportSize(PHONE);
    // The charts resize a moment later.
    await page.waitForFunction((width) => document.documentElement.scrollWidth === width, PHONE.width);
    const colour = "getComputedStyle(document.body).backgroundColor";
    await page.emulateMedia({ colorScheme: "dark" });
    const dark = await page.evaluate(colour);
    await page.emulateMedia({ colorScheme: "light" });
    t.not(await page.evaluate(colour), dark);
    await page.setViewportSize(DESK);
  });

  await t.test("follows a leader that is killed", async () => {
    await leader.kill();
    await untilPart(page, leader.name, "unreachable");
    const next = await cluster.untilLed();
    await untilPart(page, next.name, "leader");
    await page.getByText(`${next.name} became the leader`).first().waitFor();
    await page.waitForFunction(() => /: degraded$/.test(document.title));
    await page
      .getByRole("region", { name: "Needs attention" })
      .getByText(`${leader.name} is unreach`)
      .waitFor();
  });

  await t.test(
    "reports that its node is down if no other node is up, and resumes when it returns",
    async (t) => {
      await other.kill();
      await watched.kill();
      await page.getByText(`${watched.name} is not responding`).waitFor();
      watched.start();
      await page.getByText(`as seen by ${watched.name}`).waitFor();
      leader.start();
      other.start();
      await page.getByText("HA: yes, 3 of 3 voters").waitFor();
      await Promise.all(cluster.agents.map((agent) => agent.kill()));
      await page.getByText("last known: HA: yes").waitFor();
      t.equal(await page.locator("header.good").count(), 0, "the cluster is no longer shown as healthy");
    },
  );
  t.strictSame(faults, []);
}
