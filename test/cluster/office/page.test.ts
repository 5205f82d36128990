import { spawn } from "node:child_process";
import { once } from "node:events";
import { connectAsync } from "mqtt";
import { chromium } from "playwright-core";
import { type Test, t } from "tap";
import { createProblem, type Problem } from "../../../agent/core/status/problems.ts";
import { parseAppDocument, targetOf } from "../../../agent/protocol/apps/app-document.ts";
import { signAppReport } from "../../../agent/protocol/apps/app-report.ts";
import { type Enrolment, parseEnrolment } from "../../../agent/protocol/documents/enrolment.ts";
import { signJson } from "../../../agent/protocol/keys/signature.ts";
import { fleetTopics } from "../../../agent/protocol/link/topics.ts";
import { KILL_WITH_PARENT } from "../../harness/agent-place.ts";
import { Office, WAIT_MS } from "../../harness/fleet/desk.ts";
import { SAMPLE_REPORT, sampleBox } from "../../harness/fleet/sample-report.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { parameter } from "../../harness/parameter.ts";
import { pathOf } from "../../harness/programs.ts";
import { takeScreenshots } from "../../harness/screenshots.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { until } from "../../harness/until.ts";

/** Head office's page and `trivet app status`, with real commands and a real collector. The sites are scripted, so that there can be many. */

const SITES = Array.from({ length: parameter("SITES", 60) }, (_, nth) => `${nth + 1}`.padStart(4, "0"));
const CRASH = "Deployment till: web crashes (exit code 1)";
const BOXES = ["till-1", "till-2", "till-3"].map(sampleBox);

/** Installs each release at once, except that release 3 of `till` fails at every fifth site. */
class ScriptedSite {
  problems: readonly Problem[] = [];
  readonly #enrolment: Enrolment;
  readonly #publish: (topic: string, payload: Buffer | string) => void;
  readonly #running: Record<string, number> = {};
  #failing: { till: number } | null = null;
  #hasFailed = false;

  constructor(siteFile: string, publish: (topic: string, payload: Buffer | string) => void) {
    this.#enrolment = parseEnrolment(siteFile);
    this.#publish = publish;
    this.setOnline(true);
    this.report();
  }

  setOnline(isOnline: boolean): void {
    this.#publish(fleetTopics(this.#enrolment).online, isOnline ? "online" : "offline");
  }

