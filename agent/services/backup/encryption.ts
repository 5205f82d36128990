import { ReadableStream } from "node:stream/web";
import { Decrypter, Encrypter } from "age-encryption";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";

type Pieces = AsyncIterable<Uint8Array>;

/** Encrypts for `recipient`, a public key such as `age1...`. Throws `refused` if the key is invalid. */
export async function* encryptAge(recipient: string, plain: Pieces): Pieces {
  const encrypter = new Encrypter();
  try {
    encrypter.addRecipient(recipient);
  } catch (cause) {
    const message = `${recipient} is not a valid age public key. Check it for typing errors.`;
    throw new TrivetError("refused", message, { cause });
  }
  yield* await encrypter.encrypt(ReadableStream.from(plain));
}

/**
 * Decrypts with any of the keys in `identities`, which is the text of a key file from `age-keygen`. Throws `not-loadable` if no key
 * matches, or if the encrypted data is corrupt or truncated. The output is complete only if the generator ends without an error.
 */
export async function* decryptAge(identities: string, encrypted: Pieces): Pieces {
  const decrypter = new Decrypter();
  try {
    for (const [identity] of identities.matchAll(/^AGE-SECRET-KEY-\S+/gm)) decrypter.addIdentity(identity);
  } catch {
    // The library's error may quote the secret key, so it is not passed on.
    throw new TrivetError("not-loadable", "The age key is invalid. Pass the file that age-keygen wrote.");
  }
  try {
    yield* await decrypter.decrypt(ReadableStream.from(encrypted));
  } catch (cause) {
    if (cause instanceof Error && "syscall" in cause) throw cause;
    const message = messageOf(cause).startsWith("no identity matched")
      ? "The file is not encrypted for this key. Pass the file that age-keygen wrote."
      : `The encrypted file is corrupt or incomplete (${messageOf(cause)}). Download it again.`;
    throw new TrivetError("not-loadable", message, { cause });
  }
}
