import { createHash } from "node:crypto";
import { type AccessTokens, ROLES } from "../../core/security/access-tokens.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { ignore, type KubeClient, type Manifest } from "../kubernetes/node/kube-client.ts";

/**
 * A workload that refers to a Secret `trivet-access-ROLE` gets that Secret, with an access token under the key `token`. The workloads of a
 * namespace share it. The token lives as long as the Secret, and is replaced only if it has been revoked or the Secret has been lost.
 */

/** An admin can take over the site, whereas a workload should be able to do no more than a program on a box. */
const WORKLOAD_ROLES = ROLES.filter((role) => role !== "admin");
const REFERENCE = new RegExp(`"trivet-access-(${ROLES.join("|")})"`, "g");
const SECRET_PATH = /^\/api\/v1\/namespaces\/([^/]+)\/secrets\/trivet-access-(\w+)$/;
const TOKEN_PREFIX = "workload.";
/** A token's name may have 63 characters, and so may a namespace. */
const NAMESPACE_LENGTH_MAX = 40;

export type WorkloadAccess = Pick<AccessTokens, "known" | "isCurrent" | "replace" | "revoke">;

/** Returns the access Secrets that the objects refer to, without their tokens. Throws `workload-failed` for the role `admin`. */
export function accessSecrets(objects: readonly Manifest[]): readonly Manifest[] {
  const secrets = new Map<string, Manifest>();
  for (const object of objects)
    for (const [, role] of JSON.stringify(object).matchAll(REFERENCE)) {
      const [name, { namespace = "default" }] = [`trivet-access-${role}`, object.metadata];
      if (role === "admin")
        throw new TrivetError(
          "workload-failed",
          `${object.kind} ${object.metadata.name} refers to ${name}, but a workload's role must be one of ${WORKLOAD_ROLES.join(", ")}`,
        );
      secrets.set(`${namespace}/${name}`, {
        apiVersion: "v1",
        kind: "Secret",
        metadata: { name, namespace },
      });
    }
  return [...secrets.values()];
}

/** Returns the names of the workloads' tokens, as far as this node knows them. */
export function listWorkloadTokens(access: WorkloadAccess): readonly string[] {
  return access.known.filter((name) => name.startsWith(TOKEN_PREFIX));
}

/**
 * Returns `object` with a valid token if `path` is the API path of an access Secret, and otherwise unchanged. Apply the result before the
 * next call, or that call would replace the token.
 */
export async function withToken(
  { client, access }: { readonly client: KubeClient; readonly access: WorkloadAccess },
  path: string,
  object: Manifest,
): Promise<Manifest> {
  const wanted = tokenAt(path);
  if (wanted === null) return object;
  const present = await client.get<{ data?: { token?: string } }>(path);
  const old = Buffer.from(present?.data?.token ?? "", "base64").toString();
  const token = (await access.isCurrent(wanted, old)) ? old : await access.replace(wanted);
  return { ...object, data: { token: Buffer.from(token).toString("base64") } };
}

/** Revokes the token if `path` is the API path of an access Secret. */
export async function revokeToken(access: WorkloadAccess, path: string): Promise<void> {
  const token = tokenAt(path);
  if (token !== null) await access.revoke(token.name).catch(ignore("unknown-token"));
}

function tokenAt(path: string) {
  const [, namespace = "", word] = SECRET_PATH.exec(path) ?? [];
  const role = WORKLOAD_ROLES.find((each) => each === word);
  if (role === undefined) return null;
  const hash = createHash("sha256").update(namespace).digest("hex");
  const short =
    namespace.length > NAMESPACE_LENGTH_MAX ? `_${hash.slice(0, NAMESPACE_LENGTH_MAX)}` : namespace;
  return { name: `${TOKEN_PREFIX}${short}.${role}`, role };
}