  follow(document: ReturnType<typeof parseAppDocument>): void {
    const { fleet, site, identity } = this.#enrolment;
    const { app, version: seen } = document;
    const wanted = targetOf(document, site).release?.number ?? null;
    const before = JSON.stringify([this.#running, this.#hasFailed]);
    const hasFailed = app === "till" && wanted === 3 && Number(site) % 5 === 0;
    if (app === "till") this.#hasFailed = hasFailed;
    if (hasFailed) this.#failing = { till: 3 };
    else if (wanted !== null) this.#running[app] = wanted;
    const state = hasFailed ? "failed" : wanted === null ? "absent" : "ready";
    const report = {
      ...({
        site,
        app,
        seen,
        architectures: [],
        wanted,
        running: this.#running[app] ?? null,
        state,
      } as const),
      ...(app === "till" && this.#failing && { failing: 3 }),
      ...(hasFailed && { reason: CRASH }),
    };
    this.#publish(fleetTopics(this.#enrolment).appReport + app, signAppReport(report, fleet, [identity], []));
    if (JSON.stringify([this.#running, this.#hasFailed]) !== before) this.report();
  }

  report(): void {
    const { site, identity } = this.#enrolment;
    const failure = createProblem(
      "a-release-has-failed",
      "app till",
      `Release 3 of till has failed: ${CRASH}`,
    );
    const report = {
      ...SAMPLE_REPORT,
      site,
      boxes: BOXES,
      apps: this.#running,
      ...(this.#failing && { failing: this.#failing }),
      problems: [...this.problems, ...(this.#hasFailed ? [failure] : [])],
    };
    this.#publish(fleetTopics(this.#enrolment).status, signJson("report", report, [identity]));
  }
}

async function openFleet(t: Test) {
  const office = await Office.openEmpty(t, { timeoutMs: 10 * WAIT_MS });
  const [port = 0, registryPort, pagePort] = await freePorts(3);
  const broker = await Mosquitto.start({
    port,
    users: null,
    more: "max_queued_messages 0\nmax_queued_bytes 0",
  });
  t.teardown(() => broker.end());
  const storage = { filesystem: { rootdirectory: office.path("registry") } };
  const config = { version: "0.1", storage, http: { addr: `127.0.0.1:${registryPort}` } };
  await office.write({ "registry.yml": JSON.stringify(config) });
  const [program = "", ...args] = [...KILL_WITH_PARENT, pathOf("docker-registry"), "serve", "registry.yml"];
  const registry = spawn(program, args, { cwd: office.directory, stdio: "ignore" });
  t.teardown(() => registry.kill() && once(registry, "exit"));
  await office.run(`fleet init shops --broker ${broker.url} --registry http://127.0.0.1:${registryPort}`);
  await office.run("site create", ...SITES);

  const client = await connectAsync(broker.url);
  t.teardown(() => client.endAsync(true));
  const sites: ScriptedSite[] = [];
  for (const site of SITES)
    sites.push(
      new ScriptedSite(await office.read(`secrets/${site}.site`), (topic, payload) =>
        client.publish(topic, payload, { retain: true }),
      ),
    );
  client.on("message", (_topic, bytes) => {
    const document = parseAppDocument(bytes);
    for (const site of sites) site.follow(document);
  });
  await client.subscribeAsync(`${fleetTopics({ fleet: "shops", site: "" }).app}+`);
  office.start(t, `fleet collect --http 127.0.0.1:${pagePort}`);
  const url = `http://127.0.0.1:${pagePort}/`;
  await until("the collector listens", WAIT_MS, () => fetch(url).catch(() => null));
  await until("the registry listens", WAIT_MS, () =>
    fetch(`http://127.0.0.1:${registryPort}`).catch(() => null),
  );
  return { office, sites, url };
}

t.test("head office answers its three questions", async (t) => {
  const { office, sites, url } = await openFleet(t);
  const writeApp = (app: string, edition: string) => {
    const map = { apiVersion: "v1", kind: "ConfigMap", metadata: { name: app }, data: { edition } };
    return office.write({ [`${app}.json`]: JSON.stringify(map) });
  };
  const deploy = async (app: string, edition: string, ...flags: readonly string[]) => {
    await writeApp(app, edition);
    return office.try(`app deploy ${app}.json --arch arm64 --soak 0s`, ...flags);
  };
  const browser = await chromium.launch({ executablePath: pathOf("chromium") });
  t.teardown(() => browser.close());
  const page = await browser.newPage();
  page.setDefaultTimeout(WAIT_MS);
  const errors: string[] = [];
  page.on("pageerror", (error) => errors.push(error.message));
  const region = (name: string) => page.getByRole("region", { name });
  const all = SITES.length.toLocaleString("en");

  await t.test("what runs where", async (t) => {
    for (const [app, edition] of [
      ["menu", "a"],
      ["till", "a"],
      ["till", "b"],
    ] as const)
      t.match(await deploy(app, edition, "--steps=100"), { code: 0 });
    await page.goto(url);
    await region("Apps").getByText(`${all} on release 2`).waitFor();
    await page.getByText(`All ${all} sites are healthy`).waitFor();
    t.equal(await page.getByRole("heading", { level: 2 }).first().textContent(), "Apps");
    await takeScreenshots(t, page, "healthy");
  });

  await t.test("how the rollout is going, and what needs me", async (t) => {
    const watched = office.start(t, "app status till --watch --json");
    for (const nth of [10, 20, 30]) {
      const site = sites[nth] as ScriptedSite;
      site.problems = [
        createProblem("a-disk-is-failing", `till-${nth / 10}`, `till-${nth / 10} has a failing disk.`),
      ];
      site.report();
    }
    sites[41]?.setOnline(false);
    await writeApp("till", "c");
    await t.test("while it runs", async (t) => {
      office.start(t, "app deploy till.json --arch arm64 --steps 50,100 --soak 1h --stop-at 100");
      const rollout = region("Release 3 of till: rolling out");
      await rollout.getByText(/\d failed/).waitFor();
      await rollout.getByText(/\d waiting/).waitFor({ state: "detached" });
      const status = JSON.parse((await office.try("app status till --json")).stdout);
      const [[, failed]] = status.rollout.steps[0].stages;
      await rollout.getByText(`${failed.toLocaleString("en")} failed`).waitFor();
      t.strictSame(status.causes, [{ reason: CRASH, count: failed }]);
      const causes = await region("Needs attention").getByRole("listitem").allTextContents();
      t.match(causes, [
        new RegExp(
          `^${failed.toLocaleString("en")} sitesRelease 3 of till has failed: Deployment till.*trivet app status till`,
        ),
        /^3 sitesA disk is failingAt 0011, 0021, 0031/,
        /^1 siteThe site is not responding\.At 0042/,
      ]);
      const { stdout } = await office.try("app status till");
      t.comment(stdout);
      t.match(
        stdout,
        new RegExp(`^At ${failed} sites: .*^Release 3 +#+\\.+ .*^> 50 % +${failed} failed`, "ms"),
      );
      await takeScreenshots(t, page, "failing");
      const startMs = performance.now();
      await page.reload();
      await region("Needs attention").waitFor();
      reportTime(t, 2_000, performance.now() - startMs, `the page for ${all} sites loads`);
    });
    t.match(await deploy("till", "c", "--steps=50,100"), { code: 1 });
    await region("Release 3 of till: the rollout was undone")
      .getByText(/\d failed/)
      .waitFor();
    await until("--watch shows the undo", WAIT_MS, async () => watched().includes('"isUndone":true') || null);
  });

  await t.test("a site's history has only news", async (t) => {
    const site = sites[10] as ScriptedSite;
    await page.goto(`${url}#0011`);
    await region("History").getByText("(ongoing)").waitFor();
    site.problems = [];
    site.report();
    await region("History").getByText("(ongoing)").waitFor({ state: "detached" });
    t.notMatch(await region("History").textContent(), /disk|documents/, "a brief warning is forgotten");

    await page.goto(url);
    await region("Release 3 of till").getByRole("link").first().click();
    await region("History").getByText("(for ").waitFor();
    t.match(await region("History").locator("li > span").allTextContents(), [
      /^Release 3 of till has failed: .* \(for \d+ min\)$/,
      /^Release 2 of till is running\./,
    ]);
    t.match(await region("Apps").textContent(), "tillrelease 2; release 3 has failed here");
    await takeScreenshots(t, page, "history");
  });
  t.strictSame(errors, []);
});
