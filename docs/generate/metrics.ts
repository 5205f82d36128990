import { readdirSync, readFileSync } from "node:fs";
import { projectPath } from "../../test/harness/project.ts";
import { byTopic, code, codeBlock, joinPage, sentence, type Topic } from "./markdown.ts";
import { markdownTable, type ReferencePage } from "./page.ts";

const INTRODUCTION = [
  "Each agent serves Prometheus metrics at `/metrics` on its HTTP API. This page lists all of them. To look at one on a box:",
  codeBlock("bash", ["curl -s 127.0.0.1:4001/metrics | grep trivet_ready"]),
  codeBlock("text", [
    "# HELP trivet_ready 1 if this node is ready to serve database requests.",
    "# TYPE trivet_ready gauge",
    "trivet_ready 1",
  ]),
  `Each agent reports its own view of the cluster, so scrape every box. An agent leaves out a metric whose value it does not know, and the
metrics of the features that it does not run. [Operate](../operate.md#alerts) shows how to configure Prometheus and what to alert on, and the
[glossary](../glossary.md) explains terms such as voter, leader and stream.`,
];

const TOPICS: readonly Topic[] = [
  { title: "Health", names: /^trivet_(?:build|ready|problems|cluster|score|may)/ },
  {
    title: "Replication",
    names: /^trivet_raft_/,
    introduction: "The nodes use the Raft protocol to elect a leader and to replicate a log of all writes.",
  },
  { title: "SQL and HTTP", names: /^trivet_(?:sql|http)_/ },
  { title: "Traffic between nodes", names: /^trivet_bus_/ },
  { title: "Storage and backups", names: /^trivet_(?:data|disk|etcd|backup)_/ },
  { title: "The stream and MQTT devices", names: /^trivet_(?:stream|mqtt)_/ },
  { title: "The box", names: /^trivet_box_/ },
  { title: "Kubernetes and apps", names: /^(?:trivet_kubernetes|trivet_app|kube)_/ },
  { title: "Updates", names: /^trivet_(?:software|update)/ },
  { title: "The agent's process", names: /^(?:process|trivet_heap)_/ },
  {
    title: "Head office",
    names: /^trivet_(?:site|collector)_/,
    introduction:
      "These metrics do not come from an agent. The collector, `trivet fleet collect`, serves them at its own `/metrics` for the sites of a\nfleet. See [Head office](../head-office.md).",
  },
];

interface Metric {
  readonly name: string;
  readonly type: string;
  readonly help: string;
  readonly labels: readonly string[];
}

/** A call of `MetricsText`, with the comment that lists its labels. The name and the help match only if they are string literals. */
const CALL = /(?:\/\/ Labels: (.*)\s+)?\w+\.(gauge|counter|histogram)\((?:\s*"(\w+)",\s*(".*?(?<!\\)"),)?/g;

/** Reads the metrics from the source, because no single process has all of them. Throws if a call is not in the expected form. */
export function findMetrics(): readonly Metric[] {
  const files = readdirSync(projectPath("agent"), { recursive: true, encoding: "utf8" });
  return files
    .filter((file) => file.endsWith(".ts"))
    .sort()
    .flatMap((file) =>
      Array.from(
        readFileSync(projectPath("agent", file), "utf8").matchAll(CALL),
        ([, labels, type = "", name, help]) => {
          if (!name || !help)
            throw new Error(`The name and help of a ${type} in agent/${file} must be string literals.`);
          return { name, type, help: JSON.parse(help), labels: labels?.split(", ") ?? [] };
        },
      ),
    );
}

export const METRICS_PAGE: ReferencePage = {
  path: "docs/reference/metrics.md",
  render: () =>
    joinPage("Metrics", [
      ...INTRODUCTION,
      ...byTopic(TOPICS, findMetrics(), (metrics) => [tableOf(metrics)]),
    ]),
};

function tableOf(metrics: readonly Metric[]): string {
  const rows = metrics.map(({ name, type, labels, help }) => [
    code(labels.length > 0 ? `${name}{${labels.join(", ")}}` : name),
    type,
    sentence(help),
  ]);
  return markdownTable(["metric and its labels", "type", "meaning"], rows);
}
