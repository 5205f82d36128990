import { type KeyObject, randomBytes } from "node:crypto";
import { CborReader, CborWriter } from "../../bus/cbor-fields.ts";
import type { KeyRing } from "../../bus/seal/seal.ts";
import { isSignedBy, nodeIdOfKey, publicKeyOf, signAs } from "../../platform/identity-key.ts";
import type { RecordPlace } from "./kept-keys.ts";
import { unwrapKey, wrapKey } from "./wrapped-key.ts";

/**
 * How a node comes by the cluster keys that it has not:
 *
 *     node                                          one that has them
 *     request
 *       [cluster, to, public key, chance, token]    the node belongs to the cluster, or may come in with this token
 *       signed by the node, and with the token  ->
 *                                              <-   grant
 *                                                     [chance, public key, cluster id, revision, in use, [[number, wrapped key]...]]
 *                                                     signed by this one
 *
 * All can hear it, and nobody has anything of it: a grant opens for this node only, and only what it has just asked for is an answer. It is
 * believed from nodes that it knows to belong to the cluster.
 */
interface KeyRequestOptions {
  /** Name of the cluster. */
  readonly cluster: string;
  readonly identity: KeyObject;
  /** The key of a join token; null for a node that belongs to the cluster. */
  readonly token: KeyObject | null;
}

/** As the other node reads it. */
export interface ReceivedKeyRequest {
  readonly publicKey: Uint8Array;
  readonly chance: Uint8Array;
  /** Public key of the token; null if there is none. */
  readonly token: Uint8Array | null;
}

interface Grant {
  readonly ring: KeyRing;
  /** The record that it is from. */
  readonly place: RecordPlace;
}

/** What the signatures are for. */
const SIGNED = "key request";
const SIGNED_BY_TOKEN = "key request by token";
const CHANCE_BYTES = 16;
const TEXT_BYTES_MAX = 64;
const KEYS_MAX = 4;
/** Without what is of variable length. */
const CAPACITY = 1024;
const NOTHING = new Uint8Array();

/** One question, to be put to many. */
export class KeyRequest {
  readonly #options: KeyRequestOptions;
  readonly #chance = randomBytes(CHANCE_BYTES);

  constructor(options: KeyRequestOptions) {
    this.#options = options;
  }

  encode(to: string): Uint8Array {
    const { cluster, identity, token } = this.#options;
    const body = new CborWriter(CAPACITY)
      .text(cluster)
      .text(to)
      .bytes(publicKeyOf(identity))
      .bytes(this.#chance)
      .bytes(token === null ? NOTHING : publicKeyOf(token))
      .finish();
    const proof = token === null ? NOTHING : signAs(token, SIGNED_BY_TOKEN, [body]);
    const signature = signAs(identity, SIGNED, [body]);
    return new CborWriter(CAPACITY).bytes(body).bytes(signature).bytes(proof).finish();
  }

  /** Null for what is no answer to it, or none that a node among `trusted` has given. Never throws. */
  read(answer: Uint8Array, trusted: readonly string[]): Grant | null {
    const outer = new CborReader(answer);
    const [body, signature] = [outer.bytes(), outer.bytes()];
    const reader = new CborReader(body);
    const [chance, publicKey] = [reader.bytes(), reader.bytes()];
    const place = { clusterId: reader.text(TEXT_BYTES_MAX), revision: reader.uint() };
    const inUse = reader.uint();
    const count = Math.min(reader.array(), KEYS_MAX);
    const wrapped = Array.from({ length: count }, () => [reader.uint(), reader.bytes()] as const);
    if (!outer.done || !reader.done || !this.#chance.equals(chance)) return null;
    if (!trusted.includes(nodeIdOfKey(publicKey)) || !isSignedBy(publicKey, signature, "grant", [body]))
      return null;
    const keys = wrapped.flatMap(([number, bytes]) => {
      return unwrapKey(bytes, { clusterId: place.clusterId, number }, this.#options.identity) ?? [];
    });
    return keys.some(({ number }) => number === inUse) ? { ring: { keys, inUse, shutOut: [] }, place } : null;
  }
}

/**
 * Null for what is none, or was for another node or cluster, or is not signed by who it says. Never throws. It is not looked at who has
 * signed if `hasTimeFor` says false of the node that it is said to be from.
 */
export function readKeyRequest(
  request: Uint8Array,
  to: { readonly cluster: string; readonly nodeId: string },
  hasTimeFor: (nodeId: string) => boolean = () => true,
): ReceivedKeyRequest | null {
  const outer = new CborReader(request);
  const [body, signature, proof] = [outer.bytes(), outer.bytes(), outer.bytes()];
  const reader = new CborReader(body);
  const isForUs = reader.text(TEXT_BYTES_MAX) === to.cluster && reader.text(TEXT_BYTES_MAX) === to.nodeId;
  const [publicKey, chance, token] = [reader.bytes(), reader.bytes(), reader.bytes()];
  if (!outer.done || !reader.done || !isForUs || !hasTimeFor(nodeIdOfKey(publicKey))) return null;
  if (!isSignedBy(publicKey, signature, SIGNED, [body])) return null;
  if (token.length === 0) return { publicKey, chance, token: null };
  return isSignedBy(token, proof, SIGNED_BY_TOKEN, [body]) ? { publicKey, chance, token } : null;
}

/** The answer, signed by `identity`. */
export function encodeGrant(
  { publicKey, chance }: ReceivedKeyRequest,
  { ring, place }: Grant,
  identity: KeyObject,
): Uint8Array {
  const body = new CborWriter(CAPACITY)
    .bytes(chance)
    .bytes(publicKeyOf(identity))
    .text(place.clusterId)
    .uint(place.revision)
    .uint(ring.inUse)
    .array(ring.keys.length);
  for (const key of ring.keys)
    body.uint(key.number).bytes(wrapKey(key, place.clusterId, publicKey) ?? NOTHING);
  const signed = body.finish();
  return new CborWriter(2 * CAPACITY)
    .bytes(signed)
    .bytes(signAs(identity, "grant", [signed]))
    .finish();
}
