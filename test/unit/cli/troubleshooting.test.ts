import { readFileSync } from "node:fs";
import { t } from "tap";
import { formatStatus, statusProblems } from "../../../agent/cli/format-status.ts";
import { withPointers } from "../../../agent/cli/troubleshooting.ts";
import { PROBLEM_IDS, problemsOf } from "../../../agent/core/membership/view/problems.ts";
import { sampleStatus } from "../../harness/api/sample-status.ts";
import { projectPath } from "../../harness/project.ts";

const idsIn = (lines: readonly string[]): readonly string[] =>
  lines.flatMap((line) => /docs\/troubleshooting\.md#(.*)/.exec(line)?.[1] ?? []);

t.test("docs/troubleshooting.md has one entry for each problem id, and no other entries", async (t) => {
  const page = readFileSync(projectPath("docs/troubleshooting.md"), "utf8");
  const [reported = ""] = page.split("\n## Symptoms without a message\n");
  const anchors = Array.from(reported.matchAll(/^### (.*)$/gm), ([, title = ""]) =>
    title.toLowerCase().replaceAll("'", "").replaceAll(" ", "-"),
  );
  t.strictSame(anchors.toSorted(), PROBLEM_IDS.toSorted());
});

t.test("withPointers() points to an entry once for adjacent problems of one kind", async (t) => {
  const problems = [...problemsOf("a-disk-is-full", ["a", "b"]), ...problemsOf("a-disk-is-slow", ["c"])];
  t.strictSame(
    withPointers([{ text: "fine" }, ...problems]).map((line) => line.replace(/See .*#/, "#")),
    ["fine", "a", "b", "  #a-disk-is-full", "c", "  #a-disk-is-slow"],
  );
});

t.test("the text and the JSON of trivet status point to the same entries", async (t) => {
  const healthy = sampleStatus();
  t.strictSame([idsIn(formatStatus(healthy)), statusProblems(healthy)], [[], []]);
  const status = {
    ...healthy,
    cluster: { ...healthy.cluster, health: "waiting: a cluster was found" },
    devices: { url: "mqtt://127.0.0.1:1883", clients: 0, problems: ["too many"] },
    failover: { address: null, holder: null, notes: [], problems: ["no fence"] },
    kubernetes: {
      health: "",
      isWell: false,
      boxes: [],
      addons: [],
      problems: ["down"],
      warnings: ["export"],
    },
  };
  const ids = [
    "the-cluster-is-not-ready",
    "devices-reach-a-limit",
    "failover-does-not-work",
    "kubernetes-is-not-healthy",
    "kubernetes-needs-a-setup-step",
  ];
  t.strictSame([idsIn(formatStatus(status)), statusProblems(status).map(({ id }) => id)], [ids, ids]);
});
