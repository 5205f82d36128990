import { describeTime } from "../core/placement/plan/explain.ts";
import { describeBytes } from "../core/placement/score.ts";
import { type AgentStatus, apiUrlFor, type MemberStatus } from "../core/status/agent-status.ts";
import { drawTable } from "../platform/text/text-table.ts";
import { formatVersion } from "../protocol/documents/format-version.ts";
import { describePatches, describeSoftware } from "../protocol/reports/describe-software.ts";
import type { FleetReport, SoftwareReport } from "../protocol/reports/report-format.ts";
import type { DevicesReport } from "../services/devices/device-broker.ts";
import { describeBoxState, formatPrograms, type KubernetesReport } from "../services/kubernetes/report.ts";
import type { ServiceReports } from "../services/reports.ts";
import type { StreamReport } from "../services/stream-report.ts";
import { formatProblems } from "./troubleshooting.ts";

/** The response of `/status`. */
export type StatusResponse = AgentStatus & ServiceReports;

/** Formats the output of `trivet status`, with the most important lines first. */
export function formatStatus(status: StatusResponse): string[] {
  const { node, cluster, raft, members, links } = status;
  const leader = raft.leader ? raft.leader.name || raft.leader.nodeId : "none";
  const failover = status.failover?.notes ?? [];
  return [
    cluster.health,
    ...formatProblems(status.problems),
    "",
    `node     ${node.name} (${node.id}), version ${status.version}, up ${formatDuration(node.uptimeMs)}`,
    `cluster  ${cluster.name} (${cluster.id ?? "not joined yet"})`,
    `raft     ${raft.role}, term ${raft.term}, leader ${leader}`,
    `log      ${raft.firstIndex} to ${raft.lastIndex}, committed ${raft.commitIndex}, applied ${raft.appliedIndex}`,
    ...snapshotLines(raft.snapshot),
    ...keyLines(status),
    ...titled("fleet", fleetLines(status.fleet ?? null)),
    // In a fleet, the lines above already list the software.
    ...titled("software", status.update && !status.fleet ? softwareLines(status.update) : []),
    ...titled("stream", status.stream ? streamLines(status.stream) : []),
    ...titled("devices", status.devices ? deviceLines(status.devices) : []),
    ...titled("members", cluster.placement),
    "",
    ...drawTable(
      ["MEMBER", "ROLE", "REACHABLE", "ADDRESS", "API"],
      members.map((member) => [
        member.name || member.nodeId,
        member.role === "learner" ? "standby" : member.role,
        member.reachable ? "yes" : describeAbsence(member),
        member.nodeId === node.id ? "this box" : (member.host ?? "-"),
        apiSeenFrom(status, member),
      ]),
    ),
    "",
    ...(failover.length > 0 ? [...failover, ""] : []),
    ...kubernetesLines(status.kubernetes ?? null),
    ...drawTable(
      ["LINK", "STATE"],
      links.map(({ url, up, reason }) => [url, up ? "up" : `down: ${reason}`]),
    ),
  ];
}

function titled(title: string, lines: readonly string[]): readonly string[] {
  return lines.map((line, nth) => `${(nth === 0 ? title : "").padEnd(8)} ${line}`);
}

function streamLines(report: StreamReport): readonly string[] {
  const { first, last, bytes, outboxBytes, limitBytes, captured, behind } = report;
  const outbox =
    outboxBytes > 0 ? `, and ${describeBytes(outboxBytes)} from devices waiting for head office` : "";
  const size = `${describeBytes(bytes)} of ${describeBytes(limitBytes)}${outbox}`;
  const summary = `${last === 0 ? "no messages" : `messages ${first} to ${last}`}, ${size}; captures ${captured.join(", ") || "no table"}`;
  return [summary, ...(behind?.lost ? [`${behind.lost} unread messages are gone.`] : [])];
}

function deviceLines({ url, clients }: DevicesReport): readonly string[] {
  return [`${url}, ${clients} connected to this box`];
}

