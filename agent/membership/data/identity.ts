import { createPrivateKey, generateKeyPairSync, type KeyObject } from "node:crypto";
import { keepTwice, readKept } from "../../platform/files/atomic-file.ts";
import type { Directory } from "../../platform/files/directory.ts";
import { nodeIdOfKey, publicKeyOf } from "../../platform/identity-key.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { foreignRecord } from "./data-directory-errors.ts";

export const IDENTITY_FILE = "identity.key";

/** Who a node is: an Ed25519 key. Addresses and names may change; this does not. */
export interface Identity {
  readonly privateKey: KeyObject;
  /** See `nodeIdOfKey`. */
  readonly nodeId: string;
}

/**
 * Reads the node's key, or makes one. `owner` is the node that the data beside it belongs to, if there is any: of the file and its copy,
 * the one with its key counts, since one changed letter may make another key. Rejects with `identity-unreadable` if there is no key in
 * them, and with `identity-mismatch` if there is none of `owner`.
 */
export async function openIdentity(directory: Directory, owner: string | null = null): Promise<Identity> {
  const found = await readKept(directory, IDENTITY_FILE, (pem) => {
    const identity = parseIdentity(pem, directory.path);
    if (owner !== null && identity.nodeId !== owner) throw foreignRecord(directory.path);
    return identity;
  });
  if (found === null && owner !== null) throw foreignRecord(directory.path);
  const identity = found ?? identityOf(generateKeyPairSync("ed25519").privateKey);
  const pem = identity.privateKey.export({ type: "pkcs8", format: "pem" });
  await keepTwice(directory, IDENTITY_FILE, Buffer.from(pem));
  return identity;
}

/** `path`: of the data directory, for the message. Throws `identity-unreadable`. */
export function parseIdentity(pem: Buffer, path: string): Identity {
  const unreadable = (cause?: unknown) =>
    new TrivetError(
      "identity-unreadable",
      `Neither ${path}/${IDENTITY_FILE} nor its copy contains an Ed25519 private key. Restore the key from a backup, or remove the whole data directory to join as a new node.`,
      { cause },
    );
  let key: KeyObject;
  try {
    key = createPrivateKey(pem);
  } catch (error) {
    throw unreadable(error);
  }
  if (key.asymmetricKeyType !== "ed25519") throw unreadable();
  return identityOf(key);
}

function identityOf(privateKey: KeyObject): Identity {
  return { privateKey, nodeId: nodeIdOfKey(publicKeyOf(privateKey)) };
}
