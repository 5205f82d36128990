import {
  createCipheriv,
  createDecipheriv,
  createHmac,
  hkdfSync,
  randomBytes,
  timingSafeEqual,
} from "node:crypto";
import { agree, agreementKeyOf, newAgreementKey } from "../../core/bus/encryption/keys.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

/** Implements the age file format (c2sp.org/age) for X25519 recipients. The `age-encryption` package would add 141 KB to the bundle. */

export const AGE_VERSION = "age-encryption.org/v1";
const [CHUNK_BYTES, TAG_BYTES, SALT_BYTES, FILE_KEY_BYTES] = [64 * 1024, 16, 16, 16];
const CIPHER = ["chacha20-poly1305", { authTagLength: TAG_BYTES }] as const;
const WRAP_NONCE = Buffer.alloc(12);

/** Encrypts for `recipient`, a public key such as `age1...`. Throws `signing-key-unusable` if the key is invalid. */
export async function* encryptAge(recipient: string, plain: AsyncIterable<Buffer>): AsyncGenerator<Buffer> {
  const [to, once] = [decodeBech32("age", recipient), newAgreementKey()];
  const secret = to && agree(once, to);
  if (!secret)
    throw new TrivetError(
      "signing-key-unusable",
      `${recipient} is not a valid age public key. Check it for typing errors.`,
    );
  const [fileKey, salt] = [randomBytes(FILE_KEY_BYTES), randomBytes(SALT_BYTES)];
  const wrapped = seal(wrapKeyOf(secret, once.publicKey, to), WRAP_NONCE, fileKey);
  const header = `${AGE_VERSION}\n-> X25519 ${base64(once.publicKey)}\n${base64(wrapped)}\n---`;
  yield Buffer.concat([Buffer.from(`${header} ${base64(macOf(fileKey, header))}\n`), salt]);
  const key = derive(fileKey, salt, "payload");
  for await (const { chunk, nonce } of inChunks(plain, CHUNK_BYTES)) yield seal(key, nonce, chunk);
}

/**
 * Decrypts with any of the keys in `identities`, which is the text of a key file from `age-keygen`. Throws `not-loadable` if no key
 * matches, or if the encrypted data is corrupt or truncated. The output is complete only if the generator ends without an error.
 */
export async function* decryptAge(
  identities: string,
  encrypted: AsyncIterable<Buffer>,
): AsyncGenerator<Buffer> {
  const pieces = encrypted[Symbol.asyncIterator]();
  let start = Buffer.alloc(0);
  while (start.length < CHUNK_BYTES) {
    const { done, value } = await pieces.next();
    if (done) break;
    start = Buffer.concat([start, value]);
  }
  const [whole, header = "", mac = ""] =
    /^(age-encryption\.org\/v1\n.*?\n---) (\S{43})\n/s.exec(start.toString("latin1")) ?? [];
  if (whole === undefined) throw corrupt();
  const fileKey = unwrapFileKey(header, identities);
  if (!timingSafeEqual(macOf(fileKey, header), Buffer.concat([Buffer.from(mac, "base64")], 32)))
    throw corrupt();
  const key = derive(fileKey, start.subarray(whole.length, whole.length + SALT_BYTES), "payload");
  async function* payload(): AsyncGenerator<Buffer> {
    yield start.subarray((whole ?? "").length + SALT_BYTES);
    yield* { [Symbol.asyncIterator]: () => pieces };
  }
  for await (const { chunk, nonce } of inChunks(payload(), CHUNK_BYTES + TAG_BYTES)) {
    const plain = open(key, nonce, chunk);
    if (plain === null) throw corrupt();
    yield plain;
  }
}

function unwrapFileKey(header: string, identities: string): Buffer {
  for (const [identity] of identities.matchAll(/^AGE-SECRET-KEY-1\w+/gm)) {
    const scalar = decodeBech32("age-secret-key-", identity.toLowerCase());
    if (scalar === null) continue;
    const own = agreementKeyOf(scalar);
    for (const [, text = "", wrapped = ""] of header.matchAll(/^-> X25519 (\S+)\n(\S+)$/gm)) {
      const share = Buffer.from(text, "base64");
      const secret = agree(own, share);
      const fileKey =
        secret && open(wrapKeyOf(secret, share, own.publicKey), WRAP_NONCE, Buffer.from(wrapped, "base64"));
      if (fileKey) return fileKey;
    }
  }
  throw new TrivetError(
    "not-loadable",
    "The file is not encrypted for this key. Pass the file that age-keygen wrote.",
  );
}

