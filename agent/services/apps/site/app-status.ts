import { createProblem, type Problem } from "../../../core/status/problems.ts";
import { type PlainAppReport, REASON_LENGTH_MAX } from "../../../protocol/apps/app-report.ts";
import type { Diagnosis } from "./app-record.ts";
import { type AppState, isSameRevision, type SiteApp } from "./app-state.ts";
import { findCondition } from "./conditions.ts";

type Summary = Pick<
  PlainAppReport,
  "wanted" | "running" | "failing" | "lastFailure" | "state" | "reason" | "evidence" | "isExcused"
>;

/** Says how far the site has got with an app. `downloadError` is why a box cannot fetch the wanted release, or null. */
export function summarize({ wanted, state }: SiteApp, downloadError: string | null): Summary {
  const { good, objects } = state;
  const running = good?.release.number ?? null;
  const failing = findFailing(state);
  const last = findCondition(state, "LastFailure");
  const lastFailure = last && {
    atMs: last.atMs,
    release: last.release,
    reason: last.reason.slice(0, REASON_LENGTH_MAX),
  };
  const numbers = {
    wanted: wanted?.release.number ?? null,
    running,
    ...(failing && { failing }),
    ...(lastFailure && { lastFailure }),
  };
  const because = (kind: Summary["state"], { reason, evidence, isExcused }: Diagnosis): Summary => ({
    ...numbers,
    state: kind,
    reason: reason.slice(0, REASON_LENGTH_MAX),
    ...(evidence && { evidence }),
    ...(isExcused && { isExcused }),
  });
  const retrying = findCondition(state, "Retrying");
  const busy: Summary = retrying ? because("waiting", retrying) : { ...numbers, state: "installing" };
  if (wanted === null) return good === null && objects.length === 0 ? { ...numbers, state: "absent" } : busy;
  if (isSameRevision(good, wanted)) {
    if (state.begun !== null) return busy;
    const unhealthy = findCondition(state, "Unhealthy");
    return unhealthy ? because("unhealthy", unhealthy) : { ...numbers, state: "ready" };
  }
  const stalled = findCondition(state, "Stalled");
  if (stalled && isSameRevision(stalled.revision, wanted)) return because("failed", stalled);
  const waiting = findCondition(state, "Waiting");
  const reason = waiting && isSameRevision(waiting.revision, wanted) ? waiting.reason : downloadError;
  return reason === null ? busy : because("waiting", { reason });
}

/** See `AppReport.failing`. */
function findFailing(state: AppState): number | undefined {
  const running = state.good?.release.number;
  const stalled = findCondition(state, "Stalled")?.revision.release.number ?? 0;
  const last = Math.max(stalled, findCondition(state, "LastFailure")?.release ?? 0);
  if (last > (running ?? 0)) return last;
  return findCondition(state, "Unhealthy") ? running : undefined;
}

/** The running release's health is a problem whatever becomes of the next one. */
export function findProblems(app: SiteApp, { state, wanted, reason }: Summary): readonly Problem[] {
  const { name } = app;
  const unhealthy = findCondition(app.state, "Unhealthy");
  const subject = `app ${name}`;
  return [
    unhealthy && createProblem("an-app-is-failing", subject, `${name} is unhealthy: ${unhealthy.reason}`),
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
