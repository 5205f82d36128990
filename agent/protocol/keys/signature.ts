import { isUtf8 } from "node:buffer";
import { createPrivateKey, createPublicKey, type KeyObject } from "node:crypto";
import {
  isSignedBy,
  nodeIdOfKey,
  PUBLIC_KEY_BYTES,
  publicKeyOf,
  SIGNATURE_BYTES,
  signAs,
} from "../../platform/crypto/identity-key.ts";
import { parseJsonObject } from "../../platform/encoding/codec.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";

/**
 * The kinds of data that are signed with Ed25519 (RFC 8032). Sites sign reports, and head office signs the rest. A signature for one
 * kind is not valid for another.
 */
type Signed =
  | "app"
  | "app report"
  | "artifact"
  | "catalog"
  | "channel"
  | "document"
  | "grant"
  | "order"
  | "report"
  | "revocations"
  | "succession";

/** Several signatures are allowed because both the old and the new key sign during a key rotation. */
export const SIGNATURES_MAX = 8;

export interface Signature {
  /** The id of the signing key, as printed by `trivet key create --signing`. */
  readonly keyId: string;
  readonly signature: Uint8Array;
}

/** A private key and its public key have the same id. */
export function idOfKey(key: KeyObject): string {
  return nodeIdOfKey(publicKeyOf(key));
}

export function signWith(key: KeyObject, what: Signed, bytes: Uint8Array): Signature {
  return { keyId: idOfKey(key), signature: signAs(key, what, [bytes]) };
}

/** Returns the ids of the `keys` that have signed `bytes`. */
export function findSigners(
  what: Signed,
  bytes: Uint8Array,
  signatures: readonly Signature[],
  keys: readonly KeyObject[],
): readonly string[] {
  const hasSigned = (key: KeyObject): boolean =>
    signatures.some(
      ({ keyId, signature }) =>
        keyId === idOfKey(key) && isSignedBy(publicKeyOf(key), signature, what, [bytes]),
    );
  return keys.filter(hasSigned).map(idOfKey);
}

/** Returns the id of a trusted key that has signed `bytes`. If there is none, throws `untrusted`. */
export function verifySigned(
  what: Signed,
  bytes: Uint8Array,
  signatures: readonly Signature[],
  trusted: readonly KeyObject[],
): string {
  const [signer] = findSigners(what, bytes, signatures, trusted);
  if (signer !== undefined) return signer;
  const by = signatures.map(({ keyId }) => keyId).join(", ") || "none";
  const trust = trusted.map(idOfKey).join(", ") || "none";
  throw new TrivetError(
    "untrusted",
    `The ${what} is not signed with a trusted key (signatures: ${by}; trusted keys: ${trust}). Sign it with a trusted key, or trust the signer's key.`,
  );
}

/** `<key id> <base64>` */
export function formatSignature({ keyId, signature }: Signature): string {
  return `${keyId} ${Buffer.from(signature).toString("base64")}`;
}

/** The inverse of `formatSignature`. Returns null for any other text. */
export function parseSignature(text: string): Signature | null {
  const [keyId = "", encoded = ""] = text.split(" ");
  const parsed = { keyId, signature: Buffer.from(encoded, "base64") };
  const isValid = /^[0-9a-f]{32}$/.test(keyId) && parsed.signature.length === SIGNATURE_BYTES;
  return isValid && formatSignature(parsed) === text ? parsed : null;
}

/** Matches the start of signed JSON, through the comma after `signatures`. The signed bytes are `{` plus all the text after the match. */
const HEAD = /^\{\s*"signatures"\s*:\s*\[[^\]]*\]\s*,/;

export interface SignedJson {
  readonly signatures: readonly Signature[];
  /** The bytes that the signatures cover. Compare or hash messages by these, since the rest of a message can be altered in transit. */
  readonly signed: Buffer;
  readonly content: Readonly<Record<string, unknown>>;
}

