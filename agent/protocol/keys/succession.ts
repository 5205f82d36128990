import { createHash, createPublicKey, type KeyObject } from "node:crypto";
import * as v from "valibot";
import { object, parse } from "../../core/config/schema.ts";
import { TrivetError, unlessInvalid } from "../../platform/trivet-error.ts";
import { findSigners, idOfKey, parseSignedJson, parseTrustedKey, signJson } from "./signature.ts";

/**
 * A succession is a statement that replaces the grant key or the artifact key. The old key and the new key both sign it, so whoever has
 * only the fleet key cannot make one. As with the root keys of The Update Framework, a site that has missed several follows them in turn.
 */
const SUCCESSION = object({
  /** The id of the old key. */
  from: v.string(),
  /** The new public key, as PEM. */
  to: v.string(),
  /** The `fingerprint` of each grant or artifact that stays valid, although the new key has not signed it. */
  kept: v.array(v.string()),
});

/** Enough against a second preimage, which is all that a forger could use. */
const FINGERPRINT_BYTES = 16;

/** What is trusted after following successions. */
export interface Trust {
  readonly keys: readonly KeyObject[];
  /** See `SUCCESSION`. */
  readonly kept: readonly string[];
  /** The successions that have led to this. The caller must store them, or a replaced key would be trusted again. */
  readonly successions: readonly string[];
}

/** A grant or an artifact that stays valid. `name` describes it for a person. */
export interface Vouched {
  readonly name: string;
  readonly signed: Uint8Array;
}

/** `kept` has the signed bytes of what stays valid. */
export function signSuccession(old: KeyObject, next: KeyObject, kept: readonly Uint8Array[]): string {
  const to = createPublicKey(next).export({ type: "spki", format: "pem" });
  const content = { from: idOfKey(old), to, kept: [...new Set(kept.map(fingerprint))] };
  return signJson("succession", content, [old, next]).toString();
}

/**
 * Follows `offered` from the keys that were trusted at first. Invalid and unrelated successions are ignored. If several replace the same
 * key, the first one counts, so the stored ones must come first: a thief who has a replaced key can then name no other successor.
 */
export function followSuccessions(roots: readonly KeyObject[], offered: readonly string[]): Trust {
  const all = offered.flatMap((text) => unlessInvalid(() => open(text)) ?? []);
  const used = new Set<(typeof all)[number]>();
  const keys = roots.map((root) => {
    const visited = new Set<unknown>();
    for (let key = root; ;) {
      const next = all.find(({ from, isSignedBy }) => from === idOfKey(key) && isSignedBy(key));
      if (next === undefined || visited.has(next)) return key;
      for (const set of [visited, used]) set.add(next);
      key = next.key;
    }
  });
  // A box that has started with the newest key never follows its succession, but needs that one's list too.
  const newest = keys.flatMap((key) => all.find((each) => idOfKey(each.key) === idOfKey(key)) ?? []);
  return {
    keys,
    kept: newest.flatMap(({ kept }) => kept),
    successions: [...new Set([...used, ...newest])].map(({ text }) => text),
  };
}

export function isKept(signed: Uint8Array, kept: Trust["kept"]): boolean {
  return kept.includes(fingerprint(signed));
}

function fingerprint(signed: Uint8Array): string {
  return createHash("sha256").update(signed).digest().toString("hex", 0, FINGERPRINT_BYTES);
}

/** Returns null unless the new key has signed it. Throws a `TrivetError` if it is malformed. */
function open(text: string) {
  const malformed = (fault: string) => new TrivetError("malformed-message", `Invalid succession: ${fault}.`);
  const { content, signed, signatures } = parseSignedJson(Buffer.from(text), malformed);
  const { from, to, kept } = parse(SUCCESSION, content, malformed);
  const key = parseTrustedKey(to, "The successor");
  const isSignedBy = (signer: KeyObject) =>
    findSigners("succession", signed, signatures, [signer]).length > 0;
  return isSignedBy(key) ? { text, from, key, kept, isSignedBy } : null;
}
