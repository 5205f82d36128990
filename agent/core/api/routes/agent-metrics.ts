import type { ProcessUsage } from "../../../platform/files/system-files.ts";
import { type DurationHistogram, MetricsText, type Sample } from "../../../platform/text/metrics-text.ts";
import { type AgentScore, type AgentStatus, checkReadiness, RAFT_ROLES } from "../../status/agent-status.ts";
import { SEVERITIES } from "../../status/problem-kinds.ts";
import type { Services } from "../../status/service.ts";
import type { RouteContext } from "./route-context.ts";

export interface SqlTimes {
  readonly latency: DurationHistogram;
  failures: number;
}

/** A snapshot of all the data that `/metrics` reports. */
export interface AgentFigures extends Pick<RouteContext, "budget" | "unsent"> {
  readonly status: AgentStatus;
  readonly score: AgentScore;
  /** The number of leader changes that this node has seen. */
  readonly leaderChanges: number;
  /** The SQL requests that this node's API has received. */
  readonly sql: Readonly<Record<"writes" | "reads", SqlTimes>>;
  /** The counts of API requests, by route and status. */
  readonly requests: readonly Sample[];
  /** The counts of messages between agents. See `BusCounters`. */
  readonly bus: Readonly<Record<string, number>>;
  readonly disk: {
    /** Null if the free space is unknown. */
    readonly freeBytes: number | null;
    /** The size in bytes of each file in the data directory. */
    readonly files: Readonly<Record<string, number>>;
  };
  readonly services: Pick<Services, "metrics">;
  readonly usage: ProcessUsage;
  readonly wallMs: number;
}

/** Renders the metrics in Prometheus' text format. They contain no secrets, and client input never becomes a label. */
export function formatMetrics(figures: AgentFigures): string {
  const text = new MetricsText();
  describeCluster(text, figures);
  describeRaft(text, figures);
  describeSql(text, figures);
  describeHttp(text, figures);
  describeBus(text, figures);
  describeDisk(text, figures);
  describeProcess(text, figures);
  figures.services.metrics(text);
  return text.toString();
}

function describeCluster(text: MetricsText, { status, score }: AgentFigures): void {
  const { version, cluster, problems } = status;
  // Labels: version
  text.gauge("trivet_build_info", "Agent version, in the version label.", [[{ version }, 1]]);
  text.gauge(
    "trivet_ready",
    "1 if this node is ready to serve database requests.",
    Number(checkReadiness(status).isReady),
  );
  // Labels: severity
  text.gauge(
    "trivet_problems",
    "Number of the site's problems that `trivet status` lists on this node. The severity is critical, warning or notice.",
    SEVERITIES.map((severity) => [
      { severity },
      problems.filter((each) => each.severity === severity).length,
    ]),
  );
  text.gauge("trivet_cluster_voters", "Number of voters in the cluster.", cluster.voters);
  text.gauge("trivet_cluster_voters_reachable", "Number of reachable voters.", cluster.votersReachable);
  text.gauge(
    "trivet_cluster_failures_tolerated",
    "Number of additional voter failures the cluster can tolerate, or -1 without a quorum.",
    cluster.failuresTolerated,
  );
  text.gauge(
    "trivet_score",
    "Placement score of this box, from 0 to 100. Boxes with higher scores are preferred as voters.",
    score.score,
  );
  const marks = score.dimensions.map(({ name, mark }): Sample => [{ dimension: name }, mark]);
  // Labels: dimension
  text.gauge("trivet_score_mark_ratio", "Components of the placement score, each from 0 to 1.", marks);
  text.gauge("trivet_may_vote", "1 if this node is eligible to be a voter.", Number(score.mayVote));
}

function describeRaft(text: MetricsText, { status, leaderChanges }: AgentFigures): void {
  const { raft, members } = status;
  const roles = RAFT_ROLES.map((role): Sample => [{ role }, Number(role === raft.role)]);
  // Labels: role
  text.gauge("trivet_raft_role", "1 for this node's current Raft role, 0 for the other roles.", roles);
  text.gauge("trivet_raft_has_leader", "1 if this node has a known leader.", Number(raft.leader !== null));
  text.counter(
    "trivet_raft_leader_changes_total",
    "Number of leader changes seen by this node.",
    leaderChanges,
  );
  text.gauge("trivet_raft_term", "Current Raft term.", raft.term);
  text.gauge("trivet_raft_last_index", "Index of the last log entry.", raft.lastIndex);
  text.gauge("trivet_raft_commit_index", "Index of the last committed log entry.", raft.commitIndex);
  text.gauge(
    "trivet_raft_applied_index",
    "Index of the last log entry applied to the database.",
    raft.appliedIndex,
  );
  const unapplied = Math.max(0, raft.commitIndex - raft.appliedIndex);
  text.gauge(
    "trivet_raft_unapplied_entries",
    "Number of committed log entries not yet applied to the database.",
    unapplied,
  );
  text.gauge(
    "trivet_raft_forked",
    "1 if the leader is missing log entries that are committed on this node. This means that a disk lost acknowledged writes.",
    Number(raft.replicaFault === "forked"),
  );
  text.gauge("trivet_raft_log_bytes", "Size of the retained log in memory.", raft.logBytes);
  const followers = members.flatMap(({ nodeId: node, replication }) =>
    replication === null ? [] : [{ node, ...replication }],
  );
  // Labels: node
  text.gauge(
    "trivet_raft_follower_lag_entries",
    "Number of log entries the follower has not yet confirmed as written to disk. Reported by the leader.",
    followers.map(({ node, matchIndex }) => [{ node }, Math.max(0, raft.lastIndex - matchIndex)]),
  );
  // Labels: node
  text.gauge(
    "trivet_raft_follower_round_trip_seconds",
    "Round-trip time to the follower. Reported by the leader.",
    followers.map(({ node, rttMs }) => [{ node }, rttMs && rttMs / 1_000]),
  );
}

