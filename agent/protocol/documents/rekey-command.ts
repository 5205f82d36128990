import type { KeyObject } from "node:crypto";
import * as v from "valibot";
import { integer, object, type Parsed, parse } from "../../core/config/schema.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { idOfKey, parseSignedJson, type SignedJson, signJson, verifySigned } from "../keys/signature.ts";
import { followSuccessions, isKept, type Trust } from "../keys/succession.ts";

/** What a site was before a theft. A thief can forge the site's reports, so this comes from one that head office had received earlier. */
const THEFT = object({
  /** The Unix time in milliseconds from which the thief may have had the key. */
  sinceMs: integer(0),
  /** The ids of the nodes that stay. A list of those to remove would miss a thief who has joined under a new identity. */
  staying: v.array(v.string()),
  /** See `FleetReport.tokenRevision`. Tokens with a higher revision are revoked. Null if a person has listed the nodes. */
  tokenRevision: v.nullable(integer(0)),
});
export type Theft = Parsed<typeof THEFT>;

const REPLACED_KEY = object({
  keyId: v.string(),
  /** Absent if no box or card was stolen with this key on it. */
  theft: v.exactOptional(THEFT),
});
export type ReplacedKey = Parsed<typeof REPLACED_KEY>;

/**
 * Tells a site to replace its credentials. A thief can read everything that the broker sends to the site, so the command travels on a
 * card, inside the site file that has the new credentials. The grant key signs it. Site files, signatures and the audit log call it `order`.
 */
const REKEY_COMMAND = object({
  /** The id of the site's new key. */
  keyId: v.string(),
  /** The site's earlier keys, oldest first. A card may be prepared after several commands, of which the site has seen only some. */
  replaced: v.array(REPLACED_KEY),
});
export type RekeyCommand = Parsed<typeof REKEY_COMMAND>;

export function signRekeyCommand(command: RekeyCommand, grantKey: KeyObject): string {
  return signJson("order", command, [grantKey]).toString();
}

/** Throws `untrusted` or `malformed-message`. */
export function openRekeyCommand(text: string, grantKey: KeyObject, kept: Trust["kept"] = []): RekeyCommand {
  const { content, signed, signatures } = parseRekeyCommand(text);
  if (!isKept(signed, kept)) verifySigned("order", signed, signatures, [grantKey]);
  return parse(REKEY_COMMAND, content, malformed);
}

/** Verifies nothing. Throws `malformed-message`. */
export function parseRekeyCommand(text: string): SignedJson {
  return parseSignedJson(Buffer.from(text), malformed);
}

function malformed(fault: string): TrivetError {
  return new TrivetError("malformed-message", `Invalid order: ${fault}.`);
}

interface Credentials {
  readonly identity: KeyObject;
  readonly grantKey?: KeyObject;
  readonly successions?: readonly string[];
  readonly keptGrants?: Trust["kept"];
  /** The signed `RekeyCommand`. */
  readonly order?: string;
}

/**
 * Returns the thefts that a site must undo before it replaces its `present` credentials with `next`, or null if `next` has no command to
 * replace them. Throws as `openRekeyCommand` does.
 */
export function findThefts(present: Credentials, next: Credentials): readonly Theft[] | null {
  if (next.order === undefined || present.grantKey === undefined || next.identity.equals(present.identity))
    return null;
  // The broker no longer lets this site in, so it may not have heard that the grant key was replaced.
  const [grantKey = present.grantKey] = followSuccessions([present.grantKey], next.successions ?? []).keys;
  // Or it has heard of a replacement that was made after the command.
  const { keyId, replaced } = openRekeyCommand(next.order, grantKey, present.keptGrants);
  const nth = replaced.findIndex((each) => each.keyId === idOfKey(present.identity));
  return nth >= 0 && keyId === idOfKey(next.identity)
    ? replaced.slice(nth).flatMap(({ theft }) => theft ?? [])
    : null;
}

/** A later list may come from a forged report, so a node must be on all of them. Only a list that a person has made overrides earlier ones. */
export function isStaying(nodeId: string, thefts: readonly Theft[]): boolean {
  const byHand = thefts.findLastIndex(({ tokenRevision }) => tokenRevision === null);
  return thefts.slice(Math.max(0, byHand)).every(({ staying }) => staying.includes(nodeId));
}