/** Signs `content` as UTF-8 JSON whose first field is `signatures`. Any JSON tool can read it, and verifying needs no canonical form. */
export function signJson(what: Signed, content: object, keys: readonly KeyObject[]): Buffer {
  const body = JSON.stringify(content);
  const signatures = keys.map((key) => formatSignature(signWith(key, what, Buffer.from(body))));
  return Buffer.from(`{"signatures":${JSON.stringify(signatures)},${body.slice(1)}`);
}

/** Parses signed JSON, whether received or stored, without verifying the signatures. Throws `unusable(fault)` if it is malformed. */
export function parseSignedJson(bytes: Uint8Array, unusable: (fault: string) => TrivetError): SignedJson {
  if (!isUtf8(bytes)) throw unusable("invalid UTF-8");
  const text = Buffer.from(bytes).toString();
  const [head] = HEAD.exec(text) ?? [];
  if (head === undefined) throw unusable("the first field must be `signatures`");
  // The head is not signed, so it must contain nothing but well-formed signatures.
  const list = parseJsonObject(`${head.slice(0, -1)}}`)?.["signatures"];
  const signatures = Array.isArray(list)
    ? list.map((item) => (typeof item === "string" ? parseSignature(item) : null))
    : null;
  if (!signatures?.every((signature) => signature !== null)) throw unusable("malformed `signatures` field");
  if (signatures.length > SIGNATURES_MAX) throw unusable(`more than ${SIGNATURES_MAX} signatures`);
  const body = `{${text.slice(head.length)}`;
  const content = parseJsonObject(body);
  if (content === null) throw unusable("invalid JSON");
  if (Object.hasOwn(content, "signatures")) throw unusable("duplicate `signatures` field");
  return { signatures, signed: Buffer.from(body), content };
}

/** Parses and verifies signed JSON, and adds the id of the trusted signer. Throws as `parseSignedJson` and `verifySigned` do. */
export function openJson(
  what: Signed,
  bytes: Uint8Array,
  trusted: readonly KeyObject[],
  unusable: (fault: string) => TrivetError,
): SignedJson & { readonly keyId: string } {
  const found = parseSignedJson(bytes, unusable);
  return { ...found, keyId: verifySigned(what, found.signed, found.signatures, trusted) };
}

/** Parses a private key from `trivet key create --signing` or `openssl genpkey -algorithm ed25519`. `path` is used only in errors. */
export function parseSigningKey(pem: string, path: string): KeyObject {
  return parseKey(() => createPrivateKey(pem), path, "private");
}

/** Parses a public key, or derives it from a private key. */
export function parseTrustedKey(pem: string, path: string): KeyObject {
  return parseKey(() => createPublicKey(pem), path, "public");
}

/** Derives the public key and returns it as one line, for use in a YAML document. It equals the middle line of the public PEM file. */
export function formatKeyLine(key: KeyObject): string {
  return createPublicKey(key).export({ type: "spki", format: "der" }).toString("base64");
}

/** Returns the raw public key, or null if `line` is not the result of `formatKeyLine`. */
export function parseKeyLine(line: unknown): Buffer | null {
  const isKey = typeof line === "string" && /^MCowBQYDK2VwAyEA[A-Za-z0-9+/]{43}=$/.test(line);
  return isKey ? Buffer.from(line, "base64").subarray(-PUBLIC_KEY_BYTES) : null;
}

/** The inverse of `formatKeyLine`, for a line that `parseKeyLine` accepts. */
export function keyOfLine(line: string): KeyObject {
  return createPublicKey({ key: Buffer.from(line, "base64"), type: "spki", format: "der" });
}

function parseKey(parse: () => KeyObject, path: string, kind: string): KeyObject {
  try {
    const key = parse();
    if (key.asymmetricKeyType === "ed25519") return key;
    throw new Error(`the key type is ${key.asymmetricKeyType}`);
  } catch (cause) {
    const message = `${path} is not an Ed25519 ${kind} key in PEM format (${messageOf(cause)}). Create one with trivet key create --signing FILE.`;
    throw new TrivetError("refused", message, { cause });
  }
}
