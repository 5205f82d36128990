import type { Logger } from "../../platform/logger.ts";
import type { AccessTokens, StoredAccess } from "./access-tokens.ts";

/**
 * Of the access tokens, a card's datastore has only hashes. But its Kubernetes Secrets and its files have the tokens of the site's programs.
 */

/** An app gets a new token within half a minute. This bounds the life of the old one if Kubernetes is down. */
const APP_GRACE_MS = 600_000;

/**
 * Revokes the admins' tokens, except for the one named `spared`, and resolves with their names. One of them would fetch the next cluster
 * key, so call this before the key changes.
 */
export async function revokeAdminTokens(
  access: Pick<AccessTokens, "list" | "revoke">,
  logger: Logger,
  { who, spared }: { readonly who: string; readonly spared: string | undefined },
): Promise<readonly string[]> {
  const admins = (await access.list()).filter(({ name, role }) => role === "admin" && name !== spared);
  for (const { name } of admins) {
    await access.revoke(name);
    logger.log("audit", "Audit: token revoked.", { who, name });
  }
  return admins.map(({ name }) => name);
}

/**
 * Lets the apps' tokens expire, which makes the site replace them (see `AccessTokens.isCurrent`). Revoking them would stop the sales until
 * then. Resolves with the names of the other tokens, which only their users can replace.
 */
export async function retireAppTokens(
  access: Pick<AccessTokens, "list" | "amend">,
  wallMs: number,
): Promise<readonly string[]> {
  const tokens = await access.list();
  for (const token of tokens.filter(isOfApp))
    await access.amend(token, { expiresMs: Math.min(token.expiresMs ?? Infinity, wallMs + APP_GRACE_MS) });
  return tokens.filter((token) => !isOfApp(token)).map(({ name }) => name);
}

/** An app's token that has expired must go, because a box with 0.1.0 replaces only one that is missing. */
export async function deleteExpiredAppTokens(
  access: Pick<AccessTokens, "expired" | "revoke">,
): Promise<void> {
  for (const { name } of access.expired.filter(isOfApp)) await access.revoke(name);
}

function isOfApp({ name, maker }: StoredAccess): boolean {
  return name.startsWith("app.") && maker === undefined;
}
