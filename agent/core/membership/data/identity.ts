import { createPrivateKey, generateKeyPairSync, type KeyObject } from "node:crypto";
import { nodeIdOfKey, publicKeyOf } from "../../../platform/crypto/identity-key.ts";
import { readWithBackup, writeWithBackup } from "../../../platform/files/atomic-file.ts";
import type { Directory } from "../../../platform/files/directory.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";

export const IDENTITY_FILE = "identity.key";

/** A node is identified by an Ed25519 key, which stays the same when its address or name changes. */
export interface Identity {
  readonly privateKey: KeyObject;
  /** A hash of the public key; see `nodeIdOfKey`. */
  readonly nodeId: string;
}

/**
 * Reads the node's key, or generates one. `owner` is the node ID recorded in the existing data, if any. A corrupt key file can still parse
 * as another key, so the backup copy is used if the key does not match `owner`. Rejects with `cannot-start` if neither file holds
 * the key of `owner`.
 */
export async function openIdentity(directory: Directory, owner: string | null = null): Promise<Identity> {
  const found = await readWithBackup(directory, IDENTITY_FILE, (pem) => {
    const identity = parseIdentity(pem, directory.path);
    if (owner !== null && identity.nodeId !== owner) throw foreignRecord(directory.path);
    return identity;
  });
  if (found === null && owner !== null) throw foreignRecord(directory.path);
  const identity = found ?? identityOf(generateKeyPairSync("ed25519").privateKey);
  const pem = identity.privateKey.export({ type: "pkcs8", format: "pem" });
  await writeWithBackup(directory, IDENTITY_FILE, Buffer.from(pem));
  return identity;
}

/** Parses a key file, or throws `cannot-start`. `path` is the data directory, and is only used in the error message. */
export function parseIdentity(pem: Buffer, path: string): Identity {
  const unreadable = (cause?: unknown) =>
    new TrivetError(
      "cannot-start",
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

function foreignRecord(path: string): TrivetError {
  return new TrivetError(
    "cannot-start",
    `In ${path}, identity.key and node.json belong to different nodes. Restore the matching key, or empty the directory to start as a new node.`,
  );
}
