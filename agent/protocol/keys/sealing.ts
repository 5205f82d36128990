import type { KeyObject } from "node:crypto";
import { publicKeyOf } from "../../platform/crypto/identity-key.ts";
import { decryptWith, encryptFor } from "../../platform/crypto/wrapped-key.ts";
import { idOfKey, parseSigningKey } from "./signature.ts";

/**
 * All sites of a fleet have the private half of its sealing key, so a secret is sealed once, also for sites that are enrolled later. A
 * sealed text is bound to its app. A team that copies another app's text into its own release therefore gets nothing.
 */

/** Stands in for an app's name when the registry's login is sealed. No app can have this name. */
export const REGISTRY_LOGIN = "(registry)";
const KEY_ID_LENGTH = 8;

interface Scope {
  readonly fleet: string;
  readonly app: string;
}

/** Returns `KEY-ID:BASE64`. `key` is the sealing key, or the key of the only site that may read the text. */
export function seal(plain: string, key: KeyObject, { fleet, app }: Scope): string {
  const encrypted = encryptFor(publicKeyOf(key), ["app value", fleet, app], Buffer.from(plain));
  return `${prefixOf(key)}${encrypted.toString("base64url")}`;
}

/** Returns null if the text was sealed for another app, or with none of the `keys`. */
export function unseal(sealed: string, keys: readonly KeyObject[], { fleet, app }: Scope): string | null {
  const key = keys.find((each) => sealed.startsWith(prefixOf(each)));
  const encrypted = Buffer.from(sealed.slice(KEY_ID_LENGTH + 1), "base64url");
  return (key && decryptWith(key, ["app value", fleet, app], encrypted)?.toString()) ?? null;
}

/** The beginning of each text that is sealed with this key. */
export function prefixOf(key: KeyObject): string {
  return `${idOfKey(key).slice(0, KEY_ID_LENGTH)}:`;
}

/** Parses the present sealing key and all earlier ones, which running releases may still need. Throws `refused`. */
export function parseSealingKeys(pems: string): readonly KeyObject[] {
  return (pems.match(/-----BEGIN [^-]+-----[^-]+-----END [^-]+-----/g) ?? []).map((pem) =>
    parseSigningKey(pem, "The sealing key"),
  );
}

interface Site {
  readonly fleet: string;
  readonly site: string;
  readonly identity: KeyObject;
}

/** Encrypts the sealing keys for one site. The message needs no signature, since the site takes it only if it has the catalog's key. */
export function wrapSealingKeys(pems: string, { fleet, site, identity }: Site): Buffer {
  return encryptFor(publicKeyOf(identity), ["sealing keys", fleet, site], Buffer.from(pems));
}

/** Returns no keys if the message is for another site. Throws `refused` if it has a malformed key. */
export function unwrapSealingKeys(
  wrapped: Uint8Array,
  { fleet, site, identity }: Site,
): readonly KeyObject[] {
  return parseSealingKeys(decryptWith(identity, ["sealing keys", fleet, site], wrapped)?.toString() ?? "");
}
