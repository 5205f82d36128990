import type { LinkStatus } from "../../core/bus/open-broker-client.ts";
import type { Settings } from "../../core/config/settings.ts";
import type { AgentScore } from "../../core/membership/view/agent-status.ts";
import { describeHealth } from "../../core/membership/view/health.ts";
import { type ProblemId, problemsOf } from "../../core/membership/view/problems.ts";
import { type Measures, NOTHING_MEASURED } from "../../core/placement/measure/measures.ts";
import { describeBytes } from "../../core/placement/score.ts";
import { voteObstacles } from "../../core/placement/score-note.ts";
import { listProblems } from "../../services/reports.ts";
import type { StatusResponse } from "../format-status.ts";

/** Pure functions that turn the measurements of `trivet doctor` into findings. */

export interface Finding {
  /** `skipped` means that the check could not run or does not apply to this box. */
  readonly result: "ok" | "problem" | "skipped";
  /** The message for the user. A problem's message includes the remedy, and a skipped check's message includes the reason. */
  readonly text: string;
  /** The kind of problem. If a check omits it, `runChecks` fills in the id of that check. */
  readonly id?: ProblemId;
}

export const ok = (text: string): Finding => ({ result: "ok", text });
export const problem = (text: string): Finding => ({ result: "problem", text });
export const skipped = (text: string): Finding => ({ result: "skipped", text });

/** One finding for each problem, or `otherwise` if there is none. */
export function problemsOr(problems: readonly string[], otherwise: Finding): Finding[] {
  return problems.length > 0 ? problems.map(problem) : [otherwise];
}

/** Steps of the setup that may wait. A single box works without a cluster key, for example. */
const NO_FAULTS: readonly ProblemId[] = ["a-node-has-no-cluster-key", "kubernetes-needs-a-setup-step"];

/** Returns one finding for each problem that `trivet status` reports. */
export function diagnoseCluster(status: StatusResponse): Finding[] {
  const { cluster, members, kubernetes } = status;
  // `cluster.problems` lists unreachable voters but not unreachable learners.
  const lost = members.filter(({ reachable, role }) => !reachable && role === "learner");
  const problems = [
    ...problemsOf(
      "the-cluster-is-not-ready",
      cluster.health.startsWith("HA: ") ? [] : [`${cluster.health}.`],
    ),
    ...problemsOf(
      "a-node-is-unreachable",
      lost.map(({ name, nodeId }) => `${name || nodeId} is unreachable.`),
    ),
    ...problemsOf(
      "kubernetes-is-not-healthy",
      kubernetes?.isWell === false ? [`Kubernetes: ${kubernetes.health}. Run \`trivet status\`.`] : [],
    ),
    ...listProblems(cluster, status).filter(({ id }) => !NO_FAULTS.includes(id)),
  ];
  if (problems.length === 0) return [ok(describeHealth(cluster))];
  return problems.map(({ id, text }) => ({ ...problem(text), id }));
}

const LIFE_LEFT_PERCENT_MIN = 20;

export function diagnoseDisk(
  path: string,
  disk: Pick<Measures, "fileSystem" | "lifeLeftPercent"> & { readonly freeBytes: number },
  { diskWatermarkBytes }: Pick<Settings, "diskWatermarkBytes">,
): Finding[] {
  const obstacles = voteObstacles(
    { ...NOTHING_MEASURED, ...disk },
    { voter: "auto", diskWatermarkBytes },
    [],
  );
  const problems = obstacles.map(({ text }) => text);
  const isFull = (nth: number): boolean => obstacles[nth]?.code === "disk-nearly-full";
  if (disk.fileSystem === "errors") problems.push("The file system has recorded errors. Run fsck on it.");
  if (disk.lifeLeftPercent !== null && disk.lifeLeftPercent <= LIFE_LEFT_PERCENT_MIN)
    problems.push(`The eMMC has at most ${disk.lifeLeftPercent} % of its life left. Replace it.`);
  return problemsOr(
    problems.map((text) => `${path}: ${text}`),
    ok(`${path} has ${describeBytes(disk.freeBytes)} free.`),
  ).map((finding, nth) => (isFull(nth) ? { ...finding, id: "a-disk-is-full" } : finding));
}

