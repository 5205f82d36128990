import { checkPrime, createPrivateKey, type KeyObject } from "node:crypto";
import { promisify } from "node:util";
import { invert } from "@noble/curves/abstract/modular.js";
import { derive } from "../../platform/crypto/identity-key.ts";

/** The modulus has 2,048 bits, which is the most that many microcontrollers accept. */
const PRIME_BYTES = 128;
const EXPONENT = 65_537n;
/** The top two bits give the product of two candidates its full length. The lowest bit makes a candidate odd. */
const FIXED_BITS = (3n << BigInt(8 * PRIME_BYTES - 2)) | 1n;
/** Candidates with an odd factor below this are skipped. That is six in seven, and division is much cheaper than the real test. */
const FACTOR_MAX = 2_000n;

/**
 * Derives an RSA key deterministically from a secret and a purpose. OpenSSL cannot generate a key from a seed, so this searches for random
 * probable primes as in FIPS 186-5, A.1.3, with HKDF as the source of the candidates. OpenSSL tests them, in the thread pool.
 *
 * Devices pin the result, so it must never change.
 */
export async function deriveRsaKey(secret: Uint8Array, purpose: readonly string[]): Promise<KeyObject> {
  const p = await derivePrime(secret, [...purpose, "p"]);
  const q = await derivePrime(secret, [...purpose, "q"]);
  const d = invert(EXPONENT, (p - 1n) * (q - 1n));
  const numbers = { n: p * q, e: EXPONENT, d, p, q, dp: d % (p - 1n), dq: d % (q - 1n), qi: invert(q, p) };
  const fields = Object.entries(numbers).map(([name, number]) => [name, toBase64Url(number)]);
  return createPrivateKey({ format: "jwk", key: { kty: "RSA", ...Object.fromEntries(fields) } });
}

/** About one candidate in 355 is prime. */
async function derivePrime(secret: Uint8Array, purpose: readonly string[]): Promise<bigint> {
  for (let nth = 0; ; nth++) {
    const bytes = derive(secret, [], [...purpose, `${nth}`], PRIME_BYTES);
    const candidate = BigInt(`0x${bytes.toString("hex")}`) | FIXED_BITS;
    // The exponent must be coprime to `candidate - 1`, or it would have no inverse.
    if (candidate % EXPONENT === 1n || hasSmallFactor(candidate)) continue;
    if (await promisify(checkPrime)(candidate)) return candidate;
  }
}

function hasSmallFactor(candidate: bigint): boolean {
  for (let factor = 3n; factor < FACTOR_MAX; factor += 2n) if (candidate % factor === 0n) return true;
  return false;
}

function toBase64Url(number: bigint): string {
  const hex = number.toString(16);
  return Buffer.from(hex.length % 2 === 0 ? hex : `0${hex}`, "hex").toString("base64url");
}
