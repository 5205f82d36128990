import { createHash } from "node:crypto";
import { groupOf } from "./authority.ts";
import type { RevokedPerson } from "./box-spec.ts";

/**
 * Kubernetes cannot revoke a certificate, and a box may have no clock to tell which certificates are older than a revocation. So a
 * kubeconfig's certificate carries a stamp: a digest of the revocations that concerned it when it was made. It is valid only while that
 * digest stays the same. The stamp is one more group, because an authorizer sees no other part of a certificate.
 *
 * A revocation concerns the kubeconfigs in that person's name. An admin's also concerns every admin kubeconfig, since she could make one
 * under any name. A kubeconfig that no revocation concerns has no stamp, and neither has one from a release before stamps.
 */
const PREFIX = "trivet:stamp:";

/** Returns the groups for a new kubeconfig of `user`. */
export function stampedGroups(
  user: string,
  role: string,
  revoked: readonly RevokedPerson[],
): readonly string[] {
  const groups = [groupOf(role)];
  const stamp = currentStamp(user, groups, revoked);
  return stamp === undefined ? groups : [...groups, stamp];
}

/** True if a revocation has ended the kubeconfig with this user and these groups. */
export function isStale(user: string, groups: readonly string[], revoked: readonly RevokedPerson[]): boolean {
  return groups.find((group) => group.startsWith(PREFIX)) !== currentStamp(user, groups, revoked);
}

function currentStamp(
  user: string,
  groups: readonly string[],
  revoked: readonly RevokedPerson[],
): string | undefined {
  const hasAdminRole = groups.includes(groupOf("admin"));
  const concerning = revoked.filter(
    ({ name, isAdmin }) => name.toLowerCase() === user.toLowerCase() || (isAdmin && hasAdminRole),
  );
  if (concerning.length === 0) return undefined;
  const grants = [...new Set(concerning.map(({ grant }) => grant))].sort();
  return PREFIX + createHash("sha256").update(grants.join()).digest("hex").slice(0, 16);
}
