import { readFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { chromium } from "playwright-core";
import { t } from "tap";
import { buildStatus } from "../../../agent/core/membership/build-status.ts";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { PROBLEM_IDS, type ProblemId, SEVERITIES } from "../../../agent/core/status/problem-kinds.ts";
import { atDesk, createProblem, type Problem } from "../../../agent/core/status/problems.ts";
import { isAboutChange } from "../../../agent/protocol/reports/change-problems.ts";
import type { FleetReport } from "../../../agent/protocol/reports/report-format.ts";
import { assessSiteHealth, buildReport } from "../../../agent/services/fleet/fleet-report.ts";
import { start } from "../../harness/api/api-fixture.ts";
import { sampleObserver } from "../../harness/api/sample-observer.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { scriptedFleet } from "../../harness/fleet/scripted-fleet.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { Mosquitto } from "../../harness/mosquitto.ts";
import { pathOf } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { B, b, C, c, input, peer } from "../../harness/status-input.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

/**
 * A healthy cluster gets each kind of problem in turn. The agent's own code builds the status and the report, and serves them to the real
 * commands and to the dashboard in a browser. The kinds come from the agent's table, so a new kind is tested as soon as it is added.
 *
 * The problems are injected, so this shows how the clients rate each kind, and not who finds it. Only `doctor` finds the kinds that need a
 * look at the box from outside the agent: its settings, key files, kernel and multicast, and an agent that does not respond.
 */

const RATINGS = {
  critical: { code: 4, headline: /^no writes: /, title: "no writes", tone: "bad", health: "no writes" },
  warning: { code: 3, headline: /^degraded: /, title: "degraded", tone: "fair", health: "degraded" },
  notice: { code: 0, headline: /^HA: yes, /, title: "healthy", tone: "good", health: "ok" },
} as const;

const ETAG = "0123456789abcdef";

function problemOf(id: ProblemId): Problem {
  return { ...createProblem(id, "name-b", "Something is the matter."), digest: ETAG };
}

function statusWith(serviceProblems: readonly Problem[]): AgentStatus {
  return buildStatus({ ...input([peer(B, b), peer(C, c)]), serviceProblems });
}

function reportOf(status: AgentStatus): Pick<FleetReport, "problems"> {
  const { problems } = buildReport({
    site: "0001",
    atS: 0,
    etag: ETAG,
    trusts: [],
    clusterId: "",
    tokenRevision: 0,
    clusterKey: "",
    updates: null,
    documents: { fleet: null, site: null },
    health: assessSiteHealth({ status, peers: new Map(), names: () => new Map() }, null),
    changes: status.problems.filter(isAboutChange),
  });
  return { problems };
}

t.test("every client agrees on the severity of every kind of problem", async (t) => {
  let status = statusWith([]);
  const html = await readFile(join(dirname(BUNDLE), "dashboard.html.gz"));
  const { url, port } = await start(t, {
    status: () => status,
    observer: sampleObserver(() => status, html),
  });
  const [brokerPort = 0] = await freePorts(1);
  const mosquitto = await Mosquitto.start({ port: brokerPort, users: null });
  t.teardown(() => mosquitto.end());
  const desk = await scriptedFleet(t, mosquitto.url, 1, () => reportOf(status));
  const browser = await chromium.launch({ executablePath: pathOf("chromium") });
  t.teardown(() => browser.close());
  const page = await browser.newPage();
  page.setDefaultTimeout(DEADLINE_MS);
  const box = [
    "--http",
    `127.0.0.1:${port}`,
    "--data",
    join(t.testdir(), "data"),
    "--discovery",
    "off",
    "--kubernetes",
    "off",
  ];

  await t.test("doctor asks the agent that TRIVET_API names, as status does", async (t) => {
    const { stdout } = await runTrivet(["doctor", "--json"], { env: { TRIVET_API: url } });
    t.match(
      JSON.parse(stdout).results.find(({ check }: { check: string }) => check === "agent"),
      { result: "ok" },
    );
  });

  for (const id of PROBLEM_IDS)
    await t.test(id, async (t) => {
      const problem = problemOf(id);
      const { severity } = problem;
      const { code, headline, title, tone, health } = RATINGS[severity];
      status = statusWith([problem]);
      const entry = new RegExp(`troubleshooting\\.md#${id}$`, "m");
      const [check, doctor, fleet, metrics] = await Promise.all([
        runTrivet(["status", "--check", "--api", url]),
        runTrivet(["doctor", "--json", ...box]),
        desk.run("fleet", "status", "0001"),
        fetch(`${url}/metrics`).then((response) => response.text()),
        page.goto(url),
      ]);

      t.match(check, { code, stdout: headline }, "status --check");
      t.match(check.stdout, new RegExp(`^${severity} +${problem.text}$`, "m"));
      t.match(check.stdout, entry);

      // The machine that runs this test may have a warning of its own, such as an unsynchronized clock.
      const results: readonly (Problem & { readonly check: string })[] = JSON.parse(doctor.stdout).results;
      const isMachineWell = results.every((each) => each.check === "cluster" || each.id === undefined);
      t.equal(doctor.code, Math.max(code, isMachineWell ? 0 : RATINGS.warning.code), "doctor");
      t.match(
        results.find((each) => each.check === "cluster" && each.id === id),
        { result: severity, see: entry },
      );

      t.strictSame(
        metrics.match(/^trivet_problems.*/gm),
        SEVERITIES.map((each) => `trivet_problems{severity="${each}"} ${Number(each === severity)}`),
        "the metric",
      );

      await page.waitForFunction((expected) => document.title === expected, `shop: ${title}`);
      t.match(await page.locator(`header.${tone} .large`).textContent(), headline, "the dashboard");
      t.match(await page.locator(".problems li").textContent(), new RegExp(`^${severity} .*#${id}$`));

      t.match(
        fleet,
        { code, stdout: new RegExp(`^health +${id === "there-is-no-quorum" ? "no quorum" : health}$`, "m") },
        "fleet status",
      );
      t.match(fleet.stdout, new RegExp(`^${severity} +\\S`, "m"));
      t.match(fleet.stdout, atDesk(problem, "0001").remedy);
      t.match(fleet.stdout, entry);
    });
});