function kubernetesLines(report: KubernetesReport | null): readonly string[] {
  if (report === null) return [];
  const ties = report.boxes
    .filter(({ isUp, volumes }) => isUp && volumes.length > 0)
    .map(({ name, volumes }) => `Pods that use these volumes can run only on ${name}: ${volumes.join(", ")}`);
  return [
    `Kubernetes: ${report.health}`,
    ...drawTable(
      ["NODE", "STATE", "VERSION", "ADDRESS", "PODS", "RUNS"],
      report.boxes.map((box) => [
        box.name,
        describeBoxState(box),
        box.version || "-",
        box.address,
        `${box.pods}`,
        formatPrograms(box) || "-",
      ]),
    ),
    `Add-ons: ${report.addons.join(", ") || "none"}`,
    ...ties,
    "",
  ];
}

/** Formats a site's fleet state. Returns no lines if the cluster is not in a fleet. */
function fleetLines(report: FleetReport | null): readonly string[] {
  if (report === null) return [];
  const { site, state, seen } = report;
  const versions = `version ${formatVersion(seen.fleet ?? "-")}${seen.site === null ? "" : `, site version ${formatVersion(seen.site)}`}`;
  return [`site ${site}: ${state}, ${versions}`, ...softwareLines(report)];
}

function softwareLines({ software, patchedAt = {} }: SoftwareReport): readonly string[] {
  const lists = { installed: describeSoftware(software), patched: describePatches(patchedAt) };
  return Object.entries(lists).flatMap(([title, list]) => (list ? [`${title}: ${list}`] : []));
}

function describeAbsence({ awayMs }: MemberStatus): string {
  return awayMs === null ? "no" : `no, for ${describeTime(awayMs)}`;
}

/** Returns the URL at which the queried box can reach the member's API. A local address is preferred to a network address. */
function apiSeenFrom(status: AgentStatus, member: MemberStatus): string {
  const [here, network] = [false, true].map((isNetwork) =>
    apiUrlFor(member, { isNetwork, host: "127.0.0.1" }, status),
  );
  return here ?? network ?? "-";
}

function snapshotLines(snapshot: AgentStatus["raft"]["snapshot"]): string[] {
  if (!snapshot) return [];
  const { from, index, receivedBytes, totalBytes } = snapshot;
  const percent = totalBytes === 0 ? 100 : Math.floor((100 * receivedBytes) / totalBytes);
  return [`snapshot ${percent} % downloaded from ${from}, at log entry ${index}`];
}

function keyLines({ cluster: { keys }, members }: AgentStatus): string[] {
  if (keys.isProvisional) return ["key      provisional"];
  const names = keys.lacking.map((id) => members.find(({ nodeId }) => nodeId === id)?.name || id.slice(0, 8));
  // `keys.lacking` also lists the members that are merely unreachable. Until the first change of the key, they have nothing to confirm.
  const hasChanged = keys.inUse > 1 || keys.isChanging;
  const lacking = hasChanged && names.length > 0 ? `; not yet confirmed by ${names.join(", ")}` : "";
  return [`key      number ${keys.inUse}${keys.isChanging ? ", rotation in progress" : ""}${lacking}`];
}

/** Formats a duration in its two largest units, such as `3d 4h` or `2m 5s`. */
function formatDuration(durationMs: number): string {
  const seconds = Math.floor(durationMs / 1000);
  const parts: readonly (readonly [number, string])[] = [
    [Math.floor(seconds / 86_400), "d"],
    [Math.floor(seconds / 3600) % 24, "h"],
    [Math.floor(seconds / 60) % 60, "m"],
    [seconds % 60, "s"],
  ];
  const first = parts.findIndex(([amount]) => amount > 0);
  const shown = first < 0 ? parts.slice(-1) : parts.slice(first, first + 2);
  return shown.map(([amount, unit]) => `${amount}${unit}`).join(" ");
}