/** The highest acceptable sync latency. Every write waits for a sync, so a slower disk limits a client to under ten writes a second. */
const SYNC_MS_MAX = 100;

/** Checks the disk's sync latency in milliseconds, which is the first figure in the `disk` dimension of the score. */
export function diagnoseSyncLatency(score: AgentScore | null): Finding {
  const [figure] = score?.dimensions.find(({ name }) => name === "disk")?.figures ?? [];
  if (figure?.value == null) return skipped("Disk sync latency has not been measured yet.");
  const text = `Sync latency is ${figure.shown} (p95).`;
  return figure.value > SYNC_MS_MAX ? problem(`${text} Move the data to a faster disk.`) : ok(text);
}

/** The minimum Linux version. kube-proxy refuses to run in nftables mode on an older kernel. */
const [MAJOR_MIN, MINOR_MIN] = [5, 13];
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
export function diagnoseKernel({ release, loaded, index }: Kernel): Finding[] {
  const [major = 0, minor = 0] = release.split(".").map((part) => Number.parseInt(part, 10));
  if (major < MAJOR_MIN || (major === MAJOR_MIN && minor < MINOR_MIN))
    return [problem(`Linux ${release} is too old. Upgrade it to ${MAJOR_MIN}.${MINOR_MIN} or later.`)];
  const missing = MODULES.filter((name) => !loaded.includes(name) && !index?.includes(`/${name}.ko`));
  if (missing.length === 0) return [ok(`Linux ${release} has the modules that Kubernetes needs.`)];
  const names = missing.join(", ");
  return index === null
    ? [skipped(`Cannot tell whether the kernel has ${names}: /lib/modules/${release} has no index.`)]
    : [problem(`Linux ${release} lacks ${names}. Install these modules, or another kernel.`)];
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

export function diagnoseProbes({ url, sent, roundTripsMs, error }: Probes, heartbeatMs: number): Finding[] {
  const medianMs = roundTripsMs.toSorted((a, b) => a - b)[Math.floor(roundTripsMs.length / 2)];
  if (error === "ECONNREFUSED")
    return [problem(`${url} refuses connections. Start the agent or broker there, or open the port.`)];
  if (medianMs === undefined)
    return [problem(`${url} is unreachable (${error ?? "timeout"}). Check address, cables and firewall.`)];
  const lost = sent - roundTripsMs.length;
  const [latency, loss] = [`latency is ${medianMs.toFixed(1)} ms`, `${lost} of ${sent} probes were lost`];
  const problems = [];
  if (lost > LOST_MAX) problems.push(`${url}: ${loss}. Check cables and switch, and avoid Wi-Fi.`);
  if (medianMs > heartbeatMs)
    problems.push(`${url}: ${latency}. Use a faster link, or raise heartbeat-ms and election-timeout-ms.`);
  return problemsOr(problems, ok(`${url}: ${latency}, ${loss}.`));
}

/**
 * Reports each `expected` address that did not answer mDNS. `expected` lists the other boxes on this subnet that have a live agent, and
 * `heard` lists the boxes that answered.
 */
export function diagnoseMulticast(expected: readonly string[], heard: ReadonlySet<string>): Finding[] {
  const advice =
    "Allow UDP port 5353 to 224.0.0.251 in firewalls and switches, or list the boxes in the `peer` setting.";
  return problemsOr(
    expected.filter((host) => !heard.has(host)).map((host) => `${host} does not answer mDNS. ${advice}`),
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
}: Pick<LinkStatus, "url" | "code" | "reason">): Finding {
  const advice =
    code === "unresponsive"
      ? "The broker is frozen or overloaded. Run `trivet doctor` on that box."
      : "Check the cluster key or the broker login.";
  return problem(`${url} is reachable, but the link is down (${reason}). ${advice}`);
}
