import { randomBytes, scrypt } from "node:crypto";
import { isSameSecret } from "./access-tokens.ts";

/** One of OWASP's recommended settings for scrypt. It needs 16 MiB, which even a small box can spare. */
const COST = { N: 2 ** 14, r: 8, p: 5 };
const SALT_BYTES = 16;
const HASH_BYTES = 32;

/** Returns `scrypt:SALT:HASH`. Unlike a token, a password can be guessed, so its hash is salted and slow. It is computed in the thread pool. */
export function hashPassword(
  password: Uint8Array,
  salt = randomBytes(SALT_BYTES).toString("base64url"),
): Promise<string> {
  return new Promise((resolve, reject) =>
    scrypt(password, salt, HASH_BYTES, COST, (error, hash) =>
      error ? reject(error) : resolve(`scrypt:${salt}:${hash.toString("base64url")}`),
    ),
  );
}

export async function matchesPassword(hash: string, password: Uint8Array): Promise<boolean> {
  return isSameSecret(hash, await hashPassword(password, hash.split(":")[1]));
}
