import type { ProblemId } from "../../core/status/problem-kinds.ts";
import { createProblem, type Problem } from "../../core/status/problems.ts";

/** The problems that say how far a site has got with its documents and updates, each with the word that its text uses. */
const WORDS = {
  "a-document-is-refused": "refused",
  "a-document-is-partly-ignored": "partly ignored",
  "a-signing-key-is-revoked": "revoked",
  "a-change-has-failed": "failed",
  "a-change-is-incomplete": "waiting",
  "a-box-overrides-the-fleet": "overridden",
  "an-update-is-running": "updating",
  "an-update-is-pending": "pending",
  "an-update-is-stuck": "stuck",
  "the-update-channel-has-expired": "expired",
  "an-app-is-unhealthy": "failed",
  "an-app-has-not-confirmed": "not confirmed",
  "head-office-is-unreachable": "cannot reach",
} as const satisfies Partial<Record<ProblemId, string>>;
export type ChangeProblemId = keyof typeof WORDS;

/** The length is limited because each box announces these problems to all others, and a reason may quote a program's output. */
const REASON_LENGTH_MAX = 400;

/** Returns a problem with a text such as `software/till on till-3 failed: REASON`. Pass `node` if it concerns only one box. */
export function changeProblem(id: ChangeProblemId, subject: string, reason: string, node?: string): Problem {
  const what =
    id === "head-office-is-unreachable"
      ? `${node ?? "The site"} ${WORDS[id]} head office's ${subject}`
      : `${subject}${node ? ` on ${node}` : ""} ${WORDS[id]}`;
  return createProblem(id, subject, `${what}: ${reason.slice(0, REASON_LENGTH_MAX)}`);
}

type HasId = Pick<Problem, "id">;

export function isAboutChange({ id }: HasId): boolean {
  return Object.hasOwn(WORDS, id);
}

/** True if the problem makes a site `failed`. */
export function isFailure({ id }: HasId): boolean {
  return id === "a-change-has-failed" || id === "an-app-is-unhealthy";
}

/** True if the problem makes a site `waiting`. */
export function isWait({ id }: HasId): boolean {
  return id === "an-update-is-pending" || id === "an-update-is-stuck";
}

/** True if the problem makes a site `incomplete`. Nothing has failed, but part of a document needs a restart, an upgrade or a new broker. */
export function isGap({ id }: HasId): boolean {
  return id === "a-change-is-incomplete" || id === "a-document-is-partly-ignored";
}
