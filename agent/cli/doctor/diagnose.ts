import type { LinkStatus } from "../../core/bus/open-broker-client.ts";
import type { Settings } from "../../core/config/settings.ts";
import { type Measures, NOTHING_MEASURED } from "../../core/placement/measure/measures.ts";
import { describeBytes } from "../../core/placement/score.ts";
import { voteObstacles } from "../../core/placement/score-note.ts";
import type { AgentScore } from "../../core/status/agent-status.ts";
import { findDiskFaults } from "../../core/status/disk-faults.ts";
import { createProblem, kindOf, needsAttention, type Problem } from "../../core/status/problems.ts";
import type { StatusResponse } from "../format-status.ts";

/** Pure functions that judge the measurements of `trivet doctor`. */

/** What a check says if it finds no problem. `skipped` means that it could not run or does not apply, and `text` then says why. */
interface Remark {
  readonly result: "ok" | "skipped";
  readonly text: string;
}

export type Outcome = Problem | Remark;

export const ok = (text: string): Remark => ({ result: "ok", text });
export const skipped = (text: string): Remark => ({ result: "skipped", text });

export function isProblem<T extends Outcome>(outcome: T): outcome is T & Problem {
  return "id" in outcome;
}

export function problemsOr(problems: readonly Problem[], otherwise: Remark): readonly Outcome[] {
  return problems.length > 0 ? problems : [otherwise];
}

/** Passes on the problems that the agent has found. */
export function diagnoseCluster({ cluster, problems }: StatusResponse): readonly Outcome[] {
  return problems.some(needsAttention) ? problems : [ok(`${cluster.health}.`), ...problems];
}

export function diagnoseDisk(
  path: string,
  disk: Pick<Measures, "fileSystem" | "lifeLeftPercent"> & { readonly freeBytes: number },
  { diskWatermarkBytes }: Pick<Settings, "diskWatermarkBytes">,
): readonly Outcome[] {
  const obstacles = voteObstacles(
    { ...NOTHING_MEASURED, ...disk },
    { voter: "auto", diskWatermarkBytes },
    [],
  );
  const full = obstacles.filter(({ code }) => code === "disk-nearly-full");
  const problems = [
    ...full.map(({ text }) => createProblem("a-disk-is-nearly-full", path, text)),
    ...findDiskFaults(path, disk),
  ].map((problem) => ({ ...problem, text: `${path}: ${problem.text}` }));
  return problemsOr(problems, ok(`${path} has ${describeBytes(disk.freeBytes)} free.`));
}

/** The highest acceptable sync latency. Every write waits for a sync, so a slower disk limits a client to under ten writes a second. */
const SYNC_MS_MAX = 100;

/** Checks the disk's sync latency in milliseconds, which is the first figure in the `disk` dimension of the score. */
export function diagnoseSyncLatency(score: AgentScore | null): Outcome {
  const [figure] = score?.dimensions.find(({ name }) => name === "disk")?.figures ?? [];
  if (figure?.value == null) return skipped("Disk sync latency has not been measured yet.");
  const text = `Sync latency is ${figure.shown} (p95).`;
  return figure.value > SYNC_MS_MAX ? createProblem("a-disk-is-slow", "disk", text) : ok(text);
}

/** The minimum Linux version. kube-proxy refuses to run in nftables mode on an older kernel. */
const MAJOR_MIN = 5;
const MINOR_MIN = 13;
const MODULES = ["overlay", "bridge", "br_netfilter", "veth", "nf_tables", "nf_conntrack"];

export interface Kernel {
  /** The kernel's version, as printed by `uname -r`. */
  readonly release: string;
  /** The names in /sys/module. Some built-in modules are not listed there. */
  readonly loaded: readonly string[];
  /** The text of modules.dep and modules.builtin; null if this kernel has neither. */
  readonly index: string | null;
}

