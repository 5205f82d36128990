import { isLoopbackHost } from "../../core/config/setting-kind.ts";
import { withoutBrackets } from "../../platform/text/text.ts";
import { messageOf } from "../../platform/trivet-error.ts";

/** `pg` takes these for `verify-full` too, but warns that its next version will stop verifying them. */
const VERIFIED_MODES = ["allow", "prefer", "require", "verify-ca"];

/**
 * Returns the connection string for a URL. It requires TLS with a verified certificate, unless the server is on this machine or the URL
 * itself has chosen otherwise. `PGSSLMODE` cannot weaken that, because a variable that was set for another program is no such choice.
 */
export function requireTls(url: URL): string {
  const secured = new URL(url);
  const { searchParams: parameters } = secured;
  // Of a parameter that is repeated, `pg` takes the last value.
  const lastOf = (name: string): string | undefined => parameters.getAll(name).at(-1);
  const host = lastOf("host") || decodeURIComponent(withoutBrackets(url.hostname)) || process.env["PGHOST"];
  const isLocal = !host || host.startsWith("/") || isLoopbackHost(host);
  const mode = lastOf("sslmode");
  const isImplied = mode ? VERIFIED_MODES.includes(mode) && !parameters.has("uselibpqcompat") : !isLocal;
  if (isImplied) parameters.set("sslmode", "verify-full");
  return secured.href;
}

/** Returns the message of an error from `pg`. If TLS has failed, it says what to add to the URL. */
export function describePostgresError(error: unknown): string {
  // If a host has several addresses, Node reports one error for each.
  const message = messageOf(error instanceof AggregateError ? error.errors[0] : error);
  if (message.includes("does not support SSL"))
    return `${message}. To send the data unencrypted, add ?sslmode=disable to the URL`;
  return /self-signed|unable to (?:verify|get)/.test(message)
    ? `${message.split(";")[0]}. To trust a private CA, add ?sslrootcert=FILE to the URL`
    : message;
}
