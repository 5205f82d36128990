import { createHash } from "node:crypto";
import { groupOf } from "../../protocol/kubernetes/authority.ts";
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
/** A CEL expression may have 100,000 characters. */
const TABLE_LENGTH_MAX = 90_000;
/** Two stamps, and the punctuation around them and a name. */
const ROW_LENGTH = 70;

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

/** Returns `isStale` as a CEL expression about a SubjectAccessReview. If too many people are revoked for that, it is always true. */
export function describeStaleness(revoked: readonly RevokedPerson[]): string {
  const admin = groupOf("admin");
  const stampsOf = (user: string) => [[], [admin]].map((groups) => currentStamp(user, groups, revoked) ?? "");
  const names = [...new Set(revoked.map(({ name }) => name.toLowerCase()))];
  // Check the size first, because the stamps take quadratic time.
  if (names.reduce((sum, name) => sum + name.length + ROW_LENGTH, 0) > TABLE_LENGTH_MAX) return "true";
  // The empty name stands for all other users. Its row also gives the table a type if nobody is revoked.
  const table = JSON.stringify(Object.fromEntries(["", ...names].map((name) => [name, stampsOf(name)])));
  const row = `${table}[?request.user.lowerAscii()].orValue(${JSON.stringify(stampsOf(""))})`;
  const found = `request.groups.filter(group, group.startsWith('${PREFIX}')).join()`;
  return `${found} != ${row}['${admin}' in request.groups ? 1 : 0]`;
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
