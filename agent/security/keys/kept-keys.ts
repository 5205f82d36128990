import { createHash } from "node:crypto";
import { type KeyRing, keyIdOf, ringOf } from "../../bus/seal/seal.ts";
import { keepTwice, readKept } from "../../platform/files/atomic-file.ts";
import type { Directory } from "../../platform/files/directory.ts";
import { parseJsonObject } from "../../platform/text.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

export const KEYS_FILE = "keys.json";
const FORMAT = 1;

/**
 * Where a node has its cluster keys from:
 *
 * - `file`: the key file that it was started with;
 * - `operator`: a key file that has changed since: it holds until the cluster has recorded it, whatever was recorded before;
 * - `record`: the replicated state;
 * - `grant`: another node, which the node has asked for them.
 */
type Origin = "file" | "operator" | "record" | "grant";

/** Which record, and of which cluster: the revision of the object. */
export interface RecordPlace {
  readonly clusterId: string;
  readonly revision: number;
}

/** What a node keeps of the cluster keys, so that it speaks with the right one after a start. */
export interface KeptKeys {
  readonly ring: KeyRing;
  readonly origin: Origin;
  /** SHA-256 of the key that the key file had last, in hex: one that has not changed is not obeyed twice. Null if there was none. */
  readonly fileDigest: string | null;
  /** The newest record that this node has read in the replicated state; null if none. */
  readonly record: RecordPlace | null;
  /** The record that another node has told of, until one is read that is not older; else null. */
  readonly granted: RecordPlace | null;
  /** Nodes that belonged to the cluster then: they are believed when they tell of newer keys. */
  readonly trusted: readonly string[];
}

/** What holds at a start, after what was kept and what the key file says. Null if there is no key at all. Pure. */
export function keysAtStart(kept: KeptKeys | null, fileKey: Uint8Array | null): KeptKeys | null {
  if (fileKey === null) return kept;
  const fileDigest = createHash("sha256").update(fileKey).digest("hex");
  if (kept === null)
    return { ring: ringOf(fileKey), origin: "file", fileDigest, record: null, granted: null, trusted: [] };
  if (kept.fileDigest === fileDigest) return kept;
  // An operator may bring the files up to date with the key that the cluster has by now.
  const id = keyIdOf(fileKey);
  if (kept.ring.keys.some(({ secret }) => keyIdOf(secret).equals(id))) return { ...kept, fileDigest };
  const number = 1 + Math.max(...kept.ring.keys.map((key) => key.number));
  const ring = { keys: [{ number, secret: fileKey }], inUse: number, shutOut: [] };
  return { ...kept, ring, origin: "operator", fileDigest, granted: null };
}

/** Null if there are none. Rejects with `keys-unreadable` if the file and its copy are damaged. */
export function readKeptKeys(directory: Directory): Promise<KeptKeys | null> {
  return readKept(directory, KEYS_FILE, (bytes) => parseKeptKeys(bytes, `${directory.path}/${KEYS_FILE}`));
}

/** Durable when it resolves. */
export async function writeKeptKeys(directory: Directory, kept: KeptKeys): Promise<void> {
  const keys = kept.ring.keys.map(({ number, secret }) => [number, Buffer.from(secret).toString("hex")]);
  const body = JSON.stringify({ ...kept, ring: { ...kept.ring, keys } });
  const file = { format: FORMAT, sha256: checksumOf(body), body };
  await keepTwice(directory, KEYS_FILE, Buffer.from(`${JSON.stringify(file)}\n`));
}

/** `path` is for the message. Throws `keys-unreadable`. */
export function parseKeptKeys(bytes: Uint8Array, path: string): KeptKeys {
  const { format, sha256, body } = parseJsonObject(bytes) ?? {};
  if (format === FORMAT && typeof body === "string" && checksumOf(body) === sha256) {
    // With its checksum, it is what `writeKeptKeys` wrote.
    const kept = JSON.parse(body);
    const keys = kept.ring.keys.map(([number, secret]: [number, string]) => {
      return { number, secret: Buffer.from(secret, "hex") };
    });
    return { ...kept, ring: { ...kept.ring, keys } };
  }
  throw new TrivetError(
    "keys-unreadable",
    `${path} and its backup are corrupt or from another version. Run \`trivet key show\` on another node, and start this node with that key (--key FILE).`,
  );
}

function checksumOf(body: string): string {
  return createHash("sha256").update(body).digest("hex");
}
