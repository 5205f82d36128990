import type { KeyObject } from "node:crypto";
import { publicKeyOf } from "../platform/identity-key.ts";
import { openWith, sealFor } from "../security/keys/wrapped-key.ts";
import { isJsonObject, isSealedValue, refused } from "./document/fleet-document.ts";

interface SiteKey {
  readonly fleet: string;
  readonly site: string;
  /** The site's key. Sealing needs only the public key, and opening needs the private key. */
  readonly identity: KeyObject;
}

const purposeOf = ({ fleet, site }: SiteKey): readonly string[] => ["sealed value", fleet, site];

/** Encrypts a text so that only this site can read it. The result can be used anywhere in a document's `apps`. */
export function sealValue(text: string, to: SiteKey): { readonly sealed: string } {
  const packet = sealFor(publicKeyOf(to.identity), purposeOf(to), Buffer.from(text));
  if (packet === null) throw refused([`the key of site ${to.site} cannot be used for encryption`]);
  return { sealed: packet.toString("base64") };
}

/** Returns the JSON with every sealed value decrypted. Throws `document-refused` if a value was sealed for another site. */
export function openSealedValues(value: unknown, own: SiteKey): unknown {
  if (Array.isArray(value)) return value.map((item) => openSealedValues(item, own));
  if (!isJsonObject(value)) return value;
  if (isSealedValue(value)) {
    const text = openWith(own.identity, purposeOf(own), Buffer.from(value.sealed, "base64"));
    if (text !== null) return text.toString();
    throw refused([`a \`sealed\` value cannot be decrypted with the key of site ${own.site}`]);
  }
  return Object.fromEntries(
    Object.entries(value).map(([name, member]) => [name, openSealedValues(member, own)]),
  );
}
