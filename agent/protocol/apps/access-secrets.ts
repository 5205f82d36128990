import { ROLES } from "../../core/security/access-tokens.ts";
import { APP_ROLES, type CatalogEntry } from "./catalog.ts";
import type { Manifest } from "./manifest.ts";

const REFERENCE = new RegExp(`"(trivet-access-(?:${ROLES.join("|")}))"`, "g");

/** Returns the access Secrets that the objects refer to, without their tokens. */
export function accessSecrets(objects: readonly Manifest[], entry: CatalogEntry): readonly Manifest[] {
  const secrets = new Map<string, Manifest>();
  for (const object of objects)
    for (const [, name = ""] of JSON.stringify(object).matchAll(REFERENCE)) {
      const namespace = object.metadata.namespace || entry.namespace;
      secrets.set(`${namespace}/${name}`, {
        apiVersion: "v1",
        kind: "Secret",
        metadata: { name, namespace },
      });
    }
  return [...secrets.values()];
}

/** Says why the app may not have the object, if that is an access Secret with too high a role. Otherwise returns null. */
export function whyDenied({ kind, metadata: { name } }: Manifest, { team }: CatalogEntry): string | null {
  const [, role] = (kind === "Secret" && /^trivet-access-(\w+)$/.exec(name)) || [];
  const rankOf = (wanted: unknown): number => (APP_ROLES as readonly unknown[]).indexOf(wanted);
  if (role === "admin")
    return `it refers to ${name}, but an app's role must be one of ${APP_ROLES.join(", ")}`;
  if (team === undefined || rankOf(role) <= rankOf(team.role)) return null;
  return `it refers to ${name}, which needs a key from trivet app key --role ${role}`;
}
