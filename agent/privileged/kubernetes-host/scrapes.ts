import { PORTS } from "../../services/kubernetes/box-layout.ts";

/**
 * What vmagent scrapes, in the format of Prometheus' configuration. Each box scrapes only itself and its own pods, so no sample is sent twice,
 * and a box's death costs only its own. Every series is paid for each minute, so the lists are short. docs/monitoring.md repeats them.
 */

export const SCRAPE_INTERVAL = "1m";
/** A pod with more series than this is not scraped at all, and its `up` is 0. */
const POD_SERIES_MAX = 500;

const AGENT_METRICS = [
  "trivet_(ready|problems|cluster_failures_tolerated|raft_leader_changes_total|disk_free_bytes)",
  "trivet_backup_last_success_timestamp_seconds",
  "trivet_(box|app)_.*",
  "kube_pod_container_status_restarts_total",
];
const KUBELET_METRICS = ["(node|container)_(cpu_usage_seconds_total|memory_working_set_bytes)"];

/** vmagent adds five series about each scrape, of which only `up` is worth its bytes. */
export const SENT_SERIES = [{ action: "drop", source_labels: ["__name__"], regex: "scrape_.*" }];

/** `tls` has the files with which vmagent logs in to the kubelet and the API server, and `login` is for the agent. */
export function describeScrapes(box: string, tls: object, login: object): object {
  const own = (job: string, port: number, names: readonly string[]) => ({
    job_name: job,
    honor_timestamps: false,
    static_configs: [{ targets: [`127.0.0.1:${port}`], labels: { instance: box } }],
    metric_relabel_configs: [{ action: "keep", source_labels: ["__name__"], regex: names.join("|") }],
  });
  const meta = (name: string): string => `__meta_kubernetes_${name}`;
  const annotation = (name: string): string => meta(`pod_annotation_prometheus_io_${name}`);
  const pods = {
    job_name: "pods",
    sample_limit: POD_SERIES_MAX,
    // A pod must not send the scraper to the box's own ports.
    follow_redirects: false,
    kubernetes_sd_configs: [
      {
        role: "pod",
        api_server: `https://127.0.0.1:${PORTS.api}`,
        tls_config: tls,
        selectors: [{ role: "pod", field: `spec.nodeName=${box},status.phase=Running` }],
      },
    ],
    relabel_configs: [
      { action: "keep", source_labels: [annotation("scrape")], regex: "true" },
      { action: "drop", source_labels: [meta("pod_container_init")], regex: "true" },
      { source_labels: [annotation("scheme")], regex: "(https?)", target_label: "__scheme__" },
      { source_labels: [annotation("path")], regex: "(/.*)", target_label: "__metrics_path__" },
      {
        source_labels: [meta("pod_ip"), annotation("port")],
        regex: "(.+);(\\d+)",
        replacement: "$1:$2",
        target_label: "__address__",
      },
      { source_labels: [meta("namespace")], target_label: "namespace" },
      { source_labels: [meta("pod_name")], target_label: "pod" },
    ],
  };
  const kubelet = {
    ...own("kubelet", PORTS.kubelet, KUBELET_METRICS),
    scheme: "https",
    metrics_path: "/metrics/resource",
    tls_config: { ...tls, server_name: box },
  };
  const agent = { ...own("trivet", PORTS.agentMetrics, AGENT_METRICS), basic_auth: login };
  return {
    global: { scrape_interval: SCRAPE_INTERVAL },
    scrape_configs: [agent, kubelet, pods],
  };
}