/** Checks the kernel's version and modules against the requirements of Kubernetes. */
export function diagnoseKernel({ release, loaded, index }: Kernel): readonly Outcome[] {
  const [major = 0, minor = 0] = release.split(".").map((part) => Number.parseInt(part, 10));
  if (major < MAJOR_MIN || (major === MAJOR_MIN && minor < MINOR_MIN))
    return [
      kernelProblem(`Linux ${release} is too old.`, `Upgrade it to ${MAJOR_MIN}.${MINOR_MIN} or later.`),
    ];
  const missing = MODULES.filter((name) => !loaded.includes(name) && !index?.includes(`/${name}.ko`));
  if (missing.length === 0) return [ok(`Linux ${release} has the modules that Kubernetes needs.`)];
  const names = missing.join(", ");
  return index === null
    ? [skipped(`Cannot tell whether the kernel has ${names}: /lib/modules/${release} has no index.`)]
    : [kernelProblem(`Linux ${release} lacks ${names}.`, "Install these modules, or another kernel.")];
}

export function kernelProblem(text: string, remedy: string): Problem {
  return createProblem("the-kernel-cannot-run-kubernetes", "kernel", text, remedy);
}

export interface Probes {
  readonly url: string;
  readonly sent: number;
  /** One entry per successful probe. */
  readonly roundTripsMs: readonly number[];
  /** The system's error code, such as ECONNREFUSED, if a probe failed with one. */
  readonly error: string | null;
}

/** A single lost probe is not significant. */
const LOST_MAX = 1;

export function diagnoseProbes(
  { url, sent, roundTripsMs, error }: Probes,
  heartbeatMs: number,
): readonly Outcome[] {
  const medianMs = roundTripsMs.toSorted((a, b) => a - b)[Math.floor(roundTripsMs.length / 2)];
  const problem = (text: string, remedy: string) =>
    createProblem("a-broker-is-unreachable-or-slow", url, text, remedy);
  if (error === "ECONNREFUSED")
    return [problem(`${url} refuses connections.`, "Start the agent or broker there, or open the port.")];
  if (medianMs === undefined)
    return [problem(`${url} is unreachable (${error ?? "timeout"}).`, "Check address, cables and firewall.")];
  const lost = sent - roundTripsMs.length;
  const latency = `latency is ${medianMs.toFixed(1)} ms`;
  const loss = `${lost} of ${sent} probes were lost`;
  const problems = [];
  if (lost > LOST_MAX)
    problems.push(problem(`${url}: ${loss}.`, "Check cables and switch, and avoid Wi-Fi."));
  if (medianMs > heartbeatMs)
    problems.push(
      problem(`${url}: ${latency}.`, "Use a faster link, or raise heartbeat-ms and election-timeout-ms."),
    );
  return problemsOr(problems, ok(`${url}: ${latency}, ${loss}.`));
}

/**
 * Reports each `expected` address that did not answer mDNS. `expected` lists the other boxes on this subnet that have a live agent, and
 * `heard` lists the boxes that answered.
 */
export function diagnoseMulticast(
  expected: readonly string[],
  heard: ReadonlySet<string>,
): readonly Outcome[] {
  const advice = kindOf("multicast-is-blocked").remedy;
  return problemsOr(
    expected
      .filter((host) => !heard.has(host))
      .map((host) => createProblem("multicast-is-blocked", host, `${host} does not answer mDNS.`)),
    heard.size > 0
      ? ok(`mDNS was answered by ${[...heard].sort().join(", ")}.`)
      : skipped(`No other box answered mDNS. If another box is running, multicast is blocked. ${advice}`),
  );
}

/** Explains why a link is down although its port accepts connections. The kernel accepts connections even if the broker is frozen. */
export function diagnoseDownLink({
  url,
  code,
  reason,
}: Pick<LinkStatus, "url" | "code" | "reason">): Problem {
  const advice =
    code === "unresponsive"
      ? "The broker is frozen or overloaded. Run `trivet doctor` on that box."
      : "Check the cluster key or the broker login.";
  return createProblem(
    "a-broker-is-unreachable-or-slow",
    url,
    `${url} is reachable, but the link is down (${reason}).`,
    advice,
  );
}
