import { createHash, type KeyObject, randomBytes, sign } from "node:crypto";
import { isIP, isIPv4 } from "node:net";
import ipaddr from "ipaddr.js";
import { withoutBrackets } from "../../platform/text/text.ts";

/** A minimal ASN.1 DER writer (X.690) for certificates. Parsing is left to Node's OpenSSL. */
const TAG = {
  boolean: 0x01,
  integer: 0x02,
  bitString: 0x03,
  octetString: 0x04,
  objectIdentifier: 0x06,
  utf8String: 0x0c,
  utcTime: 0x17,
  generalizedTime: 0x18,
  sequence: 0x30,
  set: 0x31,
} as const;

const TRUE = element(TAG.boolean, [0xff]);

function sequence(...parts: readonly Uint8Array[]): Buffer {
  return element(TAG.sequence, Buffer.concat(parts));
}

/** Encodes a SET of one element. Larger sets are not supported, because DER requires them to be sorted. */
function setOf(part: Uint8Array): Buffer {
  return element(TAG.set, part);
}

/** `bytes` must be big-endian, without leading zeros. */
function unsignedInteger(bytes: Uint8Array): Buffer {
  const hasSign = (bytes[0] ?? 0) >= 0x80;
  return element(TAG.integer, hasSign ? [0, ...bytes] : bytes);
}

/** The last `unusedBits` of `bytes` are padding and must be 0. */
function bitString(bytes: Uint8Array, unusedBits = 0): Buffer {
  return element(TAG.bitString, [unusedBits, ...bytes]);
}

function octetString(bytes: Uint8Array): Buffer {
  return element(TAG.octetString, bytes);
}

function utf8String(text: string): Buffer {
  return element(TAG.utf8String, Buffer.from(text));
}

/** `dotted` has the form `2.5.4.3`. */
function objectIdentifier(dotted: string): Buffer {
  const [first = 0, second = 0, ...rest] = dotted.split(".").map(Number);
  return element(TAG.objectIdentifier, [40 * first + second, ...rest].flatMap(base128));
}

/** Encodes a time in whole seconds, as UTCTime or GeneralizedTime depending on the year (RFC 5280 4.1.2.5). */
function time(wallMs: number): Buffer {
  const digits = `${new Date(wallMs).toISOString().slice(0, 19).replace(/\D/g, "")}Z`;
  const year = Number(digits.slice(0, 4));
  return year >= 1950 && year < 2050
    ? element(TAG.utcTime, Buffer.from(digits.slice(2)))
    : element(TAG.generalizedTime, Buffer.from(digits));
}

/** Encodes a context-specific tag. `explicit` wraps complete elements, and `implicit` wraps raw bytes. */
function tagged(number: number, content: Uint8Array, form: "explicit" | "implicit"): Buffer {
  return element((form === "explicit" ? 0xa0 : 0x80) + number, content);
}

function element(tag: number, content: Uint8Array | readonly number[]): Buffer {
  return Buffer.from([tag, ...lengthOctets(content.length), ...content]);
}

function lengthOctets(bytes: number): readonly number[] {
  if (bytes < 0x80) return [bytes];
  return bytes < 0x100 ? [0x81, bytes] : [0x82, bytes >> 8, bytes & 0xff];
}

/** Encodes seven bits per byte, most significant first. The high bit is set on all bytes but the last. */
function base128(value: number): readonly number[] {
  const bytes = [value & 0x7f];
  for (let rest = value >>> 7; rest > 0; rest >>>= 7) bytes.unshift((rest & 0x7f) | 0x80);
  return bytes;
}

/** A certificate and its private key, both in PEM. Intermediate certificates may follow the certificate. */
export interface CertificatePair {
  readonly cert: string;
  readonly key: string;
}

/** The two attributes of a distinguished name that Trivet uses. */
export interface CertificateName {
  /** Kubernetes takes each organization for a group. */
  readonly organization: string | readonly string[];
  readonly commonName: string;
}

/** A validity period, in Unix milliseconds. */
export interface Validity {
  readonly fromMs: number;
  readonly untilMs: number;
}

export interface CertificateContent extends Validity {
  readonly subject: CertificateName;
  readonly publicKey: KeyObject;
  /** `authority` may sign leaf certificates, and `chain` may also sign CAs. `node` is a TLS server and client. `client` is client-only. */
  readonly use: "authority" | "chain" | "node" | "client";
  /** The subject alternative names: host names and IP addresses. */
  readonly names?: readonly string[];
}

interface CertificateSigner {
  readonly name: CertificateName;
  /** ECDSA, P-256. */
  readonly privateKey: KeyObject;
  readonly publicKey: KeyObject;
}

const VERSION_3 = unsignedInteger(Buffer.from([2]));
const ECDSA_WITH_SHA256 = sequence(objectIdentifier("1.2.840.10045.4.3.2"));
const ORGANIZATION = objectIdentifier("2.5.4.10");
const COMMON_NAME = objectIdentifier("2.5.4.3");
const SUBJECT_KEY = objectIdentifier("2.5.29.14");
const KEY_USAGE = objectIdentifier("2.5.29.15");
const BASIC_CONSTRAINTS = objectIdentifier("2.5.29.19");
const ALTERNATIVE_NAMES = objectIdentifier("2.5.29.17");
const AUTHORITY_KEY = objectIdentifier("2.5.29.35");
const EXTENDED_KEY_USAGE = objectIdentifier("2.5.29.37");
const SERVER_AUTHENTICATION = objectIdentifier("1.3.6.1.5.5.7.3.1");
const CLIENT_AUTHENTICATION = objectIdentifier("1.3.6.1.5.5.7.3.2");
/** Bits of KeyUsage, from the left: digitalSignature is the first, keyEncipherment the third, keyCertSign the sixth. */
const DIGITAL_SIGNATURE = bitString(Buffer.from([0b1000_0000]), 7);
const SIGN_AND_ENCIPHER = bitString(Buffer.from([0b1010_0000]), 5);
const SIGN_CERTIFICATES = bitString(Buffer.from([0b0000_0100]), 2);
const SERIAL_BYTES = 16;
const KEY_ID_BYTES = 20;

