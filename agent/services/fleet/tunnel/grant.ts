import type { KeyObject } from "node:crypto";
import { ROLES, type TokenRole } from "../../../core/security/access-tokens.ts";
import { type Codec, list, literal, nullable, object, text, uint, where } from "../../../platform/codec.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { openJson, signJson } from "../signature.ts";

/** Lets one person open tunnels. The grant key signs it, and it is useless without that person's private key. */
export interface Grant {
  /** A random id, by which the grant is revoked. */
  readonly id: string;
  readonly fleet: string;
  /** The person's name, for the audit log. */
  readonly name: string;
  /** The id of the person's key; see `idOfKey`. */
  readonly keyId: string;
  readonly role: TokenRole;
  /** Null for all sites. */
  readonly sites: readonly string[] | null;
  /** Unix times in milliseconds. */
  readonly signedMs: number;
  readonly expiresMs: number;
}

/** The grants that the fleet's key has revoked. It is retained on the broker. Sites keep an id even if a later list lacks it. */
export interface RevocationList {
  readonly fleet: string;
  readonly signedMs: number;
  readonly grants: readonly string[];
}

export const GRANT_ID_BYTES = 8;
export const GRANT_ID = where(text, "a grant's id", (id) => /^[0-9a-f]{16}$/.test(id));
/** A time that `Date` can format. */
export const TIME = where(uint, "a time", (ms) => ms < Date.UTC(10_000, 0));

const GRANT = object<Grant>({
  id: GRANT_ID,
  fleet: text,
  name: text,
  keyId: text,
  role: literal(ROLES),
  sites: nullable(list(text)),
  signedMs: TIME,
  expiresMs: TIME,
});
const REVOCATION_LIST = object<RevocationList>({ fleet: text, signedMs: TIME, grants: list(GRANT_ID) });

export function signGrant(grant: Grant, grantKey: KeyObject): string {
  return signJson("grant", grant, [grantKey]).toString();
}

/** Verifies the signature, but not the grant's validity. Throws `grant-untrusted` or `malformed-message`. */
export function openGrant(signed: string, grantKey: KeyObject): Grant {
  return open("grant", GRANT, Buffer.from(signed), [grantKey]).content;
}

export function signRevocations(revocations: RevocationList, fleetKey: KeyObject): Buffer {
  return signJson("revocations", revocations, [fleetKey]);
}

/** Returns the list and the id of its signer. Throws `revocations-untrusted` or `malformed-message`. */
export function openRevocations(signed: Uint8Array, fleetKeys: readonly KeyObject[]) {
  return open("revocations", REVOCATION_LIST, signed, fleetKeys);
}

function open<T>(
  what: "grant" | "revocations",
  codec: Codec<T>,
  signed: Uint8Array,
  keys: readonly KeyObject[],
) {
  const malformed = (fault: string) => new TrivetError("malformed-message", `Invalid ${what}: ${fault}.`);
  const { content, keyId } = openJson(what, signed, keys, malformed);
  return { content: codec.read(content), keyId };
}
