import { type KeyObject, randomBytes } from "node:crypto";
import { CborReader, CborWriter } from "../../bus/cbor-fields.ts";
import { isSignedBy, nodeIdOfKey, publicKeyOf, signAs } from "../../platform/identity-key.ts";
import type { Grant } from "./cluster-keys.ts";
import { unwrapKey, wrapKey } from "./wrapped-key.ts";

/**
 * The protocol by which a node fetches the cluster keys from a node that has them:
 *
 * - The request is `[cluster, to, public key, nonce, token]`, signed with the node's identity and with the join token, if any.
 * - The receiver checks that the sender is a member or has a valid token.
 * - The grant is `[nonce, public key, cluster id, revision, in use, [[number, wrapped key]...]]`, signed with the receiver's identity.
 *
 * Eavesdropping gains nothing: only the requester can unwrap the keys, and the nonce prevents replays. The requester accepts grants only
 * from nodes that it knows to be members.
 */
interface KeyRequestOptions {
  /** The cluster's name. */
  readonly cluster: string;
  readonly identity: KeyObject;
  /** The private key of a join token, or null for a member. */
  readonly token: KeyObject | null;
}

export interface ReceivedKeyRequest {
  readonly publicKey: Uint8Array;
  readonly nonce: Uint8Array;
  /** The token's public key, or null if the request has no token. */
  readonly token: Uint8Array | null;
}

/** Context strings that bind each signature to its purpose. */
const SIGNED = "key request";
const SIGNED_BY_TOKEN = "key request by token";
const NONCE_BYTES = 16;
const TEXT_BYTES_MAX = 64;
const KEYS_MAX = 4;
/** The buffer size for encoding a message. */
const CAPACITY = 1024;
const NOTHING = new Uint8Array();

/** A request with one nonce, which can be sent to several nodes. */
export class KeyRequest {
  readonly #options: KeyRequestOptions;
  readonly #nonce = randomBytes(NONCE_BYTES);

  constructor(options: KeyRequestOptions) {
    this.#options = options;
  }

  encode(to: string): Uint8Array {
    const { cluster, identity, token } = this.#options;
    const body = new CborWriter(CAPACITY)
      .text(cluster)
      .text(to)
      .bytes(publicKeyOf(identity))
      .bytes(this.#nonce)
      .bytes(token === null ? NOTHING : publicKeyOf(token))
      .finish();
    const proof = token === null ? NOTHING : signAs(token, SIGNED_BY_TOKEN, [body]);
    const signature = signAs(identity, SIGNED, [body]);
    return new CborWriter(CAPACITY).bytes(body).bytes(signature).bytes(proof).finish();
  }

  /** Returns null unless `response` is a grant for this request, signed by a node in `trusted`. Never throws. */
  read(response: Uint8Array, trusted: readonly string[]): Grant | null {
    const outer = new CborReader(response);
    const [body, signature] = [outer.bytes(), outer.bytes()];
    const reader = new CborReader(body);
    const [nonce, publicKey] = [reader.bytes(), reader.bytes()];
    const version = { clusterId: reader.text(TEXT_BYTES_MAX), revision: reader.uint() };
    const inUse = reader.uint();
    const count = Math.min(reader.array(), KEYS_MAX);
    const wrapped = Array.from({ length: count }, () => [reader.uint(), reader.bytes()] as const);
    if (!outer.done || !reader.done || !this.#nonce.equals(nonce)) return null;
    if (!trusted.includes(nodeIdOfKey(publicKey)) || !isSignedBy(publicKey, signature, "grant", [body]))
      return null;
    const keys = wrapped.flatMap(([number, bytes]) => {
      return unwrapKey(bytes, { clusterId: version.clusterId, number }, this.#options.identity) ?? [];
    });
    return keys.some(({ number }) => number === inUse)
      ? { ring: { keys, inUse, revoked: [] }, version }
      : null;
  }
}

/**
 * Returns null if the request is malformed, is addressed to another node or cluster, or has a bad signature. Never throws. If `isWithinRate`
 * returns false for the claimed sender, the request is dropped before the signature check.
 */
export function readKeyRequest(
  request: Uint8Array,
  to: { readonly cluster: string; readonly nodeId: string },
  isWithinRate: (nodeId: string) => boolean = () => true,
): ReceivedKeyRequest | null {
  const outer = new CborReader(request);
  const [body, signature, proof] = [outer.bytes(), outer.bytes(), outer.bytes()];
  const reader = new CborReader(body);
  const isForUs = reader.text(TEXT_BYTES_MAX) === to.cluster && reader.text(TEXT_BYTES_MAX) === to.nodeId;
  const [publicKey, nonce, token] = [reader.bytes(), reader.bytes(), reader.bytes()];
  if (!outer.done || !reader.done || !isForUs || !isWithinRate(nodeIdOfKey(publicKey))) return null;
  if (!isSignedBy(publicKey, signature, SIGNED, [body])) return null;
  if (token.length === 0) return { publicKey, nonce, token: null };
  return isSignedBy(token, proof, SIGNED_BY_TOKEN, [body]) ? { publicKey, nonce, token } : null;
}

/** Encodes the response to a key request and signs it with `identity`. */
export function encodeGrant(
  { publicKey, nonce }: ReceivedKeyRequest,
  { ring, version }: Grant,
  identity: KeyObject,
): Uint8Array {
  const body = new CborWriter(CAPACITY)
    .bytes(nonce)
    .bytes(publicKeyOf(identity))
    .text(version.clusterId)
    .uint(version.revision)
    .uint(ring.inUse)
    .array(ring.keys.length);
  for (const key of ring.keys)
    body.uint(key.number).bytes(wrapKey(key, version.clusterId, publicKey) ?? NOTHING);
  const signed = body.finish();
  return new CborWriter(2 * CAPACITY)
    .bytes(signed)
    .bytes(signAs(identity, "grant", [signed]))
    .finish();
}