/**
 * Creates an X.509 certificate in DER (RFC 5280 4.1). This is handwritten because any library would add at least a tenth to the program's
 * size. The hard parts, parsing and verification, are left to OpenSSL.
 */
export function signCertificate(content: CertificateContent, signer: CertificateSigner): Buffer {
  const serial = randomBytes(SERIAL_BYTES);
  // The first byte must not be 0, because DER forbids leading zeros.
  serial[0] = (serial[0] ?? 0) | 0x40;
  const toBeSigned = sequence(
    tagged(0, VERSION_3, "explicit"),
    unsignedInteger(serial),
    ECDSA_WITH_SHA256,
    distinguishedName(signer.name),
    sequence(time(content.fromMs), time(content.untilMs)),
    distinguishedName(content.subject),
    subjectPublicKeyInfo(content.publicKey),
    tagged(3, sequence(...buildExtensions(content, signer)), "explicit"),
  );
  const signature = sign("sha256", toBeSigned, signer.privateKey);
  return sequence(toBeSigned, ECDSA_WITH_SHA256, bitString(signature));
}

/** Converts a DER certificate to PEM (RFC 7468). */
export function toPem(der: Buffer): string {
  const lines = der.toString("base64").match(/.{1,64}/g) ?? [];
  return ["-----BEGIN CERTIFICATE-----", ...lines, "-----END CERTIFICATE-----", ""].join("\n");
}

/** Returns a key identifier, which distinguishes keys whose certificates have the same name (RFC 7093, 2, method 4). */
export function keyIdOf(publicKey: KeyObject): Buffer {
  return createHash("sha256").update(subjectPublicKeyInfo(publicKey)).digest().subarray(0, KEY_ID_BYTES);
}

function buildExtensions(
  { use, publicKey, names }: CertificateContent,
  signer: CertificateSigner,
): readonly Buffer[] {
  const subjectKey = extension(SUBJECT_KEY, octetString(keyIdOf(publicKey)));
  const authorityKey = extension(AUTHORITY_KEY, sequence(tagged(0, keyIdOf(signer.publicKey), "implicit")));
  if (use === "authority" || use === "chain") {
    // A path length of 0 forbids subordinate CAs.
    const constraints = use === "chain" ? sequence(TRUE) : sequence(TRUE, unsignedInteger(Buffer.from([0])));
    return [
      criticalExtension(BASIC_CONSTRAINTS, constraints),
      criticalExtension(KEY_USAGE, SIGN_CERTIFICATES),
      subjectKey,
      ...(use === "chain" ? [authorityKey] : []),
    ];
  }
  const sides = use === "node" ? [SERVER_AUTHENTICATION, CLIENT_AUTHENTICATION] : [CLIENT_AUTHENTICATION];
  return [
    criticalExtension(BASIC_CONSTRAINTS, sequence()),
    // An old TLS client without ECDHE encrypts its secret for the RSA key.
    criticalExtension(
      KEY_USAGE,
      publicKey.asymmetricKeyType === "rsa" ? SIGN_AND_ENCIPHER : DIGITAL_SIGNATURE,
    ),
    extension(EXTENDED_KEY_USAGE, sequence(...sides)),
    subjectKey,
    authorityKey,
    ...(names === undefined ? [] : [extension(ALTERNATIVE_NAMES, sequence(...names.map(alternativeName)))]),
  ];
}

/** dNSName has tag 2 and iPAddress has tag 7 (RFC 5280 4.2.1.6). */
function alternativeName(name: string): Buffer {
  return isIP(name) === 0 ? tagged(2, Buffer.from(name), "implicit") : tagged(7, ipBytes(name), "implicit");
}

function extension(id: Buffer, value: Buffer): Buffer {
  return sequence(id, octetString(value));
}

/** A verifier that does not know a critical extension must reject the certificate. */
function criticalExtension(id: Buffer, value: Buffer): Buffer {
  return sequence(id, TRUE, octetString(value));
}

function distinguishedName({ organization, commonName }: CertificateName): Buffer {
  return sequence(
    ...[organization].flat().map((each) => setOf(sequence(ORGANIZATION, utf8String(each)))),
    setOf(sequence(COMMON_NAME, utf8String(commonName))),
  );
}

function subjectPublicKeyInfo(publicKey: KeyObject): Buffer {
  return publicKey.export({ type: "spki", format: "der" });
}

/** The 4 or 16 bytes of an IP address. Throws if `address` is not one. */
export function ipBytes(address: string): Buffer {
  // The URL parser normalizes an IPv6 address first, because `ipaddr.js` would read `::1.2.3.4` as `::ffff:1.2.3.4`.
  const normal = isIPv4(address) ? address : withoutBrackets(new URL(`http://[${address}]`).hostname);
  return Buffer.from(ipaddr.parse(normal).toByteArray());
}
