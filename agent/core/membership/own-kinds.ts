import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { KEY_RECORD_BODY } from "../security/keys/key-record.ts";
import type { ObjectWrite } from "../store/data/objects.ts";

/** These object kinds hold credentials (hashed, or encrypted per node), the site's fleet identity, an app's log lines, or URLs that may contain a password. */
const SECRET_KINDS: readonly string[] = [
  "access",
  "app",
  "app-release",
  "cluster",
  "fleet",
  "token",
  "update",
];

/** The cluster recreates objects of these kinds if they are lost. */
const ROUTINE_KINDS: readonly string[] = [
  "node",
  "fleet-app",
  "kubernetes",
  "kubernetes-images",
  "failover",
  "backup",
  "volume",
  "time-zone",
];

export const INTERNAL_KINDS: readonly string[] = [...SECRET_KINDS, ...ROUTINE_KINDS];

/** True if the cluster writes objects of this kind itself. Clients can only read them. */
export function isInternalKind(kind: string): boolean {
  return INTERNAL_KINDS.includes(kind);
}

/** True for the internal kinds that only admins may read. */
export function isSecretKind(kind: string): boolean {
  return SECRET_KINDS.includes(kind);
}

/** True for a write to an internal object, regardless of who requested it. */
export function isInternalWrite(write: ObjectWrite): boolean {
  return write.kind !== "compact" && isInternalKind(write.key.kind);
}

/**
 * True for a write that the cluster makes automatically. A cluster that has only automatic writes is called blank, and may be dissolved.
 * Fleet documents count as automatic, because the broker can supply them again. So does a fleet enrolment that the box has read from a
 * file. Access tokens, join tokens, key rotation requests and other enrolments are not automatic, because the operator would lose them.
 */
export function isAutomaticWrite(write: ObjectWrite): boolean {
  if (write.kind === "compact") return false;
  if (ROUTINE_KINDS.includes(write.key.kind) || ["app", "app-release", "update"].includes(write.key.kind))
    return true;
  if (write.key.kind === "fleet")
    return write.key.name !== "enrolment" || (write.kind === "put" && isFromFile(write.body));
  if (write.key.kind !== "cluster") return false;
  return write.kind !== "put" || KEY_RECORD_BODY.tryDecode(write.body)?.isDue !== true;
}

function isFromFile(enrolment: Uint8Array): boolean {
  return parseJsonObject(enrolment)?.["isFromFile"] === true;
}
