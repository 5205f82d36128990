import { parseJsonObject } from "../platform/text.ts";
import type { ObjectsService } from "../replica/objects-service.ts";
import { KEY_RECORD_BODY } from "../security/keys/key-record.ts";

type ObjectWrite = Parameters<ObjectsService["write"]>[0][number];

/** They hold what lets others in, if only as hashes, and as keys that are wrapped for one node each; and who the site is for its fleet. */
const SECRET_KINDS = ["access", "cluster", "fleet", "token"] as const;

/** The cluster makes these again if they are lost. */
const ROUTINE_KINDS: readonly string[] = [
  "node",
  "fleet-app",
  "kubernetes",
  "kubernetes-images",
  "failover",
  "time-zone",
];

/** Objects of these kinds are the cluster's own: it writes them itself, and clients only read them. */
const OWN_KINDS = [...SECRET_KINDS, ...ROUTINE_KINDS] as const;

export function isOwnKind(kind: string): boolean {
  return OWN_KINDS.some((own) => own === kind);
}

/** True for those of them that only admins may read. */
export function isSecretKind(kind: string): boolean {
  return SECRET_KINDS.some((secret) => secret === kind);
}

/** True for a write to the cluster's own objects, whoever has asked for it. */
export function isToOwnKind(write: ObjectWrite): boolean {
  return write.kind !== "compact" && isOwnKind(write.key.kind);
}

/**
 * True for what a cluster writes without being asked. A cluster with nothing else holds nothing. An access token, a join token, and the order
 * to replace the cluster key are an operator's work, which must not be lost. So is a site's enrolment, unless its box has that in a file; the
 * documents come back from the broker.
 */
export function isOwnWork(write: ObjectWrite): boolean {
  if (write.kind === "compact") return false;
  if (ROUTINE_KINDS.includes(write.key.kind)) return true;
  if (write.key.kind === "fleet")
    return write.key.name !== "enrolment" || (write.kind === "put" && isFromFile(write.body));
  if (write.key.kind !== "cluster") return false;
  return write.kind !== "put" || KEY_RECORD_BODY.tryDecode(write.body)?.isDue !== true;
}

function isFromFile(enrolment: Uint8Array): boolean {
  return parseJsonObject(enrolment)?.["isFromFile"] === true;
}
