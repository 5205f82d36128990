import { createPrivateKey, generateKeyPairSync, type KeyObject } from "node:crypto";
import { CborReader, CborWriter } from "../../bus/cbor-fields.ts";

/** A bearer token that admits a new node to the cluster. It is encoded as a single string. */
export interface JoinToken {
  readonly cluster: string;
  /** An Ed25519 private key. A signature with it proves possession of the token. The cluster stores only the public key's id. */
  readonly key: KeyObject;
  /** The ids of the nodes whose responses are trusted. This prevents an attacker from luring the new node into another cluster. */
  readonly members: readonly string[];
  /** The URLs of the brokers through which those nodes can be reached. */
  readonly brokers: readonly string[];
}

const PREFIX = "trivet-";
const VERSION = 1;
const SEED_BYTES = 32;
const PKCS8_HEAD = Buffer.from("302e020100300506032b657004220420", "hex");
const LIST_MAX = 16;
const TEXT_BYTES_MAX = 256;

export function newTokenKey(): KeyObject {
  return generateKeyPairSync("ed25519").privateKey;
}

/** Encodes the token as a prefix followed by the base64url of the CBOR array `[version, cluster, key seed, [node id...], [URL...]]`. */
export function encodeJoinToken({ cluster, key, members, brokers }: JoinToken): string {
  const [ids, urls] = [members.slice(0, LIST_MAX), brokers.slice(0, LIST_MAX)];
  const seed = key.export({ type: "pkcs8", format: "der" }).subarray(PKCS8_HEAD.length);
  const writer = new CborWriter(1024 + urls.join("").length * 4 + ids.length * SEED_BYTES)
    .uint(VERSION)
    .text(cluster)
    .bytes(seed)
    .array(ids.length);
  for (const id of ids) writer.bytes(Buffer.from(id, "hex"));
  writer.array(urls.length);
  for (const url of urls) writer.text(url);
  return PREFIX + writer.finish().toString("base64url");
}

/** Returns undefined if the text is not a join token. */
export function parseJoinToken(text: string): JoinToken | undefined {
  const word = text.trim();
  if (!word.startsWith(PREFIX)) return undefined;
  const reader = new CborReader(Buffer.from(word.slice(PREFIX.length), "base64url"));
  const isOurs = reader.uint() === VERSION;
  const cluster = reader.text(TEXT_BYTES_MAX);
  const seed = reader.bytes();
  const lengthOf = (count: number): number => Math.min(count, LIST_MAX);
  const members = Array.from({ length: lengthOf(reader.array()) }, () =>
    Buffer.from(reader.bytes()).toString("hex"),
  );
  const brokers = Array.from({ length: lengthOf(reader.array()) }, () => reader.text(TEXT_BYTES_MAX));
  if (!isOurs || !reader.done || seed.length !== SEED_BYTES) return undefined;
  const key = createPrivateKey({ key: Buffer.concat([PKCS8_HEAD, seed]), type: "pkcs8", format: "der" });
  return { cluster, key, members, brokers };
}
