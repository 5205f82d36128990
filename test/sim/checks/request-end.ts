import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import { ProcessDied } from "../model/sim-process.ts";
import { check } from "./violation.ts";

/** The outcome of a failed request: it had no effect, or its effect is unknown. */
export type RequestEnd = "refused" | "unknown";

/** The agent is stopping or its database has failed. It will exit soon, and the request had no effect. */
const ENDING = ["stopping", "store-failed", "store-damaged", "store-closed"];

const READ_REFUSALS = ["no-leader", "overloaded", "store-busy", "not-serving", "timeout", ...ENDING];

const WRITE_REFUSALS = [
  "no-leader",
  "overloaded",
  "stopping",
  "store-busy",
  "store-damaged",
  "store-stuck",
  "disk-full",
  "session-expired",
];
const DOUBTS = ["timeout", "outcome-unknown"];

const CHANGE_REFUSALS = [
  "not-leader",
  "no-quorum",
  "change-pending",
  "member-retired",
  "no-replica",
  "overloaded",
  "disk-full",
  "store-stuck",
  "stopping",
];

/** Classifies the error of a read. Throws if a caller of `SqlService.query` must never see it. */
export function endOfRead(error: unknown): RequestEnd {
  return endAmong(error, READ_REFUSALS, []);
}

/** Classifies the error of a write. Throws if a caller of `SqlService.execute` must never see it. */
export function endOfWrite(error: unknown): RequestEnd {
  return endAmong(error, WRITE_REFUSALS, DOUBTS);
}

/** Classifies the error of a statement on a `SqlConnection`, which may be a read or a write. */
export function endOfTransaction(error: unknown): RequestEnd {
  const refusals = [...READ_REFUSALS, ...WRITE_REFUSALS, "transaction-aborted", "query-timeout"];
  return endAmong(
    error,
    refusals.filter((code) => !DOUBTS.includes(code)),
    DOUBTS,
  );
}

/** Classifies the error of a membership change. Throws if a caller of `MemberChanges.change` must never see it. */
export function endOfChange(error: unknown): RequestEnd {
  return endAmong(error, CHANGE_REFUSALS, DOUBTS);
}

function endAmong(error: unknown, refusals: readonly string[], doubts: readonly string[]): RequestEnd {
  if (error instanceof ProcessDied) return "unknown";
  if (!isTrivetError(error)) throw error;
  const { code, message } = error;
  const isRefusal = refusals.includes(code);
  check(isRefusal || doubts.includes(code), () => `a client received ${code}: ${message}`);
  return isRefusal ? "refused" : "unknown";
}
