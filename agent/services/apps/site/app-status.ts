import { createProblem, type Problem } from "../../../core/status/problems.ts";
import { type PlainAppReport, REASON_LENGTH_MAX } from "../../../protocol/apps/app-report.ts";
import { type AppState, isSameRevision, type SiteApp, type Trouble } from "./app-state.ts";

type Summary = Pick<
  PlainAppReport,
  "wanted" | "running" | "failing" | "lastFailure" | "state" | "reason" | "evidence" | "isExcused"
>;

/** Says how far the site has got with an app. `obstacle` is why a box cannot fetch the wanted release, or null. */
export function summarize({ wanted, state }: SiteApp, obstacle: string | null): Summary {
  const { good, trouble, failure, wait, objects, incident } = state;
  const running = good?.release.number ?? null;
  const failing = findFailing(state);
  const lastFailure = incident && {
    atMs: incident.atMs,
    release: incident.release,
    reason: incident.reason.slice(0, REASON_LENGTH_MAX),
  };
  const numbers = {
    wanted: wanted?.release.number ?? null,
    running,
    ...(failing && { failing }),
    ...(lastFailure && { lastFailure }),
  };
  const because = (kind: Summary["state"], { reason, evidence, isExcused }: Trouble): Summary => ({
    ...numbers,
    state: kind,
    reason: reason.slice(0, REASON_LENGTH_MAX),
    ...(evidence && { evidence }),
    ...(isExcused && { isExcused }),
  });
  const busy: Summary = state.obstacle
    ? because("waiting", state.obstacle)
    : { ...numbers, state: "installing" };
  if (wanted === null) return good === null && objects.length === 0 ? { ...numbers, state: "absent" } : busy;
  if (isSameRevision(good, wanted)) {
    if (state.begun !== null) return busy;
    return trouble ? because("unhealthy", trouble) : { ...numbers, state: "ready" };
  }
  if (failure && isSameRevision(failure.revision, wanted)) return because("failed", failure);
  const reason = wait && isSameRevision(wait.revision, wanted) ? wait.reason : obstacle;
  return reason === null ? busy : because("waiting", { reason });
}

/** See `AppReport.failing`. */
function findFailing({ good, trouble, failure, incident }: AppState): number | undefined {
  const last = Math.max(failure?.revision.release.number ?? 0, incident?.release ?? 0);
  if (last > (good?.release.number ?? 0)) return last;
  return trouble ? good?.release.number : undefined;
}

/** The running release's health is a problem whatever becomes of the next one. */
export function findProblems(
  { name, state: { trouble } }: SiteApp,
  { state, wanted, reason }: Summary,
): readonly Problem[] {
  const subject = `app ${name}`;
  return [
    trouble && createProblem("an-app-is-failing", subject, `${name} is unhealthy: ${trouble.reason}`),
    state === "failed" &&
      createProblem("a-release-has-failed", subject, `Release ${wanted} of ${name} has failed: ${reason}`),
    state === "waiting" &&
      createProblem(
        "a-release-is-waiting",
        subject,
        `${wanted === null ? "The removal" : `Release ${wanted}`} of ${name} waits: ${reason}`,
      ),
  ].flatMap((problem) => problem || []);
}
