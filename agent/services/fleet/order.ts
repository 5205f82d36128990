import type { KeyObject } from "node:crypto";
import { list, object, text } from "../../platform/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { idOfKey, openJson, signJson } from "./signature.ts";

/**
 * Tells a site to replace its credentials. A thief can read everything that the broker sends to the site, so the order travels on a
 * card, inside the site file that has the new credentials. The grant key signs it.
 */
export interface Order {
  /** The id of the site's new key. */
  readonly keyId: string;
  /** The site's earlier keys, oldest first. A card may be prepared after several orders, of which the site has seen only some. */
  readonly replaced: readonly ReplacedKey[];
}

export interface ReplacedKey {
  readonly keyId: string;
  /** The names of the boxes that were stolen with this key on them. */
  readonly stolen: readonly string[];
}

const ORDER = object<Order>({
  keyId: text,
  replaced: list(object<ReplacedKey>({ keyId: text, stolen: list(text) })),
});

export function signOrder(order: Order, grantKey: KeyObject): string {
  return signJson("order", order, [grantKey]).toString();
}

/** Throws `order-untrusted` or `malformed-message`. */
export function openOrder(signed: string, grantKey: KeyObject): Order {
  const malformed = (fault: string) => new TrivetError("malformed-message", `Invalid order: ${fault}.`);
  return ORDER.read(openJson("order", Buffer.from(signed), [grantKey], malformed).content);
}

interface Credentials {
  readonly identity: KeyObject;
  readonly grantKey?: KeyObject;
  readonly order?: string;
}

/**
 * Returns the boxes that a site must remove before it replaces its `present` credentials with `next`, or null if `next` has no order to
 * replace them. Throws as `openOrder` does.
 */
export function findStolenBoxes(present: Credentials, next: Credentials): readonly string[] | null {
  if (next.order === undefined || present.grantKey === undefined || next.identity.equals(present.identity))
    return null;
  const { keyId, replaced } = openOrder(next.order, present.grantKey);
  const nth = replaced.findIndex((each) => each.keyId === idOfKey(present.identity));
  return nth >= 0 && keyId === idOfKey(next.identity)
    ? replaced.slice(nth).flatMap(({ stolen }) => stolen)
    : null;
}
