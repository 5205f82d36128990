import { EVIDENCE_LENGTH_MAX, REASON_LENGTH_MAX } from "../../../protocol/apps/app-report.ts";
import type { Diagnosis, Revision } from "./app-record.ts";

type Kind =
  // The good revision has gone wrong since it became ready.
  | { readonly type: "Unhealthy" }
  // The site has given up on this revision.
  | { readonly type: "Stalled"; readonly revision: Revision }
  // This revision cannot be installed yet.
  | { readonly type: "Waiting"; readonly revision: Revision }
  // An error has kept the site from changing the app for a while.
  | { readonly type: "Retrying" }
  // The last crash, `Unhealthy` or `Stalled`, which stays when that is over. `atMs` is a Unix time just after it began.
  | { readonly type: "LastFailure"; readonly release: number; readonly atMs: number };

/**
 * Something that is wrong with an app at a site, as in the status of a Kubernetes or Flux object. An app has at most one of each type, and
 * a healthy app that has never failed has none.
 */
export type Condition = Kind & Diagnosis;
export type ConditionType = Condition["type"];
type ConditionOf<Type extends ConditionType> = Extract<Condition, { type: Type }>;

export function findCondition<Type extends ConditionType>(
  { conditions }: { readonly conditions: readonly Condition[] },
  type: Type,
): ConditionOf<Type> | undefined {
  return conditions.find((each): each is ConditionOf<Type> => each.type === type);
}

/** Describes a `release-failed` error, whose `cause` is the evidence, within the limits of a report. */
export function diagnose({ message, cause }: Error, prefix = ""): Diagnosis {
  const reason = `${prefix}${message}`.slice(0, REASON_LENGTH_MAX);
  return typeof cause === "string" ? { reason, evidence: cause.slice(0, EVIDENCE_LENGTH_MAX) } : { reason };
}
