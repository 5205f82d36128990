import type { MemberStatus } from "../../agent/core/status/agent-status.ts";

/** True if no membership change is in progress. */
export function areSettled(members: readonly Pick<MemberStatus, "role">[]): boolean {
  return members.every(({ role }) => role === "voter" || role === "learner");
}
