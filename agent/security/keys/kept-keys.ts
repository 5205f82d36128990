import { createHash } from "node:crypto";
import { type KeyRing, keyIdOf, ringOf } from "../../bus/seal/seal.ts";
import { convert, list, literal, nullable, object, text, uint } from "../../platform/codec.ts";
import { keepTwice, readKept } from "../../platform/files/atomic-file.ts";
import { checksummedJson } from "../../platform/files/checksummed-json.ts";
import type { Directory } from "../../platform/files/directory.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

export const KEYS_FILE = "keys.json";

/**
 * The source of a node's cluster keys:
 *
 * - `file`: the key file that the node was started with;
 * - `operator`: a key file that has changed since. Its key overrides the cluster's record until the cluster has recorded that key;
 * - `record`: the replicated state;
 * - `grant`: another node, on request.
 */
const ORIGINS = ["file", "operator", "record", "grant"] as const;

/** Identifies a version of the key record: its cluster, and the revision of its object. */
export interface RecordPlace {
  readonly clusterId: string;
  readonly revision: number;
}

/** The cluster keys as a node stores them, so that it uses the right one after a restart. */
export interface KeptKeys {
  readonly ring: KeyRing;
  readonly origin: (typeof ORIGINS)[number];
  /** The SHA-256 of the key file's last key, in hex, so that an unchanged file is not applied twice. Null if there was no file. */
  readonly fileDigest: string | null;
  /** The newest record that this node has read in the replicated state; null if none. */
  readonly record: RecordPlace | null;
  /** The record from which another node has granted the keys. Null once this node has read that record or a newer one. */
  readonly granted: RecordPlace | null;
  /** The ids of the cluster's nodes according to the last record. This node accepts newer keys from them. */
  readonly trusted: readonly string[];
}

const hex = convert<Uint8Array, string>(
  text,
  (bytes) => Buffer.from(bytes).toString("hex"),
  (digits) => Buffer.from(digits, "hex"),
);
const place = nullable(object<RecordPlace>({ clusterId: text, revision: uint }));

const KEPT_KEYS = checksummedJson(
  1,
  object<KeptKeys>({
    ring: object<KeyRing>({
      keys: list(object({ number: uint, secret: hex })),
      inUse: uint,
      shutOut: list(text),
    }),
    origin: literal(ORIGINS),
    fileDigest: nullable(text),
    record: place,
    granted: place,
    trusted: list(text),
  }),
);

/** Combines the stored keys with the key file at startup. Null if there is no key at all. */
export function keysAtStart(kept: KeptKeys | null, fileKey: Uint8Array | null): KeptKeys | null {
  if (fileKey === null) return kept;
  const fileDigest = createHash("sha256").update(fileKey).digest("hex");
  if (kept === null)
    return { ring: ringOf(fileKey), origin: "file", fileDigest, record: null, granted: null, trusted: [] };
  if (kept.fileDigest === fileDigest) return kept;
  // A file that was merely updated to the cluster's current key is not an override.
  const id = keyIdOf(fileKey);
  if (kept.ring.keys.some(({ secret }) => keyIdOf(secret).equals(id))) return { ...kept, fileDigest };
  const number = 1 + Math.max(...kept.ring.keys.map((key) => key.number));
  const ring = { keys: [{ number, secret: fileKey }], inUse: number, shutOut: [] };
  return { ...kept, ring, origin: "operator", fileDigest, granted: null };
}

/** Returns null if no keys are stored. Rejects with `keys-unreadable` if both the file and its backup are corrupt. */
export function readKeptKeys(directory: Directory): Promise<KeptKeys | null> {
  return readKept(directory, KEYS_FILE, (bytes) => parseKeptKeys(bytes, `${directory.path}/${KEYS_FILE}`));
}

/** The keys are durable when the promise resolves. */
export async function writeKeptKeys(directory: Directory, kept: KeptKeys): Promise<void> {
  await keepTwice(directory, KEYS_FILE, KEPT_KEYS.encode(kept));
}

/** Throws `keys-unreadable`. `path` is used only in the error message. */
export function parseKeptKeys(bytes: Uint8Array, path: string): KeptKeys {
  const kept = KEPT_KEYS.tryDecode(bytes);
  if (kept !== null) return kept;
  throw new TrivetError(
    "keys-unreadable",
    `${path} and its backup are corrupt or from another version. Run \`trivet key show\` on another node, and start this node with that key (--key FILE).`,
  );
}
