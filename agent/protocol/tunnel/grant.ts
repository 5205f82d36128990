import type { KeyObject } from "node:crypto";
import * as v from "valibot";
import { integer, object, type Parsed, parse, text } from "../../core/config/schema.ts";
import { ROLES } from "../../core/security/access-tokens.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { openJson, parseSignedJson, signJson, verifySigned } from "../keys/signature.ts";
import { isKept, type Trust } from "../keys/succession.ts";

export const GRANT_ID_BYTES = 8;
export const GRANT_ID = text("16 hex digits", /^[0-9a-f]{16}$/);
/** A Unix time in milliseconds that `Date` can format. */
export const TIME = integer(0, Date.UTC(10_000, 0) - 1);

/** Lets one person open tunnels. The grant key signs it, and it is useless without that person's private key. */
const GRANT = object({
  /** A random id, by which the grant is revoked. */
  id: GRANT_ID,
  fleet: v.string(),
  /** The person's name, for the audit log. */
  name: v.string(),
  /** The id of the person's key; see `idOfKey`. */
  keyId: v.string(),
  role: v.picklist(ROLES),
  /** Null for all sites. */
  sites: v.nullable(v.array(v.string())),
  signedMs: TIME,
  expiresMs: TIME,
});
export type Grant = Parsed<typeof GRANT>;

/** The holder of a revoked grant. `adminAt` has the sites at which the grant was an admin's, and is null for all sites. */
const LISTED_PERSON = object({ grant: GRANT_ID, name: v.string(), adminAt: v.nullable(v.array(v.string())) });
export type ListedPerson = Parsed<typeof LISTED_PERSON>;

/** The grants that the fleet's key has revoked. It is retained on the broker. Sites keep an entry even if a later list lacks it. */
const REVOCATION_LIST = object({
  fleet: v.string(),
  signedMs: TIME,
  grants: v.array(GRANT_ID),
  /** The sites end these people's kubeconfigs. A kubeconfig may outlast a grant, so an entry stays when its grant expires. */
  people: v.optional(v.array(LISTED_PERSON)),
});
export type RevocationList = Parsed<typeof REVOCATION_LIST>;

/** The holder of a revoked grant, as one site knows her. */
export const REVOKED_PERSON = object({ grant: GRANT_ID, name: v.string(), isAdmin: v.boolean() });
export type RevokedPerson = Parsed<typeof REVOKED_PERSON>;

export function peopleAt(site: string, { people = [] }: RevocationList): readonly RevokedPerson[] {
  return people.map(({ grant, name, adminAt }) => ({
    grant,
    name,
    isAdmin: adminAt?.includes(site) ?? true,
  }));
}

export function signGrant(grant: Grant, grantKey: KeyObject): string {
  return signJson("grant", grant, [grantKey]).toString();
}

/** Verifies the signature, unless the grant is in `kept`, but not the grant's validity. Throws `untrusted` or `malformed-message`. */
export function openGrant(text: string, grantKey: KeyObject, kept: Trust["kept"] = []): Grant {
  const { content, signed, signatures } = parseSignedJson(Buffer.from(text), malformed("grant"));
  if (!isKept(signed, kept)) verifySigned("grant", signed, signatures, [grantKey]);
  return parse(GRANT, content, malformed("grant"));
}

export function signRevocations(revocations: RevocationList, fleetKey: KeyObject): Buffer {
  return signJson("revocations", revocations, [fleetKey]);
}

/** Returns the list and the id of its signer. Throws `untrusted` or `malformed-message`. */
export function openRevocations(signed: Uint8Array, fleetKeys: readonly KeyObject[]) {
  const { content, keyId } = openJson("revocations", signed, fleetKeys, malformed("revocations"));
  return { content: parse(REVOCATION_LIST, content, malformed("revocations")), keyId };
}

function malformed(what: string): (fault: string) => TrivetError {
  return (fault) => new TrivetError("malformed-message", `Invalid ${what}: ${fault}.`);
}