/** Splits `source` into chunks. Each nonce holds the chunk's number and a last-chunk flag, so reordering and truncation are detected. */
async function* inChunks(source: AsyncIterable<Buffer>, size: number) {
  let [rest, count]: [Buffer, bigint] = [Buffer.alloc(0), 0n];
  const next = (isLast: boolean) => {
    const [chunk, nonce] = [rest.subarray(0, size), Buffer.alloc(12)];
    nonce.writeBigUInt64BE(count++, 3);
    nonce[11] = Number(isLast);
    rest = rest.subarray(size);
    return { chunk, nonce };
  };
  for await (const piece of source)
    for (rest = Buffer.concat([rest, piece]); rest.length > size; ) yield next(false);
  yield next(true);
}

function seal(key: Buffer, nonce: Buffer, plain: Buffer): Buffer {
  const cipher = createCipheriv(CIPHER[0], key, nonce, CIPHER[1]);
  return Buffer.concat([cipher.update(plain), cipher.final(), cipher.getAuthTag()]);
}

/** Decrypts the output of `seal`. Returns null if the authentication tag is wrong. */
function open(key: Buffer, nonce: Buffer, sealed: Buffer): Buffer | null {
  try {
    const decipher = createDecipheriv(CIPHER[0], key, nonce, CIPHER[1]).setAuthTag(
      sealed.subarray(-TAG_BYTES),
    );
    return Buffer.concat([decipher.update(sealed.subarray(0, -TAG_BYTES)), decipher.final()]);
  } catch {
    return null;
  }
}

function wrapKeyOf(secret: Buffer, share: Uint8Array, recipient: Uint8Array): Buffer {
  return derive(secret, Buffer.concat([share, recipient]), `${AGE_VERSION}/X25519`);
}

function macOf(fileKey: Buffer, header: string): Buffer {
  return createHmac("sha256", derive(fileKey, "", "header"))
    .update(header)
    .digest();
}

function derive(secret: Buffer, salt: Buffer | string, info: string): Buffer {
  return Buffer.from(hkdfSync("sha256", secret, salt, info, 32));
}

function base64(bytes: Uint8Array): string {
  return Buffer.from(bytes).toString("base64").replace(/=+$/, "");
}

function corrupt(): TrivetError {
  return new TrivetError("not-loadable", "The encrypted file is corrupt or incomplete. Download it again.");
}

const BECH32 = "qpzry9x8gf2tvdw0s3jn54khce6mua7l";
const GENERATOR = [0x3b6a57b2, 0x26508e6d, 0x1ea119fa, 0x3d4233dd, 0x2a1462b3];

/** Decodes a 32-byte key from Bech32 (BIP 173), or returns null. Verifies the checksum, since a mistyped key makes backups unreadable. */
function decodeBech32(prefix: string, text: string): Buffer | null {
  if (!new RegExp(`^${prefix}1[${BECH32}]{58}$`).test(text)) return null;
  const [codes, words] = [[...Buffer.from(prefix)], [...text.slice(-58)].map((each) => BECH32.indexOf(each))];
  const checksum = [...codes.map((code) => code >> 5), 0, ...codes.map((code) => code & 31), ...words].reduce(
    (sum, word) =>
      GENERATOR.reduce(
        (next, term, bit) => ((sum >> (25 + bit)) & 1 ? next ^ term : next),
        ((sum & 0x1ffffff) << 5) ^ word,
      ),
    1,
  );
  // The key takes 52 words of 5 bits. The last 4 of those 260 bits are padding.
  const key = words.slice(0, 52).reduce((bits, word) => (bits << 5n) | BigInt(word), 0n) >> 4n;
  return checksum === 1 ? Buffer.from(key.toString(16).padStart(64, "0"), "hex") : null;
}
