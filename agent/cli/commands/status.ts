import { setTimeout as delay } from "node:timers/promises";
import { describeHealth } from "../../core/status/health.ts";
import { describeProblem, needsAttention } from "../../core/status/problems.ts";
import { LiveScreen } from "../../platform/text/text-table.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { requestApi } from "../api-client.ts";
import { API_FLAG, type ApiAddress } from "../api-flags.ts";
import { resolveClusterApis } from "../cluster-apis.ts";
import {
  type Command,
  EXIT_CODE,
  JSON_FLAG,
  parseChoice,
  printLines,
  type TopLevel,
  UsageError,
} from "../command.ts";
import { durationFlag } from "../duration-flag.ts";
import { parseStatus } from "../fetch-status.ts";
import { formatStatus, type StatusResponse } from "../format-status.ts";
import { checkCodeOf, forReader, withEntry } from "../troubleshooting.ts";

/** How long to wait for each agent while none has responded. A busy box is slow, but not dead. */
const RESPONSE_TIMEOUT_MS = 5_000;
/** The timeout once any agent has responded. It is short, so that the command finishes within a second even if the first agent hangs. */
const FAILOVER_MS = 800;
const WATCH_EVERY_MS = 1_000;
const TIMEOUT = durationFlag({ name: "timeout", doc: "time limit for --wait", default: "60s", minMs: 0 });

export const statusCommand: TopLevel<Command> = {
  name: "status",
  flags: [
    API_FLAG,
    JSON_FLAG,
    { name: "watch", doc: "refresh every second, until Ctrl-C" },
    {
      name: "check",
      doc: "exit with 3 if the worst problem is a warning, and with 4 if it is critical, which means that writes fail",
    },
    {
      name: "wait",
      placeholder: "GOAL",
      doc: "wait for a goal: leader (one is elected), ha (the cluster can lose any one box), kubernetes (all Kubernetes nodes are ready) or fleet (the site is connected to the fleet's broker)",
    },
    TIMEOUT,
  ],
  examples: {
    "trivet status": "query the local agent",
    "trivet status --wait ha --timeout 60s": "wait for HA in a setup script",
    "trivet status --json | jq .cluster.failuresTolerated": "read one field in a script",
  },
  async run(args) {
    const apis = await resolveClusterApis(args);
    const isJson = args.has("json");
    const goal = parseChoice(args, "wait", ["leader", "ha", "kubernetes", "fleet"]);
    const timeoutMs = TIMEOUT.readMs(args);
    if (goal !== undefined) await waitFor(goal, apis, timeoutMs);
    const draw = (status: StatusResponse): readonly string[] => {
      const problems = status.problems.map((problem) => withEntry(forReader(problem, args.site)));
      return isJson ? [JSON.stringify({ ...status, problems })] : formatStatus({ ...status, problems });
    };
    if (!args.has("watch")) {
      const found = await firstStatus(apis);
      printLines(draw(found));
      return args.has("check")
        ? checkCodeOf(found.problems.map((problem) => forReader(problem, args.site)))
        : EXIT_CODE.done;
    }
    process.once("SIGINT", () => process.exit(EXIT_CODE.done));
    const screen = process.stdout.isTTY && !isJson ? new LiveScreen() : { show: printLines };
    for (; ; await delay(WATCH_EVERY_MS))
      screen.show(
        await firstStatus(apis)
          .then(draw)
          .catch((error: unknown) => [messageOf(error)]),
      );
  },
  async tabulate(args) {
    const flag = ["watch", "check", "wait"].find(args.has);
    if (flag !== undefined) throw new UsageError(`--${flag} needs a single site`);
    const { cluster, raft, problems } = await firstStatus(await resolveClusterApis(args));
    return {
      columns: ["HEALTH", "LEADER", "PROBLEMS"],
      values: [
        [
          cluster.health,
          raft.leader?.name ?? "-",
          problems
            .filter(needsAttention)
            .map(({ text }) => text)
            .join(" "),
        ],
      ],
    };
  },
};

const GOALS = {
  leader: "a leader",
  ha: "HA",
  kubernetes: "Kubernetes",
  fleet: "the fleet's broker",
} as const;
type Goal = keyof typeof GOALS;

function waitFor(goal: Goal, apis: readonly ApiAddress[], timeoutMs: number): Promise<void> {
  return waitUntil(GOALS[goal], timeoutMs, async () => obstacleTo(goal, await firstStatus(apis)));
}

/** Polls until `findObstacle` resolves with null. On timeout, rejects with `command-failed`, quoting the last obstacle or error. */
export async function waitUntil(
  what: string,
  timeoutMs: number,
  findObstacle: () => Promise<string | null>,
): Promise<void> {
  const endMs = performance.now() + timeoutMs;
  for (;;) {
    const obstacle = await findObstacle().catch(messageOf);
    if (obstacle === null) return;
    if (performance.now() >= endMs)
      throw new TrivetError(
        "command-failed",
        `Timed out after ${Math.round(timeoutMs / 1_000)} s waiting for ${what}. ${obstacle}`,
      );
    await delay(Math.min(WATCH_EVERY_MS, Math.max(0, endMs - performance.now())));
  }
}

/** Returns why the goal is not reached, or null if it is. */
function obstacleTo(goal: Goal, status: StatusResponse): string | null {
  const { raft, cluster, kubernetes, fleet, problems } = status;
  if (goal === "kubernetes") {
    if (!kubernetes) return "Kubernetes is disabled on this box.";
    return kubernetes.isWell ? null : describeKubernetes(status);
  }
  if (goal === "fleet") {
    if (!fleet) return "This site is not part of a fleet.";
    const fault = problems.find(
      ({ id, subject }) => id === "head-office-is-unreachable" && subject === "broker",
    );
    return fault ? fault.text : fleet.isLinked ? null : "The site is still connecting.";
  }
  const isReached = raft.leader !== null && cluster.failuresTolerated >= (goal === "ha" ? 1 : 0);
  return isReached ? null : `Status: ${describeHealth(status)}`;
}

/** Returns the state of Kubernetes and its problems as one paragraph, for an error message. */
export function describeKubernetes({ kubernetes, problems }: StatusResponse): string {
  const faults = problems.filter(({ id }) => id === "kubernetes-is-not-healthy");
  return [`${kubernetes?.health}.`, ...faults.map(describeProblem)].join(" ");
}

/** Queries all APIs in parallel. If several respond, returns the status from the one that comes first in `apis`. */
export async function firstStatus(apis: readonly ApiAddress[]): Promise<StatusResponse> {
  const others = new AbortController();
  const request = {
    path: "/status",
    timeoutMs: RESPONSE_TIMEOUT_MS,
    retry: "safe",
    signal: others.signal,
  } as const;
  const responses = apis.map(async (api) => parseStatus(await requestApi([api], request)));
  Promise.all([Promise.any(responses), delay(FAILOVER_MS, null, { ref: false })]).then(
    () => others.abort(),
    () => undefined,
  );
  const reasons: string[] = [];
  for (const result of await Promise.allSettled(responses)) {
    if (result.status === "fulfilled") return result.value;
    reasons.push(messageOf(result.reason));
  }
  throw new Error(reasons.join("\n"));
}