function describeSql(text: MetricsText, { sql }: AgentFigures): void {
  const { writes, reads } = sql;
  text.histogram(
    "trivet_sql_write_duration_seconds",
    "Latency of SQL writes at this node's API.",
    writes.latency,
  );
  text.histogram(
    "trivet_sql_read_duration_seconds",
    "Latency of SQL reads at this node's API.",
    reads.latency,
  );
  // Labels: kind
  text.counter("trivet_sql_failures_total", "Number of SQL requests that this node failed to serve.", [
    [{ kind: "write" }, writes.failures],
    [{ kind: "read" }, reads.failures],
  ]);
}

function describeHttp(text: MetricsText, { requests, budget, unsent }: AgentFigures): void {
  // Labels: route, status
  text.counter(
    "trivet_http_requests_total",
    "Number of HTTP requests handled. Status 499 means the client disconnected.",
    requests,
  );
  text.gauge("trivet_http_requests_running", "Number of HTTP requests in progress.", budget.requests);
  text.gauge("trivet_http_bodies_bytes", "Size of the request bodies held in memory.", budget.bytes);
  text.gauge(
    "trivet_http_unsent_bytes",
    "Size of the responses that clients have not read yet.",
    unsent.bytes,
  );
}

const DROPPED = "dropped";

function describeBus(text: MetricsText, { bus, status }: AgentFigures): void {
  const up = status.links.filter((link) => link.up).length;
  // Labels: state
  text.gauge("trivet_bus_links", "Number of connections to other brokers.", [
    [{ state: "up" }, up],
    [{ state: "down" }, status.links.length - up],
  ]);
  text.counter(
    "trivet_bus_datagrams_sent_total",
    "Number of messages sent to other nodes.",
    bus["sent"] ?? null,
  );
  text.counter(
    "trivet_bus_datagrams_received_total",
    "Number of messages received from other nodes.",
    bus["received"] ?? null,
  );
  text.counter(
    "trivet_bus_datagrams_detoured_total",
    "Number of messages sent while the preferred route was unresponsive.",
    bus["detoured"] ?? null,
  );
  const drops = Object.entries(bus).filter(([name]) => name.startsWith(DROPPED));
  // Labels: reason
  text.counter(
    "trivet_bus_datagrams_dropped_total",
    "Number of dropped messages, by reason.",
    drops.map(([name, count]) => [{ reason: kebabCase(name.slice(DROPPED.length)) }, count]),
  );
}

function describeDisk(text: MetricsText, { status, disk }: AgentFigures): void {
  const sizes = Object.entries(disk.files).map(([file, bytes]): Sample => [{ file }, bytes]);
  // Labels: file
  text.gauge("trivet_data_bytes", "Size of the files in the data directory.", sizes);
  text.gauge("trivet_disk_free_bytes", "Free space on the data directory's file system.", disk.freeBytes);
  text.gauge("trivet_etcd_bytes", "Size of the etcd data that counts toward etcd-quota.", status.etcd.bytes);
}

/** Uses the standard names of Prometheus' client libraries where they exist. */
function describeProcess(text: MetricsText, { usage, wallMs }: AgentFigures): void {
  const startedSeconds = Math.round((wallMs - usage.uptimeMs) / 1_000);
  text.counter("process_cpu_seconds_total", "CPU time of all threads.", usage.cpuSeconds);
  text.gauge("process_resident_memory_bytes", "Resident memory.", usage.residentBytes);
  text.gauge("process_open_fds", "Number of open file descriptors.", usage.openFiles);
  text.gauge(
    "process_start_time_seconds",
    "Process start time, in seconds since the Unix epoch.",
    startedSeconds,
  );
  text.gauge("trivet_heap_bytes", "JavaScript heap used by the main thread.", usage.heapBytes);
  text.counter(
    "trivet_disk_written_bytes_total",
    "Bytes written to disk by this process.",
    usage.diskWrittenBytes,
  );
  text.counter("trivet_disk_read_bytes_total", "Bytes read from disk by this process.", usage.diskReadBytes);
}

function kebabCase(name: string): string {
  return name.replace(/(?!^)[A-Z]/g, "-$&").toLowerCase();
}
